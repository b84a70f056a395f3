//! Commands that must have no effect: those of servers, and those with the ids of another owner.

use bytes::Bytes;
use restante_model::Owner;
use restante_proto::job::schedule::ScheduleStep;
use restante_proto::messaging::consumer::{Attach, ConsumerLink, ConsumerSource, Transport};
use restante_proto::messaging::session::SessionChange;
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::queue::{PrefetchChange, Settlement};
use restante_proto::request::command::{Command, encode_content};
use restante_proto::request::operation::Operation;
use restante_proto::request::run::SendGroup;
use restante_proto::security::auth::Actor;
use restante_proto::wire::frame;
use restante_proto::{FeatureLevel, Id, Offset, Sequence, Tag, Time};

use super::Draw;

impl Draw<'_> {
    /// The payload of a command frame for `intruder` to send.
    pub(super) fn forgery(&mut self, intruder: &Actor) -> Option<Bytes> {
        let model = self.model;
        let intruder = Owner::of(intruder);
        let foreign = self.any(model.producers.iter().filter(|(_, it)| it.owner != intruder));
        let (producer, confirmed) = foreign.map_or((Id(1), Sequence(0)), |(id, it)| (*id, it.last));
        let sequence = Sequence(confirmed.0 + 1);
        let leasing = self.any(model.consumers.iter().filter(|(_, it)| it.owner != intruder && !it.has_ended()));
        let is_foreign =
            |it: &&restante_model::Destination| it.inbox.consumer.is_some() && it.inbox.attached_by != intruder;
        let inbox = self.any(model.destinations.values().filter(is_foreign));
        let consumer = self.any(leasing.map(|(id, _)| *id).into_iter().chain(inbox.map(|it| it.id)));
        let link = consumer.and_then(|id| model.link(id)).map_or(ConsumerLink::default(), |(_, link, _)| link);
        let to = self.client();
        let server = self.server();
        let content = encode_content(&Vec::new(), b"forged");
        let request_id = self.between(1 << 40..=1 << 60).into();
        let command = variant!(self, Command {
            4 => Send { producer, sequence, confirmed, to: &to },
            2 => SendWithOptions {
                producer,
                sequence,
                confirmed,
                to: Target::Broadcast,
                options: SendOptions::default(),
            },
            2 => SendBatch {
                producer,
                sequence,
                confirmed,
                groups: vec![SendGroup::plain(Target::Client(&to), 1)],
                sizes: vec![content.len() as u32],
            },
            2 => Confirm { producer, confirmed },
            4 => CollectReceipts { producer, up_to: self.between(0..=2) },
            2 => Operate { request_id, operation: Operation::CloseProducer { producer } },
            2 => UpdateSession {
                request_id,
                producer,
                change: SessionChange::Close { expiry_ms: None, publishes_will: true, delivered: Offset(0), failed_at: None },
            },
            4 => Ack {
                registration: inbox?.id,
                epoch: inbox?.inbox.epoch,
                up_to: inbox?.end,
                ranges: Vec::new(),
                request_id: self.maybe(0.5, |_| request_id),
                name: None,
            },
            4 => Attach(Attach {
                request_id: leasing?.1.attachment.request.as_ref()?.id,
                name: leasing?.1.queue.address.name()?,
                source: ConsumerSource::Queue { lease_ms: None, reports_starts: false, shares_process: false, confirms_stops: false, label: Default::default() },
                transport: Transport::Push(&server),
                prefetch: 1,
                expected: restante_proto::Epoch(0),
                resumes: Some(*leasing?.0),
                connection: 0,
            }),
            4 => Detach { request_id, consumer: link.consumer, epoch: link.epoch, delivered: None },
            4 => Settle {
                request_id,
                consumer: *leasing?.0,
                started: leasing?.1.last_tag,
                settlements: vec![(leasing?.1.last_tag.max(Tag(1)).into(), Settlement::Ack)],
                prefetch: Some(PrefetchChange { revision: u64::MAX, prefetch: 0 }),
            },
            1 => Receive { request_id, queue: "nowhere", max_messages: 1, max_bytes: 1, lease_ms: None, connection: None, label: Default::default() },
            1 => Join { server: &server, address: "nowhere:1", disk: request_id },
            1 => Tick,
            1 => TierMessages { log: restante_proto::Id(1), object: restante_proto::messaging::retention::TieredObject { first: restante_proto::Offset(1), last: restante_proto::Offset(1), nonce: 0 } },
            1 => AdvanceSchedule({
                let (id, stored) = self.any(model.schedules.iter())?;
                let schedule = *id;
                let revision = stored.revision;
                ScheduleStep { schedule, revision, missed: None, occurrences: Vec::new(), next: None }
            }),
            1 => ConsumerLost { link, server: &server, closed_by_client: true },
            1 => ReassignClients { from: &server, to: vec!["nowhere"], until: Time(u64::MAX) },
            1 => DeclareFeatureLevel { supported: FeatureLevel::INITIAL },
            1 => DeclareZone { zone: None },
            1 => DeclareKey([0; 32]),
            1 => RaiseFeatureLevel { level: FeatureLevel::INITIAL },
            1 => ActAs(Actor::default()),
            // The count tells it from the command with which a server denies a forged send.
            1 => DenySends { producer, sequence, confirmed, count: 2, rejection: restante_proto::SendRejection::PermissionDenied },
        });
        let is_send =
            matches!(command, Command::Send { .. } | Command::SendWithOptions { .. } | Command::SendBatch { .. });
        Some([frame::encode(&command), if is_send { content } else { Bytes::new() }].concat().into())
    }
}
