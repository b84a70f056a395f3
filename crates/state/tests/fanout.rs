//! Fan-out at its limits: memory use, checkpoint size and per-entry work.

use bytes::{Bytes, BytesMut};
use restante_proto::limits;
use restante_proto::messaging::sharing::{SendOptions, Target, WhenFull};
use restante_proto::request::command::Command;
use restante_proto::request::operation::Outcome;
use restante_proto::request::samples;
use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::wire::client::SendFailure;
use restante_proto::wire::peer::InitialSettings;
use restante_proto::{
    ErrorCode, FeatureLevel, NamespaceId, Origin, ProducerId, Quotas, SendOutcome, SendRejection, Sequence, Time,
};
use restante_state::{Change, Effect, Response, StateMachine, WorkBudget};

const CONTENT: [u8; 1001] = [0; 1001];

struct Cluster {
    state: StateMachine,
    frames: BytesMut,
    commands: u32,
}

impl Cluster {
    /// A request id that no earlier command has used.
    fn new_id(&self) -> u128 {
        u128::from(self.state.applied()) << 32 | u128::from(self.commands)
    }

    fn new() -> Self {
        let mut state = StateMachine::new();
        let settings = InitialSettings { feature_level: FeatureLevel::SUPPORTED, ..InitialSettings::default() };
        state.bootstrap([(1, "a".parse().expect("a name"), "a:1".to_owned())].into_iter(), Some(settings));
        let mut cluster = Self { state, frames: BytesMut::new(), commands: 0 };
        cluster.put(&samples::set_quotas(cluster.new_id(), Quotas::default()), b"");
        cluster
    }

    fn put(&mut self, command: &Command<'_>, content: &[u8]) {
        command.put(&mut self.frames, content);
        self.commands += 1;
    }

    /// Applies the queued commands as one entry.
    fn apply(&mut self) -> Vec<Effect> {
        let index = self.state.applied() + 1;
        let frames: Bytes = self.frames.split().freeze();
        let bytes = frames.len() as u32;
        let commands = std::mem::take(&mut self.commands);
        let header = BatchHeader {
            scope: Default::default(),
            origin: Origin { replica_id: 1, boot: 1 },
            sequence: index,
            bytes,
            commands,
            formed_at: Some(Time(u64::MAX)),
        };
        let entry = encode_entry(Time(index), &[Batch { header, frames }]);
        let mut effects = Vec::new();
        let collect = &mut |effect: Effect| match effect {
            Effect::Sent { .. } | Effect::Responded { .. } | Effect::Appended { .. } => effects.push(effect),
            Effect::Skipped { reason, .. } => panic!("{reason}"),
            _ => {}
        };
        self.state.apply_entry(index, &entry, collect).expect("a good entry");
        effects
    }

    /// Registers `subscribers` clients, subscribes them to one topic and opens a producer for the first.
    fn with_subscribers(subscribers: usize) -> (Self, ProducerId) {
        let mut cluster = Self::new();
        cluster.put(&samples::create_topic(cluster.new_id(), "all"), b"");
        for n in 0..subscribers {
            let name = format!("client{n}");
            cluster.put(&samples::register(cluster.new_id(), &name, "a"), b"");
            if n % 1000 == 999 || n + 1 == subscribers {
                cluster.apply();
            }
        }
        for n in 0..subscribers {
            let name = format!("client{n}");
            cluster.put(&samples::subscribe(cluster.new_id(), &name, "all", WhenFull::Skip), b"");
            if n % 1000 == 999 || n + 1 == subscribers {
                cluster.apply();
            }
        }
        cluster.put(&samples::open_producer(cluster.new_id(), "client0"), b"");
        let opened = cluster.apply();
        let [Effect::Responded { response: Response::Operated(Outcome::ProducerOpened { producer, .. }), .. }] =
            opened[..]
        else {
            panic!("{opened:?}")
        };
        (cluster, producer)
    }

    fn send(&mut self, producer: ProducerId, sequence: u64, to: Target<'_>) {
        let confirmed = Sequence(sequence - 1);
        let sequence = Sequence(sequence);
        let options = SendOptions::default();
        self.put(&Command::SendWithOptions { producer, sequence, confirmed, to, options }, &CONTENT);
    }
}

