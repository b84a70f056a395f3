//! Mixes the commands of client sessions with those that change the same clients, queues and topics from outside.
//!
//! There is no model. No entry may fail, the replicas must agree, every checkpoint must verify, no will is published
//! twice, and nothing is left once everything is deleted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use restante_proto::command::{Command, encode_content};
use restante_proto::consumer::{Attach, Attached, ConsumerSource, Link, Transport};
use restante_proto::operation::{Operation, Outcome};
use restante_proto::query::{Answer, Query};
use restante_proto::queue::{Nack, QueueSetting, Settlement};
use restante_proto::retention::Retention;
use restante_proto::session::{Replay, SessionChange, SessionState, SessionSubscription, Source, Will};
use restante_proto::sharing::{Address, InboxSettings, LastValue, Overflow, SendOptions, Target, WhenFull};
use restante_proto::{
    ConsumerId, Epoch, ErrorCode, FeatureLevel, Id, IdBase, Offset, RequestId, Sequence, Tag, Time, samples,
};
use restante_state::{Effect, Response};

use super::cluster::Cluster;
use super::commands::name;
use super::history::Dice;

const CLIENTS: [&str; 3] = ["alice", "bob", "carol"];
const TOPICS: [&str; 2] = ["a", "a.b"];
const FILTERS: [&str; 3] = ["a", "a.>", "*.b"];
const QUEUES: [&str; 3] = ["jobs", "$share/g/a", "$share/g/a/#"];
/// A client that subscribes to all topics and never acks, so that its inbox records every published will.
const WATCHER: &str = "watcher";
const SERVER: &str = "a";
const WILL: &str = "will";

/// Runs the history that `steps` encode.
///
/// # Panics
/// If one of the properties of this module does not hold.
pub fn check(steps: &[u128]) {
    let mut run = Run::new();
    for step in steps {
        let mut dice = Dice(*step);
        match dice.below(16) {
            0..=2 => run.open(&mut dice),
            3..=6 => run.update(&mut dice),
            7..=9 => run.publish(&mut dice),
            10 | 11 => run.consume(&mut dice),
            12 | 13 => run.administer(&mut dice),
            _ => run.interrupt(&mut dice),
        }
        run.cluster.assert_agreement();
    }
    run.delete_everything();
}

struct Run {
    cluster: Cluster,
    last_request: RequestId,
    /// The latest connection of each client, which may have ended.
    connections: BTreeMap<&'static str, SessionState>,
    /// The latest lease of each consumer.
    leases: BTreeMap<ConsumerId, Tag>,
}

fn content(payload: &str) -> Bytes {
    encode_content(&Vec::new(), payload.as_bytes())
}

fn source(dice: &mut Dice) -> Source {
    match dice.below(5) {
        0 | 1 => Source::Topics(name(dice.pick(&FILTERS))),
        2 | 3 => Source::Group { name: name("g"), filter: name(dice.pick(&FILTERS[..2])) },
        _ => Source::Queue(name(dice.pick(&QUEUES))),
    }
}

fn last_value(dice: &mut Dice) -> Option<LastValue> {
    dice.pick(&[None, None, Some(LastValue::Set), Some(LastValue::Set), Some(LastValue::Clear)])
}

fn expiry_ms(dice: &mut Dice) -> Option<u64> {
    dice.pick(&[None, Some(0), Some(30), Some(1000), Some(u64::MAX)])
}

impl Run {
    fn new() -> Self {
        let cluster = Cluster::new(IdBase(1 << 40));
        let mut run = Self { cluster, last_request: 0, connections: BTreeMap::new(), leases: BTreeMap::new() };
        run.bootstrap();
        run.request(|request_id| samples::register(request_id, WATCHER, SERVER));
        run.request(|request_id| samples::subscribe(request_id, WATCHER, ">", WhenFull::Skip));
        run
    }

    fn bootstrap(&mut self) {
        self.cluster.bootstrap(SERVER);
        self.apply(Command::DeclareFeatureLevel { supported: FeatureLevel::SESSIONS }, Bytes::new());
        self.apply(Command::RaiseFeatureLevel { level: FeatureLevel::SESSIONS }, Bytes::new());
        self.cluster.flush();
    }

    fn apply(&mut self, command: Command<'_>, content: Bytes) -> Option<Response> {
        let mut answer = None;
        for effect in self.cluster.apply(&[(command, content)]) {
            match effect {
                Effect::Leased { consumer, tags, .. } => _ = self.leases.insert(consumer, tags.last),
                Effect::Responded { response, .. } => answer = Some(response),
                _ => {}
            }
        }
        answer
    }

