//! A setting that is changed in either direction applies to what is stored, without further traffic.

use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::consumer::ConsumerLink;
use restante_proto::messaging::retention::{Retention, Start};
use restante_proto::messaging::sharing::{InboxSettings, Overflow, SendOptions, Target};
use restante_proto::queue::{Nack, QueueSetting, RetrySetting, Settlement};
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, InboxInfo, Query};
use restante_proto::request::samples;
use restante_proto::{Epoch, Offset};

use super::fixture::{EVENTS, Fixture, JOBS, keyed, name};

const BOB: Target<'_> = Target::Client("bob");
const SHORT_MS: u64 = 1000;
const LONG_MS: u64 = 20_000;
/// More messages than one entry applies a setting to.
const MANY: u64 = 20_000;

/// Changes a setting.
type Set = fn(&mut Fixture, u64);
/// Stores a number of things that a setting governs, and counts how many are left.
type Subject = (fn(&mut Fixture, u64), fn(&Fixture) -> u64);

const PENDING: Subject = (|it, count| send(it, BOB, count), |it| inbox(it).stats.ready);
const ACKED: Subject = (send_and_ack, |it| inbox(it).retained);
const QUEUED: Subject = (|it, count| send(it, JOBS, count), |it| it.stats("jobs").ready);
const PUBLISHED: Subject = (|it, count| send(it, EVENTS, count), published);
const QUEUE_RETRIES: Subject = (|it, count| fail_in_queue(it, count, None), |it| it.stats("jobs").retrying);
const INBOX_RETRIES: Subject = (|it, count| fail_in_inbox(it, count, None), |it| inbox(it).stats.retrying);
const LOST_LEASES: Subject = (lose_consumer, |it| it.stats("jobs").in_flight);
const KEYS: Subject = (send_with_keys, stored_keys);

/// An inbox, a queue and a topic that drop their oldest messages and have a long backoff.
fn fixture() -> Fixture {
    let mut it = Fixture::with_queue(&[QueueSetting::Overflow(Overflow::DropOldest)]);
    it.retain(Some(Retention::default()));
    let request_id = it.request_id();
    it.request(samples::register(request_id, "bob", "server"));
    set_inbox(&mut it, |inbox| {
        inbox.overflow = Overflow::DropOldest;
        inbox.retain_messages = 100_000;
    });
    set_retry(&mut it, RetrySetting::MaxBackoffMs(LONG_MS));
    set_retry(&mut it, RetrySetting::BackoffMs(LONG_MS));
    it
}

fn inbox(it: &Fixture) -> InboxInfo {
    let Ok((Answer::Inbox(info), _)) = it.query(&Query::Inbox(name("bob"))) else { panic!("no inbox") };
    *info
}

fn published(it: &Fixture) -> u64 {
    let Ok((Answer::Topic(topic), _)) = it.query(&Query::Topic(name("events"))) else { panic!("no topic") };
    topic.log.expect("a log").stats.ready
}

fn stored_keys(it: &Fixture) -> u64 {
    let Ok((Answer::Totals { idempotency_keys, .. }, _)) = it.query(&Query::Totals) else { panic!("no totals") };
    idempotency_keys
}

fn set_inbox(it: &mut Fixture, change: impl FnOnce(&mut InboxSettings)) {
    let mut settings = inbox(it).settings;
    change(&mut settings);
    it.operate(Operation::SetInbox { client: name("bob"), settings }).expect("valid settings");
}

fn set_queue(it: &mut Fixture, setting: QueueSetting) {
    it.update(setting).expect("a valid setting");
}

fn set_retry(it: &mut Fixture, setting: RetrySetting) {
    set_queue(it, QueueSetting::Retry(setting.clone()));
    it.operate(Operation::UpdateInboxRetry { client: name("bob"), settings: vec![setting] }).expect("a valid setting");
}

fn set_quota(it: &mut Fixture, quota: ClusterQuota) {
    it.operate(Operation::UpdateQuotas(vec![quota])).expect("a valid quota");
}