fn results(effects: &[Effect]) -> Vec<Result<SendOutcome, SendFailure>> {
    let result = |effect: &Effect| match effect {
        Effect::Sent { result, .. } => Some(result.clone().map(|ack| ack.outcome)),
        _ => None,
    };
    effects.iter().filter_map(result).collect()
}

#[test]
fn large_topic_stores_payload_once_and_entry_fanout_is_bounded() {
    const SUBSCRIBERS: usize = 10_000;
    let (mut cluster, producer) = Cluster::with_subscribers(SUBSCRIBERS);
    // Each subscriber takes half a unit, and an entry has four steps for fan-out. The publish that spends them is still sent.
    let most = (4 * WorkBudget::STEP as usize).div_ceil(SUBSCRIBERS / 2);
    for sequence in 1..=most as u64 + 2 {
        cluster.send(producer, sequence, Target::Topic("all"));
    }
    let effects = cluster.apply();
    let reached = Ok(SendOutcome::Reached { inboxes: SUBSCRIBERS as u32, full: 0 });
    let results = results(&effects);
    let fit = results.iter().take_while(|result| **result == reached).count();
    assert!((2..=most).contains(&fit), "{results:?}");
    assert_eq!(results[fit], Err(SendFailure::Unavailable(ErrorCode::Busy)));
    assert_eq!(
        results[fit + 1],
        Err(SendFailure::Gap { expected: Sequence(fit as u64 + 1) }),
        "no sequence is skipped"
    );
    let arrived = |effect: &&Effect| matches!(effect, Effect::Appended { count, .. } if *count as usize == fit);
    assert_eq!(effects.iter().filter(arrived).count(), SUBSCRIBERS, "one effect per inbox");
    assert_eq!(cluster.state.totals().backlog, (fit * SUBSCRIBERS) as u64);
    assert_eq!(cluster.state.totals().content_bytes, (fit * CONTENT.len()) as u64, "each payload is stored once");
    // The send that got `Busy` succeeds on retry.
    cluster.send(producer, fit as u64 + 1, Target::Topic("all"));
    assert!(cluster.apply().iter().any(|effect| matches!(effect, Effect::Sent { result: Ok(_), .. })));
    let changes = cluster.state.take_changes().expect("a usable state");
    let contents = changes.iter().filter(|change| matches!(change, Change::Put { content, .. } if !content.is_empty()));
    assert_eq!(contents.count(), fit + 1, "each payload is written once");
}

#[test]
fn one_publish_reaches_100_000_subscribers() {
    let (mut cluster, producer) = Cluster::with_subscribers(100_000);
    cluster.send(producer, 1, Target::Topic("all"));
    assert_eq!(results(&cluster.apply()), [Ok(SendOutcome::Reached { inboxes: 100_000, full: 0 })]);
    let totals = cluster.state.totals();
    assert_eq!((totals.backlog, totals.content_bytes), (100_000, CONTENT.len() as u64));
}

#[test]
fn filter_lookups_count_toward_the_entry_limit() {
    const LEVELS: usize = 10;
    let (mut cluster, producer) = Cluster::with_subscribers(1);
    let topic = ["a"; LEVELS].join(".");
    cluster.put(&samples::create_topic(cluster.new_id(), &topic), b"");
    for n in 0..1u64 << (LEVELS - 1) {
        let parts = (0..LEVELS - 1).map(|part| if n >> part & 1 == 0 { "a." } else { "*." });
        let filter = parts.collect::<String>() + "b";
        cluster.put(&samples::subscribe(cluster.new_id(), "client0", &filter, WhenFull::Skip), b"");
    }
    let effects = cluster.apply();
    assert!(
        effects
            .iter()
            .all(|effect| matches!(effect, Effect::Responded { response: Response::Operated(Outcome::Done), .. })),
        "{effects:?}"
    );
    // Each publish visits about a thousand filter prefixes.
    (1..=300).for_each(|sequence| cluster.send(producer, sequence, Target::Topic(&topic)));
    let results = results(&cluster.apply());
    assert_eq!(results[0], Ok(SendOutcome::Reached { inboxes: 0, full: 0 }));
    assert!(results.contains(&Err(SendFailure::Unavailable(ErrorCode::Busy))), "lookups per entry are bounded");
}

