//! Summarizes Restante's client and peer frames for traces and reports.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;

use bytes::Bytes;
use restante_broker::raft::{EntryContent, EntrySummary, MessageSummary, summarize};
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerLink};
use restante_proto::messaging::sharing::Target;
use restante_proto::queue::Tags;
use restante_proto::request::command::{self, Command};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::storage::batch::{Batch, decode_entry, take_batch};
use restante_proto::wire::client::{Delivery, REPLY_KIND, REQUEST_KIND, Reply, Request};
use restante_proto::wire::frame::{self, Frame};
use restante_proto::wire::peer::{self, Bootstrap, BootstrapReply, Hello, HelloReply};
use restante_proto::{
    CLIENT_MAGIC, Offset, PEER_MAGIC, ProducerId, RegistrationId, ReplicaId, RequestId, SendOutcome, Sequence,
};

use crate::history::{Label, brief};
use crate::scenario::{FrameDecoder, FrameSummary, Traffic};

/// The peer frames whose payload is not shown.
const PLAIN_FRAMES: [(u8, Traffic, &str); 14] = [
    (peer::SNAPSHOT_CHUNK, Traffic::Snapshot, "Snapshot chunk"),
    (peer::SNAPSHOT_END, Traffic::Snapshot, "End of the snapshot"),
    (peer::SNAPSHOT_KEEPALIVE, Traffic::Snapshot, "Snapshot installation in progress"),
    (peer::SNAPSHOT_REPLY, Traffic::Snapshot, "Snapshot installed"),
    (peer::TRANSFER_REPLY, Traffic::Vote, "Transfer answered"),
    (peer::REPORT, Traffic::Other, "Report requested"),
    (peer::REPORT_REPLY, Traffic::Other, "Report"),
    (peer::STATUS, Traffic::Heartbeat, "Status"),
    (peer::PROBE, Traffic::Heartbeat, "Probe"),
    (peer::PING, Traffic::Heartbeat, "Ping"),
    (peer::END_STREAM, Traffic::Heartbeat, "End of the stream"),
    (peer::RELAY, Traffic::Other, "Relayed publishes"),
    (peer::READ_INDEX, Traffic::Other, "Read index requested"),
    (peer::READ_INDEX_REPLY, Traffic::Other, "Read index confirmed"),
];

/// Describes frames, remembering the ids that later frames refer to.
#[derive(Debug, Default)]
pub(super) struct FrameInterpreter {
    replica_ids: BTreeMap<ReplicaId, String>,
    /// The client name for each request id.
    requesters: BTreeMap<RequestId, String>,
    registrations: BTreeMap<RegistrationId, String>,
    /// The send behind each producer sequence.
    sends: BTreeMap<(ProducerId, Sequence), Label>,
    /// The send at each inbox offset.
    offsets: BTreeMap<(RegistrationId, Offset), Label>,
    /// The unanswered appends of each connection. Responses arrive in request order.
    pending_appends: BTreeMap<String, VecDeque<(Traffic, Vec<Label>)>>,
}

impl FrameDecoder for FrameInterpreter {
    fn preamble_len(&self, first: &[u8; 4]) -> Option<usize> {
        [CLIENT_MAGIC, PEER_MAGIC].contains(first).then_some(first.len())
    }

    fn summarize(&mut self, connection: &str, _: bool, frame: &Frame) -> FrameSummary {
        let summary = match frame.kind {
            command::KIND => {
                let mut sends = Vec::new();
                self.command(&frame.payload, &mut sends)
                    .map(|text| FrameSummary { traffic: Traffic::Client, text, sends })
                    .map_err(|error| error.to_string())
            }
            REQUEST_KIND => self.request(&frame.payload).map_err(|error| error.to_string()),
            REPLY_KIND => self.reply(&frame.payload).map_err(|error| error.to_string()),
            peer::FORWARD => self.forward(&frame.payload),
            _ => self.peer_frame(connection, frame),
        };
        summary.unwrap_or_else(|problem| {
            FrameSummary::new(Traffic::Other, format!("malformed (kind {}): {problem}", frame.kind))
        })
    }

    fn replica_ids(&self) -> BTreeMap<u64, String> {
        self.replica_ids.clone()
    }
}

impl FrameInterpreter {
    fn server(&self, replica_id: ReplicaId) -> String {
        self.replica_ids.get(&replica_id).cloned().unwrap_or_else(|| format!("replica {replica_id}"))
    }

