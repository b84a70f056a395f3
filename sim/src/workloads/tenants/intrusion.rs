//! A victim sends, consumes and commits, while an intruder repeats its ids and request ids in frames of its own.

use std::time::Duration;

use bytes::BytesMut;
use futures::future::join;
use rand::RngExt;
use restante_proto::client::{Reply, Request};
use restante_proto::command::{Command, encode_content};
use restante_proto::consumer::{Attach, Attached, Link};
use restante_proto::internal::ANONYMOUS;
use restante_proto::operation::{Operation, Outcome};
use restante_proto::permission::Kind;
use restante_proto::query::Query;
use restante_proto::queue::{LeaseStatus, Nack, Settlement};
use restante_proto::retention::{OpenCursor, Start};
use restante_proto::sharing::{AckAndSend, Delivered, SendOptions, Target};
use restante_proto::{Epoch, Offset, ProducerId, RequestId, SendOutcome, Sequence, samples};
use restante_runtime as runtime;

use super::native::{Session, consume_command, outcome, settle_frame};
use super::{BOSS, NAMESPACES, Tenant, VICTIM_QUEUE, VICTIM_TOPIC, elapsed, pick};
use crate::history::{AccessOutcome, Attempt, Resource, VICTIM};
use crate::workloads::login::{command_frame, name, operation_frame, request_frame};

/// How long the intruder reads replies after its frames.
const LISTEN_DURATION: Duration = Duration::from_millis(150);
/// A lease is certain to run for this long, even if its consumer is lost at once.
const LEASE_CERTAINTY: Duration = Duration::from_secs(5);
/// Where the victim's request ids start. The intruder repeats them, so they must differ from its own.
const VICTIM_IDS: RequestId = 1 << 32;

struct Party<'a> {
    tenant: &'a Tenant,
    session: Session,
}

pub(super) async fn run(intruder: &mut Tenant) -> Option<()> {
    let rng = &mut intruder.ctx.rng;
    let namespace = if rng.random_bool(0.6) { intruder.namespace } else { pick(rng, &NAMESPACES) };
    // An administrator may delete whatever is in its own namespace.
    if intruder.user == BOSS && namespace == intruder.namespace {
        return None;
    }
    let (shares_server, target) = (rng.random_bool(0.6), rng.random_range(0..3));
    let mut victim = Tenant::draw(&mut intruder.ctx, namespace, VICTIM);
    if shares_server {
        victim.use_server(intruder.server.clone());
    }
    let (own, other) = join(Session::open(&victim, None), Session::open(intruder, None)).await;
    let (victim, intruder) = (Party { tenant: &victim, session: own? }, Party { tenant: intruder, session: other? });
    let mut scene = Scene { victim, intruder };
    match target {
        0 => scene.lease().await,
        1 => scene.inbox().await,
        _ => scene.cursor().await,
    }
}

impl Party<'_> {
    fn request_id(&self) -> RequestId {
        RequestId::from(self.tenant.next_number()) + if self.tenant.user == VICTIM { VICTIM_IDS } else { 0 }
    }

    /// Makes a call with the party's own ids. It fails unless its reply `is_right`.
    async fn expect(
        &mut self,
        what: &'static str,
        frame: BytesMut,
        is_right: impl Fn(&Reply) -> bool,
    ) -> Option<Reply> {
        let call = self.tenant.begin(Attempt::UseOwn(what));
        let (reply, _) = self.session.exchange(self.tenant, frame).await?;
        let is_right = is_right(&reply);
        let outcome = outcome(&reply).map(|outcome| match outcome {
            AccessOutcome::Allowed if !is_right => AccessOutcome::Failed(format!("{reply:?}")),
            outcome => outcome,
        });
        self.tenant.end(call, outcome);
        is_right.then_some(reply)
    }

    /// Sends frames with another user's ids. The attempt has succeeded if a reply `reveals` that they exist.
    async fn forge(&mut self, what: &'static str, frames: &[BytesMut], reveals: impl Fn(&Reply) -> bool) {
        let (call, connection) = (self.tenant.begin(Attempt::UseForeign(what)), &mut self.session.connection);
        let listen = async {
            connection.writer.send(&mut BytesMut::from(&frames.concat()[..])).await.ok()?;
            loop {
                let reply = connection.next().await.ok()?;
                if reveals(&reply) {
                    return Some(AccessOutcome::Failed(format!("{reply:?}")));
                }
            }
        };
        self.tenant.end(call, runtime::timeout(LISTEN_DURATION, listen).await.ok().flatten());
    }
}

struct Scene<'a> {
    victim: Party<'a>,
    intruder: Party<'a>,
}

