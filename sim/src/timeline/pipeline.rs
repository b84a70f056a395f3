//! Describes the journal entries of the job pipeline and the retained topic.

use super::Kind;
use crate::history::{CallOutcome, JobDelivery, JobEvent, JobMessage, TopicEvent};

pub(super) fn describe_job(event: &JobEvent) -> (Kind, String) {
    match event {
        JobEvent::Sending(JobMessage { id, to, .. }) => (Kind::Sent, format!("sends message {id} to {to}")),
        JobEvent::Consuming { consumer, .. } => (Kind::Attached, format!("opens consumer {consumer}")),
        JobEvent::Closing { consumer } => (Kind::Attached, format!("closes consumer {consumer}")),
        JobEvent::Delivered(JobDelivery { lease, message, place, offset, attempt, .. }) => {
            let text =
                format!("receives message {message} at offset {offset} of {place}: attempt {attempt}, lease {lease}");
            (Kind::Delivered, text)
        }
        JobEvent::Settling { call, lease, action } => {
            (Kind::Acked, format!("call {call}: {action:?} of lease {lease}"))
        }
        JobEvent::Operating { call, operation } => (Kind::Detail, format!("call {call}: {operation:?}")),
        JobEvent::Returned { call, outcome } => describe_outcome(*call, outcome),
        JobEvent::Replied { request, reply } => {
            (Kind::Delivered, format!("receives {reply} as the reply to {request}"))
        }
        JobEvent::Counted { queues, .. } => {
            let held: u64 = queues.iter().map(|(_, _, held)| held).sum();
            (Kind::Detail, format!("sees that the queues hold {held} messages"))
        }
        JobEvent::Listed { messages, .. } => (Kind::Detail, format!("lists the scheduled messages {messages:?}")),
        JobEvent::DoneSending(stage) => (Kind::Client, format!("finishes sending jobs for stage {stage:?}")),
    }
}

pub(super) fn describe_topic(event: &TopicEvent) -> (Kind, String) {
    match event {
        TopicEvent::Calling { call, request } => (Kind::Client, format!("call {call}: {request:?}")),
        TopicEvent::Returned { call, value: Some(value), .. } => (Kind::Client, format!("call {call} returns {value}")),
        TopicEvent::Returned { call, outcome, .. } => describe_outcome(*call, outcome),
        TopicEvent::Read { reader, offset, message } => {
            (Kind::Delivered, format!("reader {reader} receives message {message} at offset {offset}"))
        }
        TopicEvent::Reopened { previous, reader, after } => (
            Kind::Attached,
            format!("the cursor of reader {previous} was moved; reader {reader} continues after {after}"),
        ),
        TopicEvent::Missed { reader, count } => (Kind::Client, format!("reader {reader} has missed {count} offsets")),
    }
}

fn describe_outcome(call: u64, outcome: &CallOutcome) -> (Kind, String) {
    match outcome {
        CallOutcome::Done => (Kind::Detail, format!("call {call} succeeds")),
        CallOutcome::Rejected(reason) => (Kind::Rejected, format!("call {call} is rejected: {reason}")),
        CallOutcome::Unknown => (Kind::Rejected, format!("the outcome of call {call} is unknown")),
    }
}
