//! Events in plain English, for explanations of failures.

use std::fmt;

use restante_proto::messaging::consumer::ConsumerLink;
use restante_proto::wire::client::{ClientInfo, PresenceChange, PresenceEvent, SendFailure};
use restante_proto::{NamespaceId, SendOutcome, Sequence};

use crate::{Cause, Deadline, Delayed, Event, Message, Occurrence, Place, Stored};

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace {
            NamespaceId::DEFAULT => write!(f, "{}", self.address),
            NamespaceId(id) => write!(f, "{} (namespace {id})", self.address),
        }
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self {
            Self { receipt: Some(_), .. } => "receipt",
            Self { sequence: Sequence(0), .. } => "will",
            _ => "message",
        };
        write!(f, "{kind} {} from {}", self.id, self.from)
    }
}

impl fmt::Display for Deadline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Elapsed(time) => write!(f, "{time} ms"),
            Self::Utc(instant) => write!(f, "{instant}"),
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Timers => f.write_str("timers"),
            Self::EndOfEntry => f.write_str("the end of the entry"),
            Self::Batch(header, _) => write!(f, "batch {} of replica {}", header.sequence, header.origin.replica_id),
            Self::Malformed(origin) => write!(f, "a malformed command of replica {}", origin.replica_id),
            Self::Command(call) => {
                write!(f, "{:?} in namespace {}", call.command().0, call.namespace().0)?;
                call.actor.subject.iter().try_for_each(|subject| write!(f, " by user {}", subject.name))
            }
        }
    }
}

fn describe_send(result: &Result<SendOutcome, SendFailure>) -> String {
    match result {
        Ok(SendOutcome::Accepted(offset)) => format!("was accepted at offset {offset}"),
        Ok(SendOutcome::Reached { inboxes, full }) => format!("reached {inboxes} recipients and skipped {full}"),
        Ok(SendOutcome::Retained { offset, inboxes, full }) => {
            format!("was retained at offset {offset}, reached {inboxes} recipients and skipped {full}")
        }
        Ok(SendOutcome::Scheduled(at)) => format!("was scheduled for {at}"),
        Ok(SendOutcome::Merged(job)) => format!("was merged into job {job}"),
        Ok(SendOutcome::Replaced(job)) => format!("replaced job {job}"),
        Ok(SendOutcome::Waiting) => "was accepted to wait for other jobs".to_owned(),
        Ok(SendOutcome::Rejected(rejection)) => format!("was rejected: {rejection}"),
        Err(failure) => format!("failed: {failure}"),
    }
}

fn describe_link(place: &Place, link: &ConsumerLink) -> String {
    if link.is_queue() {
        format!("consumer {} of {place}", link.consumer)
    } else {
        format!("the consumer of {place} at epoch {}", link.epoch)
    }
}