#[test]
fn fanout_per_message_is_limited() {
    let (mut cluster, producer) = Cluster::with_subscribers(limits::FANOUT_MAX);
    cluster.send(producer, 1, Target::Broadcast);
    let reached = Ok(SendOutcome::Reached { inboxes: limits::FANOUT_MAX as u32, full: 0 });
    assert_eq!(results(&cluster.apply()), [reached]);
    cluster.put(&samples::register(cluster.new_id(), "one-more", "a"), b"");
    cluster.apply();
    cluster.put(&samples::subscribe(cluster.new_id(), "one-more", "all", WhenFull::Skip), b"");
    let full = Response::Rejected(ErrorCode::TopicFull { limit: limits::FANOUT_MAX as u64 });
    assert!(matches!(&cluster.apply()[..], [Effect::Responded { response: answer, .. }] if *answer == full));
    cluster.put(&samples::subscribe(cluster.new_id(), "one-more", "*", WhenFull::Skip), b"");
    cluster.apply();
    let inboxes = limits::FANOUT_MAX as u32 + 1;
    let limit = limits::FANOUT_MAX as u32;
    let too_many = Ok(SendOutcome::Rejected(SendRejection::TooManyInboxes { inboxes, limit }));
    cluster.send(producer, 2, Target::Broadcast);
    cluster.send(producer, 3, Target::Topic("all"));
    assert_eq!(results(&cluster.apply()), [too_many.clone(), too_many]);
}

#[test]
fn delayed_fanout_is_truncated_to_the_limit() {
    let (mut cluster, producer) = Cluster::with_subscribers(limits::FANOUT_MAX);
    let options = SendOptions { delay_ms: 3, ..SendOptions::default() };
    for (sequence, to) in [(1, Target::Broadcast), (2, Target::Topic("all"))] {
        let confirmed = Sequence(sequence - 1);
        let sequence = Sequence(sequence);
        cluster.put(&Command::SendWithOptions { producer, sequence, confirmed, to, options }, &CONTENT);
    }
    let accepted = results(&cluster.apply());
    assert!(accepted.iter().all(|result| matches!(result, Ok(SendOutcome::Scheduled(_)))), "{accepted:?}");
    // Another client subscribes before the messages are due.
    cluster.put(&samples::register(cluster.new_id(), "one-more", "a"), b"");
    cluster.apply();
    cluster.put(&samples::subscribe(cluster.new_id(), "one-more", "*", WhenFull::Skip), b"");
    cluster.apply();
    // Each of them takes all the work that one entry spends on timers.
    for _ in 0..2 {
        cluster.put(&Command::Tick, b"");
        let arrived = cluster.apply().iter().filter(|effect| matches!(effect, Effect::Appended { .. })).count();
        assert_eq!(arrived, limits::FANOUT_MAX);
    }
    assert_eq!(
        cluster.state.registration(NamespaceId::DEFAULT, "one-more").map(|last| last.backlog),
        Some(0),
        "the newest registration is left out"
    );
}

#[test]
fn topics_are_limited() {
    let mut cluster = Cluster::new();
    let mut create = |numbers: std::ops::Range<u64>| {
        numbers.for_each(|n| cluster.put(&samples::create_topic(u128::MAX - u128::from(n), &format!("t{n}")), b""));
        match cluster.apply().pop() {
            Some(Effect::Responded { response, .. }) => response,
            other => panic!("{other:?}"),
        }
    };
    let limit = limits::TOPICS_MAX;
    for first in (0..limit).step_by(4096) {
        assert_eq!(create(first..limit.min(first + 4096)), Response::Operated(Outcome::Done));
    }
    assert_eq!(create(limit..limit + 1), Response::Rejected(ErrorCode::TooManyTopics { limit }));
    assert_eq!(create(0..1), Response::Operated(Outcome::Done), "a retry needs no capacity");
}
