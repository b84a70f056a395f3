//! What the cluster's quotas do to retained topics.

use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
use restante_proto::messaging::retention::{Retention, Start, TieredObject};
use restante_proto::messaging::sharing::{Address, SendOptions, WhenFull};
use restante_proto::queue::QueueSetting;
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::request::samples;
use restante_proto::{Offset, Quotas, SendOutcome, SendRejection};

use super::fixture::{EVENTS, Fixture, keyed, name};

const WEEK: Retention =
    Retention { max_age_ms: Some(7 * 86_400_000), max_messages: None, max_bytes: None, last_per_key: false };
const REJECTED: SendOutcome = SendOutcome::Rejected(SendRejection::SubscriberFull);

fn bytes_of(messages: u64) -> u64 {
    messages * (keyed("").len() as u64 + MESSAGE_OVERHEAD_BYTES)
}

impl Fixture {
    /// Sets the byte quota to the size of this many messages.
    pub fn limit_logs_to(&mut self, messages: u64) {
        let quotas = Quotas { inbox_bytes: bytes_of(messages), producer_idle_ms: u64::MAX, ..Quotas::default() };
        let request_id = self.request_id();
        self.run(samples::set_quotas(request_id, quotas));
    }

    fn publish_event(&mut self) -> SendOutcome {
        self.send(EVENTS, SendOptions::default(), "")
    }

    fn history(&self) -> Vec<u64> {
        self.read(Start::Earliest).unwrap().0
    }
}

#[test]
fn topic_at_the_quota_rejects_publishes_for_all_until_its_own_limit_makes_room() {
    let mut fixture = Fixture::with_topic(WEEK);
    fixture.create("jobs", &[QueueSetting::MaxBytes(Some(1 << 20))]);
    let subscriber = Address::Queue(name("jobs"));
    fixture.operate(Operation::Subscribe { subscriber, filter: name("events"), when_full: WhenFull::Skip }).unwrap();
    fixture.limit_logs_to(3);
    fixture.send_runs(EVENTS, &[""; 5]);
    assert_eq!(fixture.publish_event(), REJECTED);
    assert_eq!((fixture.history(), fixture.stats("jobs").ready), (vec![1, 2, 3], 3));

    fixture.advance(WEEK.max_age_ms.unwrap());
    fixture.publish_event();
    assert_eq!(fixture.history(), [4]);
}

#[test]
fn size_limit_of_a_topic_replaces_the_quota() {
    let mut fixture = Fixture::with_topic(Retention { max_bytes: Some(bytes_of(4)), ..WEEK });
    fixture.limit_logs_to(2);
    fixture.send_runs(EVENTS, &[""; 6]);
    assert_eq!(fixture.history(), [3, 4, 5, 6]);
}

#[test]
fn tiered_messages_do_not_count_against_the_quota() {
    let mut fixture = Fixture::with_topic(WEEK);
    fixture.limit_logs_to(4);
    fixture.send_singly(EVENTS, SendOptions::default(), "", 4);
    let storage = fixture.state.topic_storage().next().unwrap();
    assert_eq!((storage.tierable_bytes, storage.local_bytes_max), (bytes_of(4), bytes_of(2)));
    let object = TieredObject { first: Offset(1), last: Offset(2), nonce: 0 };
    fixture.run(Command::TierMessages { log: storage.log, object });
    let outcomes = [(); 3].map(|()| fixture.publish_event() == REJECTED);
    assert_eq!(outcomes, [false, false, true]);
    assert_eq!(fixture.state.topic_storage().next().unwrap().floor, Offset(0));
}
