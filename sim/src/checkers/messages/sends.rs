//! P1 to P3 and P5 for sends: each reaches the log unchanged, once and in order, and its outcome is the model's.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use restante_model::{Event, Need};
use restante_proto::messaging::sharing::{Recipients, SendOptions, Target};
use restante_proto::request::command::{CORRELATION_ID, DEADLINE_MS, Headers, REPLY_TO, decode_content};
use restante_proto::{Name, ProducerId, SendAck, SendOutcome, SendRejection};

use super::deliveries::shows;
use crate::checkers::audit::{Audit, Checked, Record, ensure};
use crate::checkers::calls::failures::{self, may_be_interrupted};
use crate::checkers::calls::links::settles;
use crate::checkers::log::Logged;
use crate::checkers::security::authorized::{check_admitted, is_denied, needs_of, needs_of_message};
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Action, CallId, Delivery, Failure, Known, Label, Message, Reply, Sender, Settle, brief};

/// A message of a call, with its recipients.
pub(in crate::checkers) type Outgoing<'a> = (Recipients, &'a Message);

pub(in crate::checkers) fn outgoing<'a>(record: &Record<'a>) -> Vec<Outgoing<'a>> {
    match record.action {
        Action::Send { to, messages, .. } => messages.iter().map(|message| (to.clone(), message)).collect(),
        Action::Request { to, message, .. } => vec![(to.clone().into(), message)],
        Action::Settle { settle: Settle::AckAndSend { results, .. }, .. } => {
            results.iter().map(|(to, message)| (to.clone().into(), message)).collect()
        }
        _ => Vec::new(),
    }
}

/// The name under which a call sends.
pub(in crate::checkers) fn sender_of<'a>(audit: &Audit<'a>, record: &Record<'a>) -> Option<&'a Name> {
    match record.action {
        Action::Send { from: Sender::Producer(id), .. } => sender_of(audit, audit.call(*id)),
        Action::Send { from: Sender::Name(from), .. }
        | Action::OpenProducer(from)
        | Action::Request { from, .. }
        | Action::Settle { settle: Settle::AckAndSend { from, .. }, .. } => Some(from),
        _ => None,
    }
}

/// One send in the log that has an outcome: a message, or an ack-and-send.
pub(in crate::checkers) struct Sent<'a> {
    pub logged: &'a Logged<'a>,
    pub producer: ProducerId,
    pub to: Target<'a>,
    pub options: SendOptions,
    pub content: Bytes,
    pub ack: SendAck,
    pub is_duplicate: bool,
}

impl<'a> Sent<'a> {
    pub fn all_of(logged: &'a Logged<'a>) -> Vec<Self> {
        let results = logged.step.events.iter().filter(|event| matches!(event, Event::Sent { .. }));
        let sends = results.zip(logged.command.single_sends(&logged.content)).filter_map(|(event, send)| {
            let to = send.to;
            let options = send.options;
            let content = logged.content.slice_ref(send.content);
            let &Event::Sent { producer, result: Ok(outcome), duplicate: is_duplicate, message, repeats_key, .. } =
                event
            else {
                return None;
            };
            let ack = SendAck { outcome, message, duplicate: repeats_key };
            Some(Self { logged, producer, to, options, content, ack, is_duplicate })
        });
        sends.collect()
    }

    pub fn is_stored(&self) -> bool {
        !self.is_duplicate && !matches!(self.ack.outcome, SendOutcome::Rejected(_))
    }

    pub fn violation(&self, guarantee: Guarantee, rule: &str) -> Violation {
        let mut violation = self.logged.violation(guarantee, rule);
        violation.subjects.splice(0..0, Label::of_content(&self.content).map(|label| Subject::Message(label.0)));
        violation
    }
}

/// One send of a call: a message, or an ack-and-send with all of its results.
struct Asked<'b, 'a> {
    record: &'b Record<'a>,
    /// Its position in the call.
    index: usize,
    messages: Vec<Outgoing<'a>>,
}

impl<'b, 'a> Asked<'b, 'a> {
    fn all_of(record: &'b Record<'a>) -> Vec<Self> {
        if let Action::Settle { settle: Settle::AckAndSend { .. }, .. } = record.action {
            return vec![Self { record, index: 0, messages: outgoing(record) }];
        }
        outgoing(record).into_iter().enumerate().map(|(index, it)| Self { record, index, messages: vec![it] }).collect()
    }

    fn label(&self) -> Option<Label> {
        Label::of(&self.messages.first()?.1.payload)
    }