    fn owner(&self, registration: RegistrationId) -> String {
        self.registrations.get(&registration).cloned().unwrap_or_else(|| format!("registration {registration}"))
    }

    fn record_requester(&mut self, request_id: RequestId, name: &str) {
        self.requesters.insert(request_id, name.to_owned());
    }

    fn requester(&self, request_id: RequestId) -> String {
        self.requesters.get(&request_id).cloned().unwrap_or_default()
    }

    /// Adds the send that `content` identifies to `sends`. Returns `, again` if its sequence was seen before.
    fn record_send(
        &mut self,
        producer: ProducerId,
        sequence: Sequence,
        content: &Bytes,
        sends: &mut Vec<Label>,
    ) -> &'static str {
        let Some(send) = Label::of_content(content) else { return "" };
        sends.push(send);
        if self.sends.insert((producer, sequence), send).is_some() { ", again" } else { "" }
    }

    fn command(&mut self, payload: &Bytes, sends: &mut Vec<Label>) -> Result<String, postcard::Error> {
        let (command, content) = Command::decode(payload)?;
        Ok(match command {
            Command::Send { producer, sequence, to, .. } => {
                let again = self.record_send(producer, sequence, &content, sends);
                format!("Send #{sequence} to {to} ({} B){again}", content.len())
            }
            Command::SendBatch { producer, sequence, groups, sizes, .. } => {
                let mut rest = content.clone();
                let mut again = "";
                let mut last = sequence;
                for (index, size) in (0..).zip(sizes) {
                    last = Sequence(sequence.0.saturating_add(index));
                    let one = rest.split_to(rest.len().min(size as usize));
                    again = again.max(self.record_send(producer, last, &one, sends));
                }
                let name = |to: &Target<'_>| {
                    if let Target::Client(name) = to { (*name).to_owned() } else { format!("{to:?}") }
                };
                let to = Vec::from_iter(groups.iter().map(|group| name(&group.to))).join(", ");
                format!("Send #{sequence}..{last} to {to} ({} B){again}", content.len())
            }
            Command::Ack { registration, epoch, up_to, ranges, .. } => {
                let ranges: Vec<String> = ranges.iter().map(|(from, to)| format!("{from}..{to}")).collect();
                let ranges = if ranges.is_empty() { String::new() } else { format!(" and {}", ranges.join(", ")) };
                sends.extend(self.offsets.get(&(registration, up_to)).cloned());
                format!("Ack {} up to {up_to}{ranges}, epoch {epoch}", self.owner(registration))
            }
            Command::Operate { request_id, operation: Operation::Register { ref name, server } } => {
                self.record_requester(request_id, name);
                format!("Register {name} at {server}")
            }
            Command::Operate { request_id, operation: Operation::OpenProducer { ref name } } => {
                self.record_requester(request_id, name);
                format!("Open a producer for {name}")
            }
            Command::Attach(Attach {
                request_id, name, transport, expected, resumes, connection, prefetch, ..
            }) => {
                self.record_requester(request_id, name);
                let how = if resumes.is_some() { "resumes" } else { "new" };
                format!("Attach to {name}, {transport:?} #{connection}, epoch {expected}, {how}, prefetch {prefetch}")
            }
            Command::Detach { consumer: registration, epoch, .. } => {
                format!("Detach from {}, epoch {epoch}", self.owner(registration))
            }
            Command::ConsumerLost { link: ConsumerLink { consumer: registration, epoch, .. }, server, .. } => {
                format!("Consumer of {} lost at {server}, epoch {epoch}", self.owner(registration))
            }
            Command::SendWithOptions { producer, sequence, to, options, .. } => {
                let again = self.record_send(producer, sequence, &content, sends);
                format!("Send #{sequence} to {} ({} B), {}{again}", brief(&to), content.len(), clipped(&options))
            }
            Command::Operate { operation, .. } => clipped(&operation),
            Command::Settle { consumer, started, settlements, .. } => {
                format!("Settle for consumer {consumer}, started up to {started}: {}", by_tags(&settlements))
            }
            other => clipped(&other),
        })
    }

    fn request(&mut self, payload: &Bytes) -> Result<FrameSummary, postcard::Error> {
        let (request, _) = frame::decode::<Request>(payload)?;
        Ok(match request {
            Request::Hello { .. } => FrameSummary::new(Traffic::Hello, "Hello"),
            Request::Ping(_) => FrameSummary::new(Traffic::Heartbeat, "Ping"),
            Request::Goodbye => FrameSummary::new(Traffic::Hello, "Goodbye"),
            other => FrameSummary::new(Traffic::Client, clipped(&other)),
        })
    }

    fn reply(&mut self, payload: &Bytes) -> Result<FrameSummary, postcard::Error> {
        let (reply, content) = frame::decode::<Reply>(payload)?;
        let client = |text: String| FrameSummary::new(Traffic::Client, text);
        Ok(match reply {
            Reply::Welcome { server, .. } => FrameSummary::new(Traffic::Hello, format!("Welcome at {server}")),
            Reply::Pong(_) => FrameSummary::new(Traffic::Heartbeat, "Pong"),
            Reply::Operated { request_id, outcome: Outcome::Registered { registration } } => {
                self.registrations.insert(registration, self.requester(request_id));
                client(format!("Registered {}", self.owner(registration)))
            }
            Reply::DeliveryReceipt { producer, sequence, outcome, .. } => {
                let sends = self.sends.get(&(producer, sequence)).cloned().into_iter().collect();
                let text = format!("Delivery receipt for send #{sequence}: {}", brief(&outcome));
                FrameSummary { traffic: Traffic::Client, text, sends }
            }
            Reply::Withdrawn { registration, offset, .. } => {
                client(format!("Offset {offset} of {} withdrawn", self.owner(registration)))
            }
            Reply::Operated { request_id, outcome: Outcome::ProducerOpened { producer, registration } } => {
                self.registrations.insert(registration, self.requester(request_id));
                client(format!("Producer {producer} of {} opened", self.owner(registration)))
            }
            Reply::PublishAcks { producer, first, outcomes } => {
                let outcomes: Vec<SendOutcome> =
                    outcomes.into_iter().flat_map(|run| run.iter()).map(|ack| ack.outcome).collect();
                self.publish_acks(producer, first, &outcomes)
            }
            Reply::SendFailed { producer, sequence, reason } => {
                let sends = self.sends.get(&(producer, sequence)).cloned().into_iter().collect();
                FrameSummary { traffic: Traffic::Client, text: format!("Send #{sequence} failed: {reason}"), sends }
            }
            Reply::Attached {
                request_id,
                attached: Attached { link: ConsumerLink { consumer: registration, epoch, .. }, acked, .. },
            } => {
                self.registrations.insert(registration, self.requester(request_id));
                let owner = self.owner(registration);
                client(format!("Attached to {owner}, epoch {epoch}, acked up to {acked}"))
            }
            Reply::Deliver { registration, epoch, deliveries } => {
                let deliveries: Vec<Delivery> = deliveries.iter().flat_map(|run| run.iter()).collect();
                self.deliver(registration, epoch.0, &deliveries, content)
            }
            Reply::Acked { registration, up_to, .. } => FrameSummary {
                traffic: Traffic::Client,
                text: format!("Acked {} up to {up_to}", self.owner(registration)),
                sends: self.offsets.get(&(registration, up_to)).cloned().into_iter().collect(),
            },
            Reply::Fenced { registration, epoch, by } => {
                let by = by.map_or("deregistration".to_owned(), |by| format!("epoch {by}"));
                client(format!("Epoch {epoch} of {} fenced by {by}", self.owner(registration)))
            }
            Reply::Leased { consumer, deliveries, .. } => {
                let runs = deliveries
                    .iter()
                    .map(|(tag, run)| format!("offsets {}..{} from tag {tag}", run.first.offset, run.last_offset()));
                client(format!("Lease to consumer {consumer}: {}", shortened(&runs.collect::<Vec<_>>())))
            }
            Reply::Settled { statuses, .. } => client(format!("Settled: {}", by_tags(&statuses))),
            other => client(clipped(&other)),
        })
    }

    fn publish_acks(&self, producer: ProducerId, first: Sequence, outcomes: &[SendOutcome]) -> FrameSummary {
        let acks = (first.0..).map(Sequence).zip(outcomes);
        let sends = acks.clone().filter_map(|(sequence, _)| self.sends.get(&(producer, sequence)).cloned()).collect();
        let parts = Vec::from_iter(acks.map(|(sequence, outcome)| format!("#{sequence} {}", brief(outcome))));
        let text = format!("Publish ack {}", shortened(&parts));
        FrameSummary { traffic: Traffic::Client, text, sends }
    }

    fn deliver(&mut self, inbox: RegistrationId, epoch: u64, deliveries: &[Delivery], content: &[u8]) -> FrameSummary {
        let mut rest = content;
        let mut sends = Vec::new();
        let mut parts = Vec::new();
        for delivery in deliveries {
            let (content, after) = rest.split_at(rest.len().min(delivery.content_bytes as usize));
            rest = after;
            if let Some(send) = Label::of_content(&Bytes::copy_from_slice(content)) {
                self.offsets.insert((inbox, delivery.offset), send);
                sends.push(send);
            }
            let again = if delivery.redelivered { " again" } else { "" };
            parts.push(format!("{} from {}{again}", delivery.offset, delivery.from));
        }
        let text = format!("Deliver to {}, epoch {epoch}: {}", self.owner(inbox), shortened(&parts));
        FrameSummary { traffic: Traffic::Client, text, sends }
    }

    fn forward(&mut self, payload: &Bytes) -> Result<FrameSummary, String> {
        let batch = take_batch(&mut payload.clone()).map_err(|error| error.to_string())?;
        let mut sends = Vec::new();
        let parts = self.batch(&batch, &mut sends);
        let from = self.server(batch.header.origin.replica_id);
        let text = format!("Batch {} of {from}: {}", batch.header.sequence, shortened(&parts));
        Ok(FrameSummary { traffic: Traffic::Batch, text, sends })
    }

    fn batch(&mut self, batch: &Batch, sends: &mut Vec<Label>) -> Vec<String> {
        let mut frames = batch.frames.clone();
        let mut parts = Vec::new();
        while let Ok(Some(frame)) = frame::split_bytes(&mut frames) {
            let text = self.command(&frame.payload, sends);
            parts.push(text.unwrap_or_else(|error| format!("malformed: {error}")).replace(", again", ""));
        }
        parts
    }

    fn peer_frame(&mut self, connection: &str, frame: &Frame) -> Result<FrameSummary, String> {
        if let Some(outline) = summarize(frame)? {
            return Ok(self.raft(connection, outline));
        }
        let text = |sort| {
            let text = frame::take::<String>(&frame.payload).map_or_else(|_| String::new(), |(text, _)| text);
            FrameSummary::new(sort, format!("Unavailable: {text}"))
        };
        let bad = |error: postcard::Error| error.to_string();
        Ok(match frame.kind {
            peer::HELLO => {
                let (hello, _) = frame::take::<Hello>(&frame.payload).map_err(bad)?;
                if let Some(replica_id) = hello.from {
                    self.replica_ids.insert(replica_id, hello.name.to_string());
                }
                let purpose = format!("{:?}", hello.purpose).to_lowercase();
                FrameSummary::new(Traffic::Hello, format!("Hello from {}, for {purpose}", hello.name))
            }
            peer::HELLO_REPLY => greeting::<HelloReply>(frame).map_err(bad)?,
            peer::BOOTSTRAP => greeting::<Bootstrap>(frame).map_err(bad)?,
            peer::BOOTSTRAP_REPLY => greeting::<BootstrapReply>(frame).map_err(bad)?,
            peer::FORWARD_REJECTED => text(Traffic::Batch),
            peer::UNAVAILABLE => text(Traffic::Other),
            kind => match PLAIN_FRAMES.iter().find(|(known, ..)| *known == kind) {
                Some((_, traffic, text)) => FrameSummary::new(*traffic, *text),
                None => {
                    FrameSummary::new(Traffic::Other, format!("a frame of kind {kind} ({} B)", frame.payload.len()))
                }
            },
        })
    }

    fn raft(&mut self, connection: &str, outline: MessageSummary) -> FrameSummary {
        let mut answered = || {
            let pending = self.pending_appends.get_mut(connection);
            pending.and_then(VecDeque::pop_front).unwrap_or((Traffic::Append, Vec::new()))
        };
        match outline {
            MessageSummary::Append { term, committed, entries, .. } => {
                let mut sends = Vec::new();
                let committed = index(committed);
                let (sort, text) = match (entries.first(), entries.last()) {
                    (Some(first), Some(last)) => {
                        let range = first.index..=last.index;
                        let content = self.entries(&entries, &mut sends);
                        (
                            Traffic::Append,
                            format!("Append term {term} entries {range:?}, committed {committed}: {content}"),
                        )
                    }
                    _ => (Traffic::Heartbeat, format!("Heartbeat term {term}, committed {committed}")),
                };
                self.pending_appends.entry(connection.to_owned()).or_default().push_back((sort, sends.clone()));
                FrameSummary { traffic: sort, text, sends }
            }
            MessageSummary::Appended(up_to) => {
                let (sort, sends) = answered();
                FrameSummary { traffic: sort, text: format!("Durable up to {}", index(up_to)), sends }
            }
            MessageSummary::Conflict(at) => FrameSummary::new(answered().0, format!("Log conflict at {at}")),
            MessageSummary::HigherVote { term } => FrameSummary::new(answered().0, format!("Higher term {term}")),
            MessageSummary::Vote { pre, term, candidate, last } => {
                let last = last.map_or("empty".to_owned(), |(term, index)| format!("at {index} of term {term}"));
                let candidate = self.server(candidate);
                let kind = if pre { "Pre-vote" } else { "Vote" };
                FrameSummary::new(Traffic::Vote, format!("{kind} for {candidate} in term {term}? Its log is {last}"))
            }
            MessageSummary::Voted { granted, term } => {
                FrameSummary::new(Traffic::Vote, format!("{}, term {term}", if granted { "Yes" } else { "No" }))
            }
            MessageSummary::Transfer { to } => {
                FrameSummary::new(Traffic::Vote, format!("Transfer leadership to {}", self.server(to)))
            }
            MessageSummary::Snapshot { up_to } => {
                FrameSummary::new(Traffic::Snapshot, format!("Snapshot up to {}", index(up_to)))
            }
        }
    }

    fn entries(&mut self, entries: &[EntrySummary], sends: &mut Vec<Label>) -> String {
        let mut parts = Vec::new();
        for entry in entries {
            match &entry.content {
                EntryContent::Blank => parts.push("blank".to_owned()),
                EntryContent::Membership { voters, learners } => {
                    for (name, replica_id) in voters.iter().chain(learners) {
                        self.replica_ids.insert(*replica_id, name.clone());
                    }
                    parts.push(describe_membership(voters, learners));
                }
                EntryContent::Batches(bytes) => {
                    let batches = decode_entry(bytes).map(|(_, batches)| batches).unwrap_or_default();
                    parts.extend(batches.iter().flat_map(|batch| self.batch(batch, sends)));
                }
            }
        }
        shortened(&parts)
    }
}

