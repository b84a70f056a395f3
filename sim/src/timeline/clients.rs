//! Turns the clients' journal into timeline moments.

use super::pipeline::{describe_job, describe_topic};
use super::{Kind, Lane, Moment, find};
use crate::history::{Exchange, Observation, RejectReason, SendKey};
use crate::recording::Recording;
use crate::run::Outcome;

/// Returns one moment per journal entry, with the ordinal of its trace event.
pub(super) fn moments(lanes: &[Lane], outcome: &Outcome, record: &Recording) -> Vec<Moment> {
    let events = (1..).zip(&record.events).filter(|(_, event)| event.kind.starts_with("client."));
    let entries = outcome.history.entries.iter().zip(events);
    let moments = entries.map(|(entry, (ordinal, _))| {
        let (kind, text, send) = describe(&entry.observation);
        Moment { at: entry.at, ordinal, lane: find(lanes, &entry.process.client), kind, text, send: send.cloned() }
    });
    moments.collect()
}

fn describe(what: &Observation) -> (Kind, String, Option<&SendKey>) {
    let without_send = |(kind, text)| (kind, text, None);
    match what {
        Observation::Registering { name, .. } => (Kind::Registered, format!("asks to register {name}"), None),
        Observation::Registered { name, registration, .. } => {
            (Kind::Registered, format!("{name} is registered (registration {registration})"), None)
        }
        Observation::Deregistering { name, .. } => (Kind::Registered, format!("asks to deregister {name}"), None),
        Observation::Deregistered { name, .. } => (Kind::Registered, format!("{name} is deregistered"), None),
        Observation::Invoked { send, to, .. } => (Kind::Sent, format!("sends {send} to {to}"), Some(send)),
        Observation::Resent { send } => (Kind::Sent, format!("sends {send} again"), Some(send)),
        Observation::Accepted { send, offset } => {
            (Kind::PublishAck, format!("gets the publish ack for {send}: offset {offset}"), Some(send))
        }
        Observation::Rejected { send, reason: cause } => {
            (Kind::Rejected, format!("{send} is rejected: {}", describe_rejection(cause)), Some(send))
        }
        Observation::Unknown { send } => (Kind::Rejected, format!("the outcome of {send} is unknown"), Some(send)),
        Observation::Attaching { session, inbox, .. } => {
            (Kind::Attached, format!("asks to attach to {inbox} (session {session})"), None)
        }
        Observation::Attached { session, inbox, .. } => {
            (Kind::Attached, format!("is attached to {inbox} (session {session})"), None)
        }
        Observation::Delivered { session, inbox, offset, redelivered, from, send, .. } => {
            let redelivery = if *redelivered { ", marked as redelivered" } else { "" };
            let what = send.as_ref().map_or_else(|| format!("a message from {from}"), ToString::to_string);
            let text = format!("receives {what} at offset {offset} of {inbox} (session {session}){redelivery}");
            (Kind::Delivered, text, send.as_ref())
        }
        Observation::Updating { change, .. } => (Kind::Client, format!("requests {change:?}"), None),
        Observation::Updated { .. } => (Kind::Client, "its update is applied".to_owned(), None),
        Observation::FanoutInvoked { send, to, .. } => (Kind::Sent, format!("sends {send} to {to:?}"), Some(send)),
        Observation::FanoutAccepted { send, inboxes, full } => {
            let text = format!("gets the publish ack for {send}: stored in {inboxes} inboxes, {full} were full");
            (Kind::PublishAck, text, Some(send))
        }
        Observation::Scheduled { send, due, .. } => (
            Kind::PublishAck,
            format!("gets the publish ack for {send}, due at {}", restante_proto::Timestamp(*due)),
            Some(send),
        ),
        Observation::RetainedListed { inbox, messages, .. } => {
            (Kind::Client, format!("lists {} retained messages of {inbox}", messages.len()), None)
        }
        Observation::FanoutRejected { send, reason: cause } => {
            (Kind::Rejected, format!("{send} is rejected: {cause:?}"), Some(send))
        }
        Observation::FanoutUnknown { send } => {
            (Kind::Rejected, format!("the outcome of {send} is unknown"), Some(send))
        }
        Observation::ReceiptReceived { send, acked, ended } => {
            let text = format!("gets the delivery receipt for {send}: {acked} acked, {ended} dropped");
            (Kind::PublishAck, text, Some(send))
        }
        Observation::Acked { session, inbox, from, to } => {
            let range = if *from <= 1 { format!("up to {to}") } else { format!("{from}..{to}") };
            (Kind::Acked, format!("acks {range} of {inbox} (session {session})"), None)
        }
        Observation::Confirmed { session, inbox, to } => {
            (Kind::Confirmed, format!("acks of {inbox} are confirmed up to {to} (session {session})"), None)
        }
        Observation::Skipped { session, inbox, to } => {
            (Kind::Attached, format!("skips to after offset {to} of {inbox} (session {session})"), None)
        }
        Observation::Detached { session, inbox } => {
            (Kind::Attached, format!("detaches cleanly from {inbox} (session {session})"), None)
        }
        Observation::Ended { session, inbox } => {
            (Kind::Attached, format!("stops consuming {inbox} (session {session})"), None)
        }
        Observation::Exchange(exchange) => describe_exchange(exchange),
        Observation::Job(event) => without_send(describe_job(event)),
        Observation::Topic(event) => without_send(describe_topic(event)),
        Observation::Mqtt(event) => (Kind::Client, format!("{event:?}"), None),
        Observation::Access(event) => (Kind::Client, format!("{event:?}"), None),
        Observation::CallStarted { what, .. } => (Kind::Detail, format!("starts a call: {what}"), None),
        Observation::CallFinished { .. } => (Kind::Detail, "the call returns".to_owned(), None),
        Observation::Listing { .. } => (Kind::Client, "requests the client list".to_owned(), None),
        Observation::ListedOffline { names, .. } => {
            (Kind::Client, format!("gets the client list; offline are: {}", names.join(", ")), None)
        }
        Observation::Streaming { inbox, .. } => (Kind::Client, format!("holds a WebSocket to {inbox}"), None),
        Observation::Presence { name, how, .. } => {
            (Kind::Client, format!("gets a presence event for {name}: {how:?}"), None)
        }
        Observation::Listed { clients, .. } => {
            let names: Vec<&str> = clients.iter().map(|row| row.name.as_str()).collect();
            (Kind::Client, format!("gets the client list: {}", names.join(", ")), None)
        }
        Observation::ServerStatus { server, term, is_leader: leads, applied, .. } => {
            let role = if *leads { "leads" } else { "is not the leader" };
            (Kind::Client, format!("status of {server}: {role} in term {term}, applied {applied}"), None)
        }
        Observation::SavingBackup { .. } => (Kind::Client, "requests a backup".to_owned(), None),
        Observation::SavedBackup { backup, .. } => (Kind::Client, format!("receives {backup:?}"), None),
        Observation::DoneSending { stage } => (Kind::Client, format!("finishes sending for stage {stage:?}"), None),
        Observation::AdminRequested { what } => (Kind::Client, format!("starts the admin task {what}"), None),
        Observation::AdminFinished { what, how } => (Kind::Client, format!("{what}: {how}"), None),
        Observation::Died => (Kind::Down, "dies".to_owned(), None),
    }
}