fn bytes(messages: u64) -> u64 {
    messages * (keyed("").len() as u64 + MESSAGE_OVERHEAD_BYTES)
}

fn send(it: &mut Fixture, to: Target<'_>, count: u64) {
    it.send_runs(to, &vec![""; count as usize]);
}

fn send_with_keys(it: &mut Fixture, count: u64) {
    for key in 0..count {
        it.send(JOBS, SendOptions { idempotency_key: Some(key.into()), ..SendOptions::default() }, "");
    }
}

fn send_and_ack(it: &mut Fixture, count: u64) {
    send(it, BOB, count);
    let InboxInfo { registration, stats, .. } = inbox(it);
    let request_id = Some(it.request_id());
    let up_to = Offset(stats.counters.received);
    it.run(Command::Ack { request_id, registration, epoch: Epoch(0), up_to, ranges: Vec::new(), name: Some("bob") });
}

fn fail_in_queue(it: &mut Fixture, count: u64, delay_ms: Option<u64>) {
    send(it, JOBS, count);
    let consumer = it.consume(count as u32);
    it.settle(consumer, 1..=count, Settlement::Nack(Nack::Retry { delay_ms, error: None }));
}

fn fail_in_inbox(it: &mut Fixture, count: u64, delay_ms: Option<u64>) {
    send(it, BOB, count);
    let registration = inbox(it).registration;
    let epoch = Epoch(0);
    for offset in (1..=count).map(Offset) {
        let nack = Nack::Retry { delay_ms, error: None };
        it.operate(Operation::NackInbox { client: name("bob"), registration, epoch, offset, nack }).expect("a message");
    }
}

fn lose_consumer(it: &mut Fixture, count: u64) {
    send(it, JOBS, count);
    let link = ConsumerLink { consumer: it.consume(count as u32), epoch: Epoch(0), connection: 1 };
    it.run(Command::ConsumerLost { link, server: "server", closed_by_client: false });
}

#[test]
fn changed_duration_counts_from_the_original_start() {
    let cases: [(&str, Set, &[Subject]); 7] = [
        ("retain_ms", |it, ms| set_inbox(it, |inbox| inbox.retain_ms = ms), &[ACKED]),
        ("ttl_ms", |it, ms| set_queue(it, QueueSetting::TtlMs(Some(ms))), &[QUEUED]),
        ("grace_ms", |it, ms| set_queue(it, QueueSetting::GraceMs(ms)), &[LOST_LEASES]),
        (
            "max_age_ms",
            |it, ms| it.retain(Some(Retention { max_age_ms: Some(ms), ..Retention::default() })),
            &[PUBLISHED],
        ),
        ("backoff_ms", |it, ms| set_retry(it, RetrySetting::BackoffMs(ms)), &[QUEUE_RETRIES, INBOX_RETRIES]),
        ("max_backoff_ms", |it, ms| set_retry(it, RetrySetting::MaxBackoffMs(ms)), &[QUEUE_RETRIES, INBOX_RETRIES]),
        ("idempotency_window_ms", |it, ms| set_quota(it, ClusterQuota::IdempotencyWindowMs(ms)), &[KEYS]),
    ];
    for (setting, set, subjects) in cases {
        for (store, count) in subjects {
            for (old_ms, new_ms) in [(LONG_MS, SHORT_MS), (SHORT_MS, LONG_MS)] {
                let mut it = fixture();
                set_retry(&mut it, RetrySetting::JitterPercent(0));
                set(&mut it, old_ms);
                store(&mut it, 5);
                it.advance(500);
                it.flush();
                it.restart();
                set(&mut it, new_ms);
                it.advance(new_ms - 501);
                assert_eq!(count(&it), 5, "{setting} from {old_ms} to {new_ms}");
                assert_eq!(it.state.next_due().map(|due| due.0), Some(new_ms), "{setting} needs a timer");
                it.advance(1);
                assert_eq!(count(&it), 0, "{setting} from {old_ms} to {new_ms}");
                it.flush();
            }
        }
    }
}