fn describe_membership(voters: &[(String, ReplicaId)], learners: &[(String, ReplicaId)]) -> String {
    let names = |members: &[(String, ReplicaId)]| {
        let mut names: Vec<String> =
            members.iter().map(|(name, replica_id)| format!("{name} ({replica_id})")).collect();
        names.sort();
        names.dedup();
        names.join(" ")
    };
    let learners = if learners.is_empty() { String::new() } else { format!(", learners {}", names(learners)) };
    format!("Members: voters {}{learners}", names(voters))
}

fn index(index: Option<u64>) -> String {
    index.map_or("nothing".to_owned(), |index| index.to_string())
}

fn greeting<T: Debug + serde::de::DeserializeOwned>(frame: &Frame) -> Result<FrameSummary, postcard::Error> {
    Ok(FrameSummary::new(Traffic::Hello, clipped(&frame::take::<T>(&frame.payload)?.0)))
}

/// Describes a value that needs no context, so that a new frame needs no code here.
fn clipped(value: &impl Debug) -> String {
    format!("{:.160}", brief(value))
}

/// Describes what applies to each range of tags.
fn by_tags(ranges: &[(Tags, impl Debug)]) -> String {
    shortened(&ranges.iter().map(|(tags, what)| format!("{}..{} {what:?}", tags.first, tags.last)).collect::<Vec<_>>())
}

/// Joins the first few items and counts the rest.
fn shortened(parts: &[String]) -> String {
    const SHOWN: usize = 4;
    match parts.get(SHOWN..) {
        None | Some([]) => parts.join("; "),
        Some(rest) => format!("{}; and {} more", parts[..SHOWN].join("; "), rest.len()),
    }
}