fn describe_exchange(exchange: &Exchange) -> (Kind, String, Option<&SendKey>) {
    match exchange {
        Exchange::Requested { send, to, .. } => (Kind::Sent, format!("sends request {send} to {to}"), Some(send)),
        Exchange::Replied { send, from, reply, .. } => {
            let reply = reply.as_ref().map_or_else(|| "something".to_owned(), ToString::to_string);
            (Kind::Delivered, format!("receives the reply to {send}: {reply} from {from}"), Some(send))
        }
        Exchange::TimedOut { send } => (Kind::Rejected, format!("request {send} times out"), Some(send)),
        Exchange::Replying { send, reply, .. } => (Kind::Sent, format!("replies to {send} with {reply}"), Some(reply)),
        Exchange::ReplyAccepted { reply } => {
            (Kind::PublishAck, format!("gets the publish ack for {reply}"), Some(reply))
        }
        Exchange::ReplyRejected { reply, reason: cause } => {
            (Kind::Rejected, format!("{reply} is rejected: {}", describe_rejection(cause)), Some(reply))
        }
        Exchange::ReplyUnknown { reply } => (Kind::Rejected, format!("the outcome of {reply} is unknown"), Some(reply)),
    }
}

fn describe_rejection(cause: &RejectReason) -> String {
    match cause {
        RejectReason::NoSuchClient => "no such client".to_owned(),
        RejectReason::InboxFull => "the inbox is full".to_owned(),
        RejectReason::ProducerClosed => "the producer is closed".to_owned(),
        RejectReason::KeyUnusable => "the idempotency key cannot be used".to_owned(),
        RejectReason::NotSent => "it was never sent".to_owned(),
        RejectReason::Other(text) => text.clone(),
    }
}