fn describe_presence(PresenceEvent { change, client: ClientInfo { name, server, .. }, .. }: &PresenceEvent) -> String {
    match change {
        PresenceChange::Registered => format!("client {name} registered on {server}"),
        PresenceChange::Online => format!("client {name} came online on {server}"),
        PresenceChange::Offline => format!("client {name} went offline"),
        PresenceChange::Moved { from } => format!("client {name} moved from {from} to {server}"),
        PresenceChange::Deregistered => format!("client {name} deregistered"),
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent { producer, sequence, result, duplicate, .. } => {
                let repeats = if *duplicate { " repeats one that" } else { "" };
                write!(f, "send {sequence} of producer {producer}{repeats} {}", describe_send(result))
            }
            Self::Occurred { name, at, outcome, .. } => match outcome {
                Occurrence::Sent(id) => write!(f, "schedule {name} sent message {id} for {at}"),
                Occurrence::Overlapped => write!(f, "schedule {name} left out {at}: its previous job has not ended"),
                Occurrence::Blocked(rejection) => write!(f, "schedule {name} is blocked at {at}: {rejection}"),
            },
            Self::Suspected { place, stored, .. } => write!(f, "{} in {place} is a suspect", stored.message),
            Self::Responded { result: Ok(response), .. } => write!(f, "the request succeeded: {response:?}"),
            Self::Responded { result: Err(code), .. } => write!(f, "the request was rejected: {code}"),
            Self::Repeated => f.write_str("the request is a retry, and gets its first result"),
            Self::Created { place } => write!(f, "{place} was created with id {}", place.id),
            Self::Deleted { place } => write!(f, "{place} was deleted"),
            Self::Stored { place, offset, stored, cause } => {
                write!(f, "{} entered {place} at offset {offset}: {cause}", stored.message)
            }
            Self::Skipped { place, message } => write!(f, "{message} skipped {place}, which is full or suspended"),
            Self::Held { place, message } => write!(f, "{message} is held for {place}, whose route is suspended"),
            Self::Removed { place, offset, stored, cause } => {
                write!(f, "{} left offset {offset} of {place}: {cause}", stored.message)
            }
            Self::Withdrawn { place, offset, cause } => write!(f, "offset {offset} of {place} was withdrawn: {cause}"),
            Self::Scheduled { delayed: Delayed { stored, to, is_waiting: true, .. } } => {
                write!(f, "{} for {to} waits for other jobs", stored.message)
            }
            Self::Continued { place, message, by } => {
                write!(f, "{message} in {place} continues as job {} of {}", by.id, by.queue)
            }
            Self::PriorityRaised { place, stored, .. } => {
                write!(f, "a merge raised the priority of {} in {place} to {}", stored.message, stored.message.priority)
            }
            Self::WaitEnded { place, message, cause } => write!(f, "the wait of {message} for {place} ended: {cause}"),
            Self::Scheduled { delayed: Delayed { stored, to, due, .. } } => {
                write!(f, "{} was scheduled for {to} at {due}", stored.message)
            }
            Self::Unscheduled { delayed, cause } => {
                write!(f, "{} will not reach {}: {cause}", delayed.stored.message, delayed.to)
            }
            Self::WillPublished { message, .. } => write!(f, "{message} was published"),
            Self::LastValue { topic, message: Some(message), .. } => {
                write!(f, "{message} is the last value of {topic}")
            }
            Self::LastValue { topic, message: None, .. } => write!(f, "topic {topic} has no last value from now on"),
            Self::AttemptFailed { place, stored: Stored { message, history, .. }, .. } => {
                let error = history.last_error.as_deref().unwrap_or("no error was given");
                write!(f, "attempt {} at {message} in {place} failed: {error}", history.attempts)
            }
            Self::BackoffEnded { place, message, .. } => write!(f, "the backoff of {message} in {place} ended"),
            Self::Leased { place, consumer, tag, lease, stored: Stored { message, history, .. } } => {
                write!(f, "{message} in {place} was leased to consumer {consumer} until {} ms", lease.deadline)?;
                write!(f, " (tag {tag}, delivery {}, attempt {})", history.deliveries + 1, history.attempts + 1)
            }
            Self::LeaseCancelled { consumer, tag, message, .. } => {
                write!(f, "{message} was cancelled, and consumer {consumer} must stop it and settle lease {tag}")
            }
            Self::LeaseStopped { consumer, tag, message, stop, .. } => {
                write!(f, "consumer {consumer} must stop {message} and settle lease {tag} ({stop:?})")
            }
            Self::CancelledKept { place, message } => write!(f, "{place} keeps {message} for a retry"),
            Self::CancelledLeft { message, retried: true } => write!(f, "the cancelled {message} was retried"),
            Self::CancelledLeft { message, retried: false } => write!(f, "the cancelled {message} was discarded"),
            Self::LeaseExtended { consumer, tag, lease, message, .. } => {
                write!(f, "lease {tag} of consumer {consumer} on {message} now ends at {} ms", lease.deadline)
            }
            Self::LeaseEnded { place, consumer, tag, message, cause, .. } => {
                write!(f, "lease {tag} of consumer {consumer} on {message} in {place} ended: {cause}")
            }
            Self::Attached { place, link, server, resumed } => {
                write!(f, "{} {}", describe_link(place, link), if *resumed { "resumed" } else { "attached" })?;
                server.iter().try_for_each(|server| write!(f, " on {server}"))
            }
            Self::Disconnected { place, link, server } => {
                write!(f, "{} left connection {} to {server}", describe_link(place, link), link.connection)
            }
            Self::Detached { place, epoch } => write!(f, "the consumer of {place} at epoch {epoch} detached"),
            Self::Fenced { place, epoch, by: Some(by) } => write!(f, "epoch {by} of {place} fenced epoch {epoch}"),
            Self::Fenced { place, epoch, by: None } => write!(f, "epoch {epoch} of {place} ended with the inbox"),
            Self::Acked { place, floor, .. } => write!(f, "the ack floor of {place} is {floor}"),
            Self::ConsumerEnded { place, consumer, cause } => {
                write!(f, "consumer {consumer} of {place} ended: {cause}")
            }
            Self::Cursor { place, name, cursor: Some(cursor) } => {
                write!(f, "cursor {name} of {place} is at offset {} under epoch {}", cursor.position, cursor.epoch)
            }
            Self::Cursor { place, name, cursor: None } => write!(f, "cursor {name} of {place} was deleted"),
            Self::Woken { place } => write!(f, "long polls on {place} were woken"),
            Self::ConnectionEnded { connection, server } => write!(f, "connection {connection} on {server} has ended"),
            Self::ProducerClosed { producer, sender, .. } => write!(f, "producer {producer} of {sender} was closed"),
            Self::Receipt { index, tracked, .. } => {
                write!(f, "receipt {index} reports on {}: {:?}", tracked.message, tracked.outcome)
            }
            Self::Session { place, change } => write!(f, "the session of {place} {change}"),
            Self::Presence { event, .. } => f.write_str(&describe_presence(event)),
            Self::Stopped { work } => write!(f, "work is left for later: {work:?}"),
            Self::AccessChanged => f.write_str("logins, permissions or quotas changed"),
        }
    }
}