    fn outcome(&self) -> Option<&'a Result<Known<SendAck>, Failure>> {
        if let Ok(Reply::Sent(outcomes)) = self.record.outcome? { outcomes.get(self.index) } else { None }
    }

    /// Whether the client was told that nothing was stored.
    fn has_failed(&self) -> bool {
        match self.outcome() {
            Some(Ok(outcome)) => outcome.is_rejection(),
            Some(Err(failure)) => !matches!(failure, Failure::Unknown(_) | Failure::Malformed(_)),
            // An ack-and-send that is repeated through another producer finds its own ack.
            None => {
                self.record.has_failed()
                    || matches!(self.record.outcome, Some(Ok(Reply::DeliveryEnded(status))) if !(self.record.is_http() && status.may_be("acked")))
            }
        }
    }

    fn needs(&self, audit: &Audit<'_>) -> Vec<Need> {
        let Action::Send { .. } = self.record.action else { return needs_of(audit, self.record) };
        let sender = sender_of(audit, self.record).map(|name| Need::Sender(name.to_string()));
        self.messages.iter().flat_map(needs_of_message).chain(sender).collect()
    }

    /// Whether `sent` is this send, with its user, sender, recipients, content and options.
    fn is(&self, audit: &Audit<'_>, sent: &Sent<'_>) -> bool {
        let is_same = || match (&sent.to, self.record.action) {
            (Target::AckAndSend(request), _) => {
                let mut contents = sent.content.clone();
                settles(audit, self.record, &request.ack)
                    && request.results.len() == self.messages.len()
                    && request.results.iter().zip(&self.messages).all(|(result, asked)| {
                        self.has(
                            asked,
                            &result.to.target(),
                            result.options,
                            &contents.split_to(result.content_bytes as usize),
                        )
                    })
            }
            (_, Action::Settle { .. }) => false,
            (to, _) => self.has(&self.messages[0], to, sent.options, &sent.content),
        };
        self.record.may_cause(sent.logged)
            && audit.log.senders.get(&sent.producer) == sender_of(audit, self.record)
            && is_same()
    }

    fn has(
        &self,
        (asked_to, message): &Outgoing<'_>,
        to: &Target<'_>,
        mut options: SendOptions,
        content: &Bytes,
    ) -> bool {
        let Ok((mut headers, payload)) = decode_content(content) else { return false };
        let mut asked = message.headers.clone();
        for headers in [&mut headers, &mut asked] {
            if let Action::Request { .. } = self.record.action {
                headers.retain(|(name, _)| ![REPLY_TO, CORRELATION_ID, DEADLINE_MS].contains(&name.as_str()));
                options.deadline = message.options.deadline;
            }
            // HTTP keeps only the order of headers with the same name.
            if self.record.is_http() {
                headers.sort_by(|one, other| one.0.cmp(&other.0));
            }
        }
        asked_to.target() == *to && (asked, message.options, &message.payload) == (headers, options, &payload)
    }

    fn violation(&self, guarantee: Guarantee, rule: &str) -> Violation {
        let mut violation = self.record.violation(guarantee, rule);
        violation.subjects.splice(0..0, self.label().map(|label| Subject::Message(label.0)));
        violation
    }
}