impl Scene<'_> {
    /// Opens a producer for each party under one request id. Returns the victim's and the intruder's.
    async fn open_producers(&mut self) -> Option<(ProducerId, Option<ProducerId>)> {
        let open = command_frame(&samples::open_producer(self.victim.request_id(), ANONYMOUS), &[]);
        let opened = |reply| {
            if let Some(Reply::Operated { outcome: Outcome::ProducerOpened { producer, .. }, .. }) = reply {
                Some(producer)
            } else {
                None
            }
        };
        let is_open = |reply: &Reply| matches!(reply, Reply::Operated { outcome: Outcome::ProducerOpened { .. }, .. });
        let theirs = self.intruder.session.exchange(self.intruder.tenant, open.clone());
        let (own, theirs) = join(self.victim.expect("open a producer", open, is_open), theirs).await;
        let (own, theirs) = (opened(own)?, opened(theirs.map(|(reply, _)| reply)));
        if theirs == Some(own) {
            let call = self.intruder.tenant.begin(Attempt::UseForeign("a request id"));
            self.intruder.tenant.end(call, Some(AccessOutcome::Allowed));
        }
        Some((own, theirs))
    }

    /// Sends two messages while the intruder uses the same producer. Returns the last one's offset.
    async fn send(&mut self, producer: ProducerId, to: Resource) -> Option<Offset> {
        let mut offset = None;
        for sequence in 1..=2 {
            let (next, confirmed, request_id) = (Sequence(sequence + 1), Sequence(sequence), self.victim.request_id());
            let forged = |sequence| Command::Send { producer, sequence, confirmed, to: self.intruder.tenant.user };
            let frames = [
                command_frame(&forged(confirmed), &encode_content(&Vec::new(), b"forged")),
                command_frame(&forged(next), &encode_content(&Vec::new(), b"forged")),
                command_frame(&Command::Confirm { producer, confirmed }, &[]),
                command_frame(&Command::CollectReceipts { producer, up_to: 0 }, &[]),
                command_frame(&Operation::CloseProducer { producer }.command(request_id), &[]),
            ];
            let attempt = Attempt::Send { from: ANONYMOUS.to_owned(), to: to.clone(), reply_to: None };
            let sending = self.victim.session.send(self.victim.tenant, attempt, producer, sequence);
            // A late publish ack of the intruder's own producer reveals nothing.
            let reveals = |reply: &Reply| matches!(reply, Reply::PublishAcks { producer: of, .. } if *of == producer);
            let forging = self.intruder.forge("a producer", &frames, reveals);
            let Reply::PublishAcks { outcomes, .. } = join(sending, forging).await.0? else { return None };
            offset = if let SendOutcome::Accepted(offset) = outcomes.first()?.first { Some(offset) } else { None };
        }
        offset
    }

    async fn lease(&mut self) -> Option<()> {
        let ((producer, theirs), queue) =
            (self.open_producers().await?, Resource(Kind::Queue, VICTIM_QUEUE.to_owned()));
        self.send(producer, queue.clone()).await?;
        let (started, request_id) = (elapsed(), self.victim.request_id());
        self.victim.session.consume(self.victim.tenant, queue, request_id, 1).await?;
        let (consumer, tag) = self.victim.session.wait_for_lease(self.victim.tenant, LISTEN_DURATION).await?;
        let mut frames = vec![
            settle_frame(request_id + 1, consumer, tag, Settlement::Nack(Nack::Release)),
            command_frame(
                &consume_command(request_id, VICTIM_QUEUE, &self.intruder.tenant.server, 2, Some(consumer)),
                &[],
            ),
            command_frame(
                &Command::Detach { request_id: request_id + 2, consumer, epoch: Epoch(0), delivered: Some(tag.0) },
                &[],
            ),
        ];
        frames.extend(theirs.map(|producer| ack_and_send_frame(producer, Delivered::Lease { consumer, tag })));
        let is_unknown = |status| matches!(status, LeaseStatus::NotGranted | LeaseStatus::Forgotten);
        let reveals = |reply: &Reply| match reply {
            Reply::Attached { attached: Attached { link: Link { consumer: found, .. }, .. }, .. }
            | Reply::Leased { consumer: found, .. } => *found == consumer,
            Reply::Settled { statuses, .. } => !statuses.iter().all(|(_, status)| is_unknown(*status)),
            _ => false,
        };
        self.intruder.forge("a lease", &frames, reveals).await;
        for settlement in [Settlement::Extend { lease_ms: None }, Settlement::Ack] {
            let frame = settle_frame(self.victim.request_id(), consumer, tag, settlement.clone());
            let has_worked = |reply: &Reply| match reply {
                Reply::Settled { statuses, .. } => statuses.iter().all(|(_, status)| settlement.leads_to(*status)),
                _ => false,
            };
            let is_right = |reply: &Reply| has_worked(reply) || elapsed() > started + LEASE_CERTAINTY;
            self.victim.expect("settle a lease", frame, is_right).await?;
        }
        let close =
            Command::Detach { request_id: self.victim.request_id(), consumer, epoch: Epoch(0), delivered: Some(tag.0) };
        self.victim.session.exchange(self.victim.tenant, command_frame(&close, &[])).await.map(drop)
    }

    async fn inbox(&mut self) -> Option<()> {
        let client = format!("{VICTIM}/{}", self.victim.tenant.ctx.journal.next_request());
        let inbox = Resource(Kind::Client, client.clone());
        let Reply::Operated { outcome: Outcome::Registered { .. }, .. } =
            self.victim.session.attempt(self.victim.tenant, Attempt::Create(inbox.clone())).await?
        else {
            return None;
        };
        let (producer, theirs) = self.open_producers().await?;
        let (offset, request_id) = (self.send(producer, inbox.clone()).await?, self.victim.request_id());
        let attached = self.victim.session.consume(self.victim.tenant, inbox, request_id, 1).await?;
        let Reply::Attached { attached: Attached { link: Link { consumer: registration, epoch, .. }, .. }, .. } =
            attached
        else {
            return None;
        };
        let detach = |request_id| {
            command_frame(&Command::Detach { request_id, consumer: registration, epoch, delivered: None }, &[])
        };
        let deregister = |name| samples::deregister(request_id, name, Some(registration));
        let mut frames = vec![
            command_frame(
                &Command::Ack { registration, epoch, up_to: offset, ranges: Vec::new(), request_id: None, name: None },
                &[],
            ),
            detach(request_id + 1),
            command_frame(&deregister(self.intruder.tenant.user), &[]),
            command_frame(&deregister(&client), &[]),
        ];
        let claimed = name(if request_id % 2 == 0 { &client } else { self.intruder.tenant.user });
        let delivered = Delivered::Inbox { client: claimed, registration, epoch, offset };
        frames.extend(theirs.map(|producer| ack_and_send_frame(producer, delivered)));
        let reveals =
            |reply: &Reply| matches!(reply, Reply::Acked { .. } | Reply::Detached { .. } | Reply::Deliver { .. });
        self.intruder.forge("an inbox", &frames, reveals).await;
        let peek = Request::Query {
            request_id: self.victim.request_id(),
            query: Query::Backlog { client: name(&client), after: Offset(0), limit: 9 },
            wait_ms: 0,
        };
        let is_kept = |reply: &Reply| match reply {
            Reply::Answer { messages, .. } => {
                messages.iter().flat_map(|run| run.iter()).any(|message| message.offset == offset)
            }
            _ => false,
        };
        self.victim.expect("find an unacked message", request_frame(&peek), is_kept).await?;
        let frame = detach(self.victim.request_id());
        self.victim.expect("detach", frame, |reply| matches!(reply, Reply::Detached { .. })).await?;
        let delete = Attempt::Delete(Resource(Kind::Client, client));
        self.victim.session.attempt(self.victim.tenant, delete).await.map(drop)
    }

    async fn cursor(&mut self) -> Option<()> {
        let (topic, name) =
            (name(VICTIM_TOPIC), name(&format!("cursor{}", self.victim.tenant.ctx.journal.next_request())));
        let attach = Attach::cursor(self.victim.request_id(), VICTIM_TOPIC, name.clone(), Start::Earliest);
        let open = |expected| command_frame(&attach.clone().at(expected), &[]);
        let is_operated = |reply: &Reply| matches!(reply, Reply::Operated { .. } | Reply::Attached { .. });
        let opened = self.victim.expect("open a cursor", open(Epoch(0)), is_operated).await?;
        let Reply::Attached { attached, .. } = opened else { return None };
        let (epoch, bookmark) = (attached.link.epoch, attached.bookmark());
        let cursor = OpenCursor { topic: topic.clone(), name: name.clone(), epoch };
        let commit = Operation::CommitCursor { cursor, up_to: bookmark.after, close: false };
        let delete = Operation::DeleteCursor { topic: topic.clone(), name: name.clone() };
        let forged = [commit.clone(), Operation::MoveCursor { topic, name, to: Start::Latest }, delete.clone()];
        let mut frames = forged.map(|operation| operation_frame(self.intruder.request_id(), operation)).to_vec();
        frames.insert(2, open(epoch));
        // In another namespace, the same name is another cursor.
        let is_shared = self.intruder.tenant.namespace == self.victim.tenant.namespace;
        self.intruder.forge("a cursor", &frames, |reply| is_shared && is_operated(reply)).await;
        for (what, operation) in [("commit a cursor", commit), ("delete a cursor", delete)] {
            self.victim.expect(what, operation_frame(self.victim.request_id(), operation), is_operated).await?;
        }
        Some(())
    }
}

/// An ack-and-send without results, as the first send of `producer`.
fn ack_and_send_frame(producer: ProducerId, ack: Delivered) -> BytesMut {
    let (to, options) = (Target::AckAndSend(AckAndSend { ack, results: Vec::new() }.into()), SendOptions::default());
    let (sequence, confirmed) = (Sequence(1), Sequence(0));
    command_frame(&Command::SendWithOptions { producer, sequence, confirmed, to, options }, &[])
}