#[test]
fn lowered_size_limit_removes_the_excess_and_raised_one_admits_more() {
    let cases: [(&str, Set, &[Subject]); 7] = [
        ("inbox max_bytes", |it, n| set_inbox(it, |inbox| inbox.max_bytes = Some(bytes(n))), &[PENDING, ACKED]),
        ("retain_messages", |it, n| set_inbox(it, |inbox| inbox.retain_messages = n as u32), &[ACKED]),
        ("queue max_messages", |it, n| set_queue(it, QueueSetting::MaxMessages(Some(n))), &[QUEUED]),
        ("queue max_bytes", |it, n| set_queue(it, QueueSetting::MaxBytes(Some(bytes(n)))), &[QUEUED]),
        (
            "topic max_messages",
            |it, n| it.retain(Some(Retention { max_messages: Some(n), ..Retention::default() })),
            &[PUBLISHED],
        ),
        (
            "topic max_bytes",
            |it, n| it.retain(Some(Retention { max_bytes: Some(bytes(n)), ..Retention::default() })),
            &[PUBLISHED],
        ),
        ("inbox_bytes", |it, n| set_quota(it, ClusterQuota::InboxBytes(bytes(n))), &[ACKED]),
    ];
    for (setting, set, subjects) in cases {
        for (store, count) in subjects {
            let mut it = fixture();
            store(&mut it, 5);
            set(&mut it, 2);
            assert_eq!(count(&it), 2, "{setting} was lowered");
            set(&mut it, 6);
            store(&mut it, 5);
            assert_eq!(count(&it), 6, "{setting} was raised");
            it.flush();
        }
    }
}

#[test]
fn lowered_quota_keeps_the_excess_from_growing_and_raised_one_admits_more() {
    let cases: [Set; 2] = [
        |it, n| set_quota(it, ClusterQuota::InboxMessages(Some(n))),
        |it, n| set_quota(it, ClusterQuota::InboxBytes(bytes(n))),
    ];
    for set in cases {
        for (store, count) in [PENDING, QUEUED, PUBLISHED] {
            let mut it = fixture();
            store(&mut it, 5);
            set(&mut it, 2);
            assert_eq!(count(&it), 5);
            store(&mut it, 3);
            assert_eq!(count(&it), 5);
            set(&mut it, 6);
            store(&mut it, 5);
            assert_eq!(count(&it), 6);
            it.flush();
        }
    }
}

#[test]
fn overflow_policy_decides_whether_the_excess_stays() {
    for (store, count) in [PENDING, QUEUED] {
        let mut it = fixture();
        store(&mut it, 5);
        for (overflow, left) in [(Overflow::Reject, 5), (Overflow::DropOldest, 2)] {
            set_inbox(&mut it, |inbox| inbox.overflow = overflow);
            set_queue(&mut it, QueueSetting::Overflow(overflow));
            set_inbox(&mut it, |inbox| inbox.max_bytes = Some(bytes(2)));
            set_queue(&mut it, QueueSetting::MaxMessages(Some(2)));
            assert_eq!(count(&it), left);
        }
    }
}

#[test]
fn waiting_message_is_dead_lettered_when_it_has_no_attempt_left() {
    for ((store, count), dead_letters) in [(QUEUE_RETRIES, "jobs.dlq"), (INBOX_RETRIES, "bob.inbox.dlq")] {
        let mut it = fixture();
        store(&mut it, 5);
        for (max_attempts, left) in [(Some(2), 5), (None, 5), (Some(1), 0)] {
            set_retry(&mut it, RetrySetting::MaxAttempts(max_attempts));
            assert_eq!(count(&it), left);
        }
        assert_eq!(it.stats(dead_letters).ready, 5);
        it.flush();
    }
}