/// Checks all sends in both directions.
pub(in crate::checkers) fn check(audit: &Audit<'_>) -> Vec<Violation> {
    let mut by_label = BTreeMap::<_, (Vec<Asked<'_, '_>>, Vec<Sent<'_>>)>::new();
    for asked in audit.judged().flat_map(Asked::all_of) {
        by_label.entry(asked.label()).or_default().0.push(asked);
    }
    let mut results = Vec::new();
    let mut latest = BTreeMap::new();
    for sent in audit.log.commands.iter().filter(|logged| !logged.is_forged).flat_map(Sent::all_of) {
        let (calls, earlier) = by_label.entry(Label::of_content(&sent.content)).or_default();
        results.push(check_cause(audit, &sent, calls, earlier).and_then(|()| check_order(&sent, calls, &mut latest)));
        earlier.push(sent);
    }
    for (calls, sends) in by_label.values() {
        results.extend(calls.iter().map(|asked| check_outcome(audit, asked, sends)));
    }
    results.into_iter().filter_map(Result::err).collect()
}

fn check_cause(audit: &Audit<'_>, sent: &Sent<'_>, calls: &[Asked<'_, '_>], earlier: &[Sent<'_>]) -> Checked {
    let is_labelled = Label::of_content(&sent.content).is_some();
    if !is_labelled && !sent.is_stored() {
        return Ok(());
    }
    let mut causes = Vec::from_iter(calls.iter().filter(|asked| asked.is(audit, sent)));
    ensure(!causes.is_empty(), || {
        let headers = decode_content(&sent.content).unwrap_or_default().0;
        let sender = audit.log.senders.get(&sent.producer);
        let asked = calls
            .first()
            .map_or("no send".to_owned(), |asked| format!("{:?}: {}", asked.record.protocol(), asked.record.action));
        let violation = sent.violation(Guarantee::Honest, "a send in the log is not what a client asked for");
        violation.answers(asked, brief(&(sender, &sent.to, headers, sent.options)))
    })?;
    if sent.is_stored() {
        let first = causes[0];
        causes.retain(|asked| !asked.has_failed());
        ensure(!causes.is_empty(), || first.violation(Guarantee::Honest, "a send was stored although it failed"))?;
        // The model decides whether an idempotency key still deduplicates.
        let may_repeat = !is_labelled || sent.options.idempotency_key.is_some();
        ensure(may_repeat || earlier.iter().filter(|it| it.is_stored()).count() < calls.len(), || {
            sent.violation(Guarantee::Deduplicated, "a send was stored twice")
        })?;
    }
    let needs = causes[0].needs(audit);
    let permitted = causes.iter().map(|asked| check_admitted(audit, asked.record, &needs, sent.logged.at));
    permitted.reduce(Result::or).unwrap_or(Ok(()))?;
    check_deadline(audit, causes[0], sent)
}

/// `latest` has the last stored send of each producer, and of each call without one.
fn check_order(sent: &Sent<'_>, calls: &[Asked<'_, '_>], latest: &mut BTreeMap<CallId, (CallId, usize)>) -> Checked {
    let ([asked], true) = (calls, sent.is_stored()) else { return Ok(()) };
    let series = match asked.record.action {
        Action::Send { from: Sender::Producer(producer), .. } => *producer,
        // The retry of a batch may store a message that was rejected the first time.
        _ if sent.options.idempotency_key.is_some() => return Ok(()),
        _ => asked.record.id,
    };
    let place = (asked.record.id, asked.index);
    ensure(latest.insert(series, place) <= Some(place), || {
        asked.violation(Guarantee::Ordered, "a send was stored after a later one of its producer").at(sent.logged.at)
    })
}

/// A request expires when its requester stops waiting.
fn check_deadline(audit: &Audit<'_>, asked: &Asked<'_, '_>, sent: &Sent<'_>) -> Checked {
    let record = asked.record;
    let now = audit.state(sent.logged.state).now.elapsed.0;
    let Action::Request { timeout_ms, .. } = *record.action else { return Ok(()) };
    let slack = audit.clock_error_ms.saturating_add(audit.round_trip.as_millis() as u64);
    let since_call = sent.logged.at.saturating_sub(record.start.at).as_millis() as u64;
    let expected =
        (now + timeout_ms).saturating_sub(since_call.saturating_add(slack))..=(now + timeout_ms).saturating_add(slack);
    // The client library reads the cluster's clock when it opens a requester, which a fault can delay.
    let is_uncertain = || may_be_interrupted(audit, record, audit.call(record.connection).start, record.end);
    ensure(sent.options.deadline.is_some_and(|deadline| expected.contains(&deadline.0) || is_uncertain()), || {
        let violation = asked.violation(Guarantee::OnTime, "a request does not expire with its timeout");
        violation.answers(format!("{expected:?}"), format!("{:?}", sent.options.deadline))
    })
}

fn check_outcome(audit: &Audit<'_>, asked: &Asked<'_, '_>, sends: &[Sent<'_>]) -> Checked {
    let record = asked.record;
    let Some(Ok(reply)) = record.outcome else { return Ok(()) };
    let own = Vec::from_iter(sends.iter().filter(|sent| record.spans(sent.logged) && asked.is(audit, sent)));
    let accepted = own.iter().find(|sent| !matches!(sent.ack.outcome, SendOutcome::Rejected(_)));
    let too_large = restante_proto::PayloadTooLarge { limit: audit.plan.mix.max_payload as u32 };
    let is_right = match (reply, asked.outcome()) {
        (_, Some(Err(failure))) => return failures::check(audit, record, failure, record.end),
        (_, Some(Ok(outcome))) if own.iter().any(|sent| outcome.matches(&sent.ack) && !is_denial(sent.ack.outcome)) => {
            true
        }
        (_, Some(Ok(outcome)))
            if outcome.outcome().matches(&SendOutcome::Rejected(SendRejection::PermissionDenied)) =>
        {
            // Over HTTP, one denied message rejects its whole batch.
            let needs = if record.is_http() { needs_of(audit, record) } else { asked.needs(audit) };
            return ensure(is_denied(audit, record.connection, &needs, record.start, record.end.at), || {
                asked.violation(Guarantee::Authorized, "a send was denied to a user with every permission")
            });
        }
        (_, Some(Ok(outcome)))
            if outcome.outcome().matches(&SendOutcome::Rejected(SendRejection::PayloadTooLarge(too_large))) =>
        {
            crate::checkers::calls::failures::is_too_large(audit, record)
        }
        (Reply::Replied(reply), _) if let Some(sent) = accepted => {
            return check_reply(audit, asked, sent, reply.as_ref());
        }
        // The client library turns a reply to a requester that is gone into a plain ack.
        (Reply::Done | Reply::DeliveryEnded(_), _)
            if crate::checkers::calls::links::commands_of(audit, record).next().is_some()
                && own.iter().any(|sent| sent.ack.outcome == SendOutcome::Rejected(SendRejection::NoSuchClient)) =>
        {
            true
        }
        (Reply::DeliveryEnded(_), _) if own.is_empty() => {
            crate::checkers::calls::links::is_refused_by_worker(audit, record)
        }
        (Reply::DeliveryEnded(status), _) => own.iter().any(|sent| match sent.ack.outcome {
            SendOutcome::Rejected(SendRejection::DeliveryEnded(ended)) => status.matches(&ended),
            // Over HTTP, an idempotency key recognizes the second ack-and-send of an inbox's message.
            outcome if sent.is_duplicate || outcome == SendOutcome::Rejected(SendRejection::KeyReused) => {
                record.is_http() && status.may_be("acked")
            }
            _ => false,
        }),
        (Reply::Done, _) => accepted.is_some(),
        _ => *reply == Reply::Unconfirmed,
    };
    ensure(is_right, || match own.last() {
        Some(sent) => asked
            .violation(Guarantee::Honest, "the outcome of a send is not the model's")
            .answers(brief(&sent.ack), reply.to_string()),
        None => asked
            .violation(Guarantee::Durable, "a send has an outcome but is not in the log")
            .answers("no outcome", reply.to_string()),
    })
}

/// Whether a server has rejected a send before the log.
fn is_denial(outcome: SendOutcome) -> bool {
    matches!(outcome, SendOutcome::Rejected(SendRejection::PermissionDenied | SendRejection::PayloadTooLarge(_)))
}

fn header(content: &Bytes, name: &str) -> Option<String> {
    let (headers, _): (Headers, _) = decode_content(content).ok()?;
    headers.into_iter().find(|(known, _)| known == name).map(|(_, value)| value)
}

/// A requester gets a reply to its own request, and gives up only after its timeout and if there is none.
fn check_reply(audit: &Audit<'_>, asked: &Asked<'_, '_>, request: &Sent<'_>, reply: Option<&Delivery>) -> Checked {
    let record = asked.record;
    let inbox = header(&request.content, REPLY_TO);
    let Action::Request { timeout_ms, .. } = *record.action else { return Ok(()) };
    let mut replies =
        audit.log.events_between(record.start.applied, record.end.known).iter().filter_map(|(state, event)| {
            let Event::Stored { place, offset, stored, .. } = event else { return None };
            let is_reply = place.address.name().map(Name::as_str) == inbox.as_deref()
                && header(&stored.message.content, CORRELATION_ID) == header(&request.content, CORRELATION_ID);
            is_reply.then_some((audit.time_of(*state), *offset, stored))
        });
    if let Some(reply) = reply {
        return ensure(
            replies.any(|(_, offset, it)| shows(record, reply, it.delivery(offset), &it.message.content)),
            || asked.violation(Guarantee::Honest, "a requester got something else than a reply to its request"),
        );
    }
    // No reply can arrive once an administrator has deleted the reply inbox.
    let is_deleted = audit.log.deletions_between(record.start.applied, record.end.known).any(
        |event| matches!(event, Event::Deleted { place } if place.address.name().map(Name::as_str) == inbox.as_deref()),
    );
    let timeout = Duration::from_millis(timeout_ms.saturating_sub(audit.clock_error_ms));
    let is_early = record.end.at - record.start.at < timeout && !is_deleted;
    let has_missed = replies.any(|(at, _, stored)| at + audit.round_trip < record.end.at && stored.expires().is_none());
    ensure(!(is_early || has_missed) || may_be_interrupted(audit, record, record.start, record.end), || {
        asked.violation(Guarantee::Available, "a requester gave up early or missed its reply")
    })
}
