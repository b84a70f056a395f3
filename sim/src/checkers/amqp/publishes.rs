//! A publish reaches the log unchanged, once and in its channel's order. Confirms and returns report its outcome.

use std::collections::{BTreeMap, BTreeSet};

use restante_model::needs;
use restante_proto::messaging::sharing::Target;
use restante_proto::request::command::encode_content;
use restante_proto::routing::headers::ROUTING_KEY;
use restante_proto::{SendOutcome, SendRejection};

use super::{Asked, Connection, messages};
use crate::checkers::audit::{Checked, Moment};
use crate::checkers::log::Logged;
use crate::checkers::messages::sends::Sent;
use crate::checkers::security::authorized::is_denied;
use crate::guarantee::Guarantee::{Deduplicated, Durable, Honest, Ordered};
use crate::history::Label;
use crate::history::amqp::{ChannelId, DIRECT_REPLY, Message, Request, Response};

/// What a client must be told about a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disposition {
    Stored,
    Unroutable,
    Nacked,
    /// Its channel is closed with this code.
    Failed(u16),
}

struct Publish<'a> {
    asked: &'a Asked<'a>,
    message: &'a Message,
    is_mandatory: bool,
    /// Its position among the connection's sends in the log, and that send.
    sent: Option<(usize, Sent<'a>)>,
}

impl Publish<'_> {
    /// `None` unless it is committed by then.
    fn disposition(&self, by: Moment) -> Option<Disposition> {
        use SendOutcome::{Reached, Rejected};

        Some(match self.sent.as_ref().filter(|(_, sent)| sent.logged.state <= by.known)?.1.ack.outcome {
            Reached { inboxes: 0, full: 0 } | Rejected(SendRejection::NoSuchQueue) => Disposition::Unroutable,
            Reached { full: 1.., .. } | Rejected(SendRejection::LengthLimit) => Disposition::Nacked,
            Rejected(SendRejection::InternalExchange | SendRejection::PermissionDenied) => Disposition::Failed(403),
            Rejected(SendRejection::NoSuchExchange) => Disposition::Failed(404),
            Rejected(_) => Disposition::Failed(406),
            _ => Disposition::Stored,
        })
    }
}

impl<'a> Connection<'a> {
    fn sends(&self) -> impl Iterator<Item = Sent<'a>> + use<'a> {
        self.socket.commands.iter().flat_map(Sent::all_of).filter(|sent| !sent.is_duplicate)
    }