#[test]
fn delay_that_a_consumer_chose_ignores_the_backoff() {
    let mut it = fixture();
    fail_in_queue(&mut it, 1, Some(LONG_MS));
    fail_in_inbox(&mut it, 1, Some(LONG_MS));
    set_retry(&mut it, RetrySetting::BackoffMs(1));
    it.advance(LONG_MS - 1);
    assert_eq!((it.stats("jobs").retrying, inbox(&it).stats.retrying), (1, 1));
}

#[test]
fn shortened_idle_timeout_counts_from_the_change() {
    let mut it = fixture();
    it.advance(LONG_MS);
    set_quota(&mut it, ClusterQuota::ProducerIdleMs(SHORT_MS));
    it.flush();
    it.restart();
    for (millis, producers) in [(SHORT_MS - 1, 1), (1, 0)] {
        it.advance(millis);
        it.run(Command::Tick);
        assert_eq!(it.state.totals().producers, producers);
    }
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn change_to_many_messages_continues_in_later_entries() {
    let cases: [(Set, Subject, u64); 6] = [
        (|it, ms| set_inbox(it, |inbox| inbox.retain_ms = ms), ACKED, 0),
        (|it, n| set_inbox(it, |inbox| inbox.retain_messages = n as u32), ACKED, 1),
        (|it, n| set_inbox(it, |inbox| inbox.max_bytes = Some(bytes(n))), PENDING, 1),
        (|it, n| set_quota(it, ClusterQuota::InboxBytes(bytes(n))), ACKED, 1),
        (|it, ms| set_queue(it, QueueSetting::Retry(RetrySetting::BackoffMs(ms))), QUEUE_RETRIES, 0),
        (|it, n| set_queue(it, QueueSetting::Retry(RetrySetting::MaxAttempts(Some(n as u32)))), QUEUE_RETRIES, 0),
    ];
    for (set, (store, count), left) in cases {
        let mut it = fixture();
        store(&mut it, MANY);
        it.advance(1);
        set(&mut it, 1);
        assert!(it.finish_work() > 1);
        assert_eq!(count(&it), left);
    }
}

#[test]
fn extended_retention_time_saves_messages_that_the_sweep_has_not_reached() {
    let mut it = fixture();
    set_inbox(&mut it, |inbox| inbox.retain_ms = SHORT_MS);
    send_and_ack(&mut it, MANY);
    set_inbox(&mut it, |inbox| inbox.retain_ms = 0);
    it.advance(SHORT_MS);
    it.finish_work();
    assert_eq!((inbox(&it).retained, it.state.totals().retained_with_ttl), (MANY, 0));
}

#[test]
fn cursor_lag_leaves_out_removed_messages_without_a_scan() {
    let mut it = Fixture::with_topic(Retention { last_per_key: true, ..Retention::default() });
    // Offsets 1 to 6000, of which the odd ones and the last remain.
    it.send_runs(EVENTS, &["", "k"].repeat(3000));
    it.send_singly(EVENTS, SendOptions { ttl_ms: SHORT_MS, ..SendOptions::default() }, "", 500);
    it.advance(SHORT_MS);
    it.flush();
    for next in [1, 2, 3, 64, 65, 66, 2048, 2049, 2050, 6000, 6001, 6400, 6501] {
        let topic = name("events");
        let name = name("audit");
        let to = Start::Offset(Offset(next));
        it.operate(Operation::MoveCursor { topic: topic.clone(), name: name.clone(), to }).unwrap();
        let reads = it.reads(|it| {
            let Ok((Answer::Cursor(cursor), _)) = it.query(&Query::Cursor { topic, name }) else { panic!("no cursor") };
            let unread = (next..=6000).filter(|offset| offset % 2 == 1 || *offset == 6000).count();
            assert_eq!(cursor.stats.ready, unread as u64, "from offset {next}");
        });
        assert!(reads <= 10, "{reads} reads");
    }
    it.retain(None);
    it.assert_no_message_state();
}