    fn request<'a>(&mut self, command: impl FnOnce(RequestId) -> Command<'a>) -> Option<Response> {
        self.last_request += 1;
        self.apply(command(self.last_request), Bytes::new())
    }

    fn operate(&mut self, operation: Operation) {
        self.request(|request_id| Command::Operate { request_id, operation });
    }

    fn connection(&self, dice: &mut Dice) -> Option<(&'static str, SessionState)> {
        let client = dice.pick(&CLIENTS);
        Some((client, self.connections.get(client)?.clone()))
    }

    fn lease(&self, dice: &mut Dice) -> Option<(ConsumerId, Tag)> {
        self.leases.iter().nth_back(dice.below(2) as usize).map(|(consumer, tag)| (*consumer, *tag))
    }

    fn open(&mut self, dice: &mut Dice) {
        let (client, is_clean, expiry_ms) = (dice.pick(&CLIENTS), dice.one_in(4), expiry_ms(dice));
        let (ttl_ms, delay_ms) = (dice.pick(&[0, 0, 20]), dice.pick(&[0, 0, 20, 500, u64::MAX]));
        let will = Will { topic: name(dice.pick(&TOPICS)), last_value: last_value(dice), ttl_ms, delay_ms };
        let (will, mut expected) = ((!dice.one_in(3)).then_some(will), Epoch(0));
        loop {
            self.last_request += 1;
            let (request_id, name, server, prefetch) = (self.last_request, client, SERVER, 8);
            let (content, will) = (will.as_ref().map(|_| content(&format!("{request_id} {WILL}"))), will.clone());
            let open = Attach::new(
                request_id,
                name,
                ConsumerSource::Session { is_clean, expiry_ms, will: will.map(Box::new) },
                Transport::Push(server),
                prefetch,
            )
            .at(expected);
            match self.apply(open, content.unwrap_or_default()) {
                Some(Response::Rejected(ErrorCode::EpochMismatch { current })) => expected = current,
                Some(Response::Attached(Attached { session: Some(state), .. })) => {
                    return drop(self.connections.insert(client, *state));
                }
                other => panic!("{other:?}"),
            }
        }
    }

    fn update(&mut self, dice: &mut Dice) {
        let Some((_, SessionState { producer, acked, .. })) = self.connection(dice) else { return };
        let (offset, id) = (Offset(dice.pick(&[acked.0, acked.0, u64::MAX - 4]) + dice.below(5)), dice.below(3) as u16);
        let change = match (dice.below(10), self.lease(dice)) {
            (0, _) => SessionChange::Unsubscribe(source(dice)),
            (1, _) => {
                SessionChange::Close { expiry_ms: expiry_ms(dice), publishes_will: dice.one_in(2), delivered: offset }
            }
            (2, _) => SessionChange::Progress { released: vec![id], delivered: vec![(offset, id)], completed: vec![1] },
            (3, _) => SessionChange::ContinueReplay { filter: name("a.>"), includes_parent: true, from: name("a") },
            (4..=6, Some((consumer, tag))) => SessionChange::Claim { source: source(dice), consumer, tag },
            _ => {
                let when_full = dice.pick(&[WhenFull::Skip, WhenFull::Reject]);
                let subscription = SessionSubscription { includes_parent: !dice.one_in(4), when_full, options: 0 };
                let replay = dice.pick(&[Replay::Always, Replay::IfNew, Replay::Never]);
                SessionChange::Subscribe { source: source(dice), subscription, replay }
            }
        };
        self.request(|request_id| Command::UpdateSession { request_id, producer, change });
    }

    fn publish(&mut self, dice: &mut Dice) {
        let Some((_, SessionState { producer, .. })) = self.connection(dice) else { return };
        let mut options = SendOptions {
            ttl_ms: dice.pick(&[0, 0, 20]),
            delay_ms: dice.pick(&[0, 0, 0, 20]),
            packet_id: dice.pick(&[None, Some(1), Some(2)]),
            ..SendOptions::default()
        };
        let to = match dice.below(6) {
            0 => Target::Queue(dice.pick(&QUEUES)),
            1 => Target::Client(dice.pick(&CLIENTS)),
            _ => {
                options.last_value = last_value(dice);
                Target::Topic(dice.pick(&TOPICS))
            }
        };
        options.receipt = options.last_value.is_none() && dice.one_in(4);
        self.send(producer, to, options);
    }

    fn send(&mut self, producer: Id, to: Target<'_>, options: SendOptions) {
        let confirmed = self.cluster.state.producer(producer).map_or(Sequence(0), |producer| producer.last);
        let sequence = Sequence(confirmed.0 + 1);
        self.apply(Command::SendWithOptions { producer, sequence, confirmed, to, options }, content("x"));
    }

    fn consume(&mut self, dice: &mut Dice) {
        let Some((name, SessionState { registration, epoch, acked, producer, .. })) = self.connection(dice) else {
            return;
        };
        let (offset, server) = (Offset(acked.0 + dice.below(4)), SERVER);
        let (queue, lease_ms, lease) = (dice.pick(&QUEUES), dice.pick(&[None, Some(20)]), self.lease(dice));
        let nack = dice.pick(&[
            Nack::Release,
            Nack::DeadLetter { reason: "poison".into() },
            Nack::Retry { delay_ms: Some(20), error: None },
        ]);
        self.request(|request_id| match (dice.below(14), lease) {
            (0 | 1, _) => {
                Command::Ack { registration, epoch, up_to: offset, ranges: Vec::new(), request_id: None, name: None }
            }
            (2, _) => Command::ConsumerLost {
                link: Link { consumer: registration, epoch, connection: 0 },
                server,
                closed_by_client: false,
            },
            (3, _) => Attach::inbox(request_id, name, server, 8).at(epoch),
            (4, _) => Operation::CloseProducer { producer }.command(request_id),
            (5, _) => {
                let client = super::commands::name(name);
                Command::Operate {
                    request_id,
                    operation: Operation::NackInbox { client, registration, epoch, offset, nack },
                }
            }
            (6, Some((consumer, started))) => {
                Command::Detach { request_id, consumer, epoch: Epoch(0), delivered: Some(started.0) }
            }
            (7, Some((consumer, started))) => Command::Settle {
                request_id,
                consumer,
                started,
                settlements: vec![(started.into(), Settlement::Nack(nack))],
            },
            _ => {
                let (connection, resumes, prefetch, reports_starts) = (1, None, 2, true);
                Command::Attach(Attach {
                    resumes,
                    connection,
                    ..Attach::new(
                        request_id,
                        queue,
                        ConsumerSource::Queue { lease_ms, reports_starts },
                        Transport::Push(server),
                        prefetch,
                    )
                })
            }
        });
    }

    fn administer(&mut self, dice: &mut Dice) {
        let (client, topic, queue) = (dice.pick(&CLIENTS), dice.pick(&TOPICS), name(dice.pick(&QUEUES)));
        let overflow = dice.pick(&[Overflow::Reject, Overflow::DropOldest]);
        match dice.below(12) {
            0 => _ = self.request(|request_id| samples::register(request_id, client, SERVER)),
            1 => _ = self.request(|request_id| samples::deregister(request_id, client, None)),
            2 => _ = self.request(|request_id| samples::delete_topic(request_id, topic)),
            3 => _ = self.request(|_| Command::ReassignClients { from: SERVER, to: vec!["b"], until: Time(u64::MAX) }),
            4 => {
                let settings = vec![QueueSetting::MaxMessages(Some(3)), QueueSetting::Overflow(overflow)];
                self.operate(Operation::CreateQueue { queue, settings });
            }
            5 => self.operate(Operation::DeleteQueue { queue }),
            6 => self.operate(Operation::Purge(dice.pick(&[Address::Inbox(name(client)), Address::Queue(queue)]))),
            7 => self.operate(Operation::CancelScheduled { to: Address::Topic(name(topic)), id: None }),
            8 => {
                let retention = (!dice.one_in(3)).then(Retention::default);
                self.operate(Operation::SetRetention { topic: name(topic), retention });
            }
            9 => _ = self.request(|request_id| samples::unsubscribe(request_id, client, dice.pick(&FILTERS))),
            _ => {
                let (retain_messages, max_bytes) = (dice.below(3) as u32, dice.pick(&[None, Some(300)]));
                let settings = InboxSettings { overflow, retain_messages, retain_ms: 0, max_bytes };
                self.request(|request_id| samples::set_inbox(request_id, client, settings));
            }
        }
    }

    fn interrupt(&mut self, dice: &mut Dice) {
        match dice.below(16) {
            0 => {
                self.cluster.restore(IdBase(dice.below(1 << 48)));
                self.bootstrap();
            }
            1..=3 => self.cluster.restart(),
            4 => self.cluster.start_flush(),
            5 => self.cluster.finish_flush(dice.one_in(2), dice.one_in(2)),
            6..=8 => self.cluster.flush(),
            _ => _ = self.cluster.advance(dice.pick(&[1, 10, 20, 30, 500, 2000])),
        }
    }

    fn delete_everything(mut self) {
        for name in CLIENTS {
            self.request(|request_id| samples::deregister(request_id, name, None));
        }
        self.cluster.advance(1000);
        let mut wills = BTreeSet::new();
        for (_, content) in self.cluster.inbox(WATCHER).into_iter().filter(|(_, it)| it.ends_with(WILL.as_bytes())) {
            assert!(wills.insert(content), "a will was published twice");
        }
        let Some(Response::Operated(Outcome::ProducerOpened { producer, .. })) =
            self.request(|request_id| samples::open_producer(request_id, WATCHER))
        else {
            panic!("the watcher is registered")
        };
        for topic in TOPICS {
            self.request(|request_id| samples::delete_topic(request_id, topic));
            let options = SendOptions { last_value: Some(LastValue::Clear), ..SendOptions::default() };
            self.send(producer, Target::Topic(topic), options);
        }
        self.request(|request_id| samples::deregister(request_id, WATCHER, None));
        let Ok((Answer::Queues(queues), _)) = self.cluster.query(&Query::Queues { after: None, limit: 100 }) else {
            panic!("not the queues")
        };
        queues.items.into_iter().for_each(|queue| self.operate(Operation::DeleteQueue { queue: queue.name }));
        self.cluster.assert_no_message_state();
    }
}