    fn publishes(&self, channel: ChannelId) -> Vec<Publish<'a>> {
        let mut sends = BTreeMap::from_iter(self.sends().enumerate().map(|it| (Label::of_content(&it.1.content), it)));
        Vec::from_iter(self.socket.sent.iter().filter(|it| it.channel == channel).filter_map(|asked| {
            let Request::Publish { message, mandatory } = asked.request else { return None };
            Some(Publish { asked, message, is_mandatory: *mandatory, sent: sends.remove(&Label::of(&message.body)) })
        }))
    }

    fn has_confirms(&self, channel: ChannelId) -> bool {
        self.socket.sent.iter().any(|it| it.channel == channel && *it.request == Request::SelectConfirms)
    }

    fn may_have_failed(&self, channel: ChannelId, by: &Logged<'_>) -> bool {
        self.socket.failed_at(channel).is_some() || !self.failure_codes(channel, self.audit.moment(by.at)).is_empty()
    }

    /// Whether a channel without confirms may have failed with a publish, so that the settlements of the others give their messages back.
    pub(super) fn may_have_lost_publish(&self, logged: &Logged<'_>) -> bool {
        let earlier = self.socket.sent.iter().filter(|it| it.sent.applied < logged.state);
        let mut publishes = earlier.filter(|it| matches!(it.request, Request::Publish { .. }));
        publishes.any(|it| !self.has_confirms(it.channel) && self.may_have_failed(it.channel, logged))
    }

    /// Checks that the ack `asked`, which `logged` commits, follows the earlier publishes of its channel and of all channels
    /// without confirms. A publish that never reaches the log counts too, unless it is on another channel that has failed.
    pub(super) fn check_ack_order(&self, asked: &Asked<'_>, logged: &Logged<'_>) -> Checked {
        let socket = self.socket;
        let earlier = socket.commands.iter().take_while(|it| !std::ptr::eq(it.step, logged.step));
        let committed =
            BTreeSet::from_iter(earlier.flat_map(Sent::all_of).map(|sent| Label::of_content(&sent.content)));
        socket.sent.iter().take_while(|it| it.sent != asked.sent).try_for_each(|publish| {
            let Request::Publish { message, .. } = publish.request else { return Ok(()) };
            let label = Label::of(&message.body);
            let is_discarded = || {
                self.sends().all(|sent| Label::of_content(&sent.content) != label)
                    && self.may_have_failed(publish.channel, logged)
            };
            let is_in_order = committed.contains(&label)
                || (publish.channel != asked.channel && (self.has_confirms(publish.channel) || is_discarded()));
            socket.require(is_in_order, Ordered, logged.at, "an ack has overtaken an earlier publish", publish.request)
        })
    }

    pub(super) fn check_publishes(&self) -> Checked {
        let socket = self.socket;
        let mut labels = BTreeSet::new();
        for sent in self.sends() {
            let label = Label::of_content(&sent.content);
            let at = sent.logged.at;
            let is_asked = socket.sent.iter().any(|it| {
                matches!(it.request, Request::Publish { message, .. } if Label::of(&message.body) == label && messages::is_sent_as(message, &sent))
                    && it.sent.applied < sent.logged.state
            });
            socket.require_cause(is_asked, sent.logged, "a send in the log is not what an AMQP client published")?;
            socket.require(
                labels.insert(label),
                Deduplicated,
                at,
                "a publish was stored twice",
                self.published[&label],
            )?;
        }
        socket.sent.iter().filter(|it| *it.request == Request::Open).try_for_each(|open| {
            let publishes = self.publishes(open.channel);
            self.check_commits(&publishes).and_then(|()| self.check_confirms(open.channel, &publishes))
        })
    }

    fn is_denied(&self, message: &Message, since: Moment, by: Moment) -> bool {
        let needs = Vec::from_iter(messages::keys(message).into_iter().flat_map(|key| {
            needs::message(&Target::Exchange(&message.exchange), &encode_content(&vec![(ROUTING_KEY.into(), key)], &[]))
        }));
        is_denied(self.audit, self.socket.record.id, &needs, since, by.at)
    }

    fn check_commits(&self, publishes: &[Publish<'_>]) -> Checked {
        let socket = self.socket;
        let mut next = 0;
        for publish @ Publish { asked, message, sent, .. } in publishes {
            match sent {
                Some((position, sent)) => {
                    let rule = "a publish was stored before an earlier one of its channel";
                    socket.require(next <= *position, Ordered, sent.logged.at, rule, message)?;
                    next = *position;
                }
                None if self.is_denied(message, asked.sent, self.audit.end) => {}
                None => next = usize::MAX,
            }
            if let Some(at) = socket.committed_by(asked) {
                let is_done = match publish.disposition(at) {
                    None | Some(Disposition::Failed(_)) => false,
                    Some(disposition) => disposition != Disposition::Nacked || !socket.has_transactions(asked.channel),
                };
                socket.require(is_done, Durable, at.at, "an answer has overtaken an earlier publish", message)?;
            }
            let end = socket.failed_at(asked.channel).unwrap_or(socket.closed).at;
            socket.check_wait(
                asked.sent.at..sent.as_ref().map_or(end, |it| it.1.logged.at.min(end)),
                "a commit",
                message,
            )?;
        }
        Ok(())
    }

    fn check_confirms(&self, channel: ChannelId, publishes: &[Publish<'_>]) -> Checked {
        let socket = self.socket;
        let has_confirms = self.has_confirms(channel);
        let mut unconfirmed = BTreeMap::from_iter((1..).zip(publishes).filter(|_| has_confirms));
        let is_returned =
            |it: &&Publish<'_>| it.is_mandatory && it.disposition(self.audit.end) == Some(Disposition::Unroutable);
        let mut unreturned = publishes.iter().filter(is_returned).peekable();
        for &(at, _, response) in socket.received.iter().filter(|it| it.1 == channel) {
            if let Response::Return(seen) = response {
                let is_due = unreturned
                    .next()
                    .is_some_and(|it| it.disposition(at).is_some() && messages::is_same(it.message, seen));
                socket.require(is_due, Honest, at.at, "a return is not the next unroutable publish", seen)?;
            }
            let &Response::Confirm { tag, multiple, is_nack } = response else { continue };
            socket.require(unconfirmed.contains_key(&tag), Honest, at.at, "a confirm has no publish", response)?;
            for (_, publish) in unconfirmed.extract_if(..=tag, |it, _| multiple || *it == tag) {
                let Publish { asked, message, .. } = publish;
                let is_right = match publish.disposition(at) {
                    None => {
                        return Err(socket.violation(Durable, at.at, "a confirmed publish is not in the log", message));
                    }
                    Some(Disposition::Failed(_)) => false,
                    Some(disposition) => is_nack == (disposition == Disposition::Nacked),
                };
                socket.require(is_right, Honest, at.at, "a confirm is not the model's outcome", message)?;
                let is_in_order = unreturned.peek().is_none_or(|it| it.asked.sent > asked.sent);
                socket.require(is_in_order, Honest, at.at, "a confirm has overtaken a return", message)?;
                socket.check_wait(asked.sent.at..at.at, "a confirm", message)?;
            }
            let is_oldest = unconfirmed.range(..tag).next().is_none();
            socket.require(is_oldest, Ordered, at.at, "a confirm has overtaken an earlier one", response)?;
        }
        let end = socket.failed_at(channel).unwrap_or(socket.closed).at;
        unconfirmed.into_values().chain(unreturned).try_for_each(|Publish { asked, message, .. }| {
            socket.require(
                socket.committed_by(asked).is_none(),
                Honest,
                end,
                "a confirm or a return is missing",
                message,
            )?;
            socket.check_wait(asked.sent.at..end, "a confirm or a return", message)
        })
    }

    /// The codes with which its publishes may have closed a channel by a moment.
    pub(super) fn publish_failures(&self, channel: ChannelId, at: Moment) -> BTreeSet<u16> {
        let mut codes = BTreeSet::new();
        let cancel = Response::Cancelled(DIRECT_REPLY.to_owned());
        let has_lost_replies = self.socket.received.iter().any(|it| (it.1, it.2) == (channel, &cancel));
        let has_transactions = self.socket.has_transactions(channel);
        // A server checks a publish when it arrives, which in a transaction is before the commit.
        let opened = self.socket.sent.iter().find(|it| it.channel == channel).filter(|_| has_transactions);
        let mut publishes = self.publishes(channel);
        publishes.extend(self.socket.uncommitted.iter().filter(|it| it.channel == channel).filter_map(|asked| {
            let Request::Publish { message, mandatory } = asked.request else { return None };
            Some(Publish { asked, message, is_mandatory: *mandatory, sent: None })
        }));
        for publish @ Publish { asked, message, .. } in
            publishes.iter().filter(|it| has_transactions || it.asked.sent.at <= at.at)
        {
            let since = opened.unwrap_or(asked).sent;
            if let Some(Disposition::Failed(code)) = publish.disposition(at) {
                codes.insert(code);
            } else if has_transactions && publish.disposition(at) == Some(Disposition::Nacked) {
                codes.insert(406);
            } else if publish.sent.is_none() {
                let is_too_large = message.body.len() as u64 > self.audit.plan.mix.max_payload;
                codes.extend(self.is_denied(message, since, at).then_some(403));
                codes.extend(self.lacks_exchange(&message.exchange, since, at).then_some(404));
                codes.extend((is_too_large || has_lost_replies).then_some(406));
            }
        }
        codes
    }
}
