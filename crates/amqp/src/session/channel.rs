//! The order of a channel's methods, and how it closes.
//!
//! A channel executes its methods one after the other. Publishes and acks do not wait for their results. Any other method
//! starts once those before it are committed, and holds back the channel until it has its answer. Other channels go on.
//! Only a `basic.get` starts while acks are not committed yet, so that they share its log entry. Its answer waits for them.

use super::transactions::Transaction;
use std::collections::VecDeque;

use amq_protocol::protocol::{AMQPClass, access, basic, channel, confirm};
use restante_proto::{ErrorCode, Name};

use super::consuming::Subscription;
use super::deliveries::Deliveries;
use super::errors::Subject;
use super::publishing::{Assembly, Confirms, Message};
use super::topology::Success;
use super::{Answer, Call, Ending, Shared};
use crate::codec::{self, Frame};
use crate::failure::{Code, Failure};

/// Memory that a waiting step takes besides its frames, in bytes.
const STEP_OVERHEAD_BYTES: usize = 256;
/// About how many times larger a decoded field table is than its encoding.
const DECODING_FACTOR: usize = 8;
/// The class and method ids of `channel.close`.
const CLOSE: (u16, u16) = (20, 40);

/// Something that the client has sent on a channel.
#[derive(Debug)]
pub(super) enum Step {
    Method(AMQPClass),
    /// A complete message, or why it is invalid.
    Publish(Result<Message, Failure>),
}

impl Step {
    fn is_settlement(&self) -> bool {
        use basic::AMQPMethod::{Ack, Nack, Reject};
        matches!(self, Self::Method(AMQPClass::Basic(Ack(_) | Nack(_) | Reject(_))))
    }
}

/// What a channel waits for before it takes its next step.
#[derive(Debug)]
pub(super) enum Wait {
    /// The answer to a call, or the attachment of a consumer.
    Broker(Subject, Then),
    /// The commit of its settlements, after which it sends this reply.
    Commit(Option<AMQPClass>),
    /// The commit of the acks before a `basic.get`, after which it sends this answer.
    Fetched(Get, Answer),
}

/// What a channel does once the broker has answered.
#[derive(Debug)]
pub(super) enum Then {
    Reply(Option<Success>),
    Publish(Message),
    Consume(Subscription),
    Get(Get),
}

/// A `basic.get`.
#[derive(Debug)]
pub(super) struct Get {
    pub queue: Name,
    pub no_ack: bool,
    /// Whether it has started before the earlier acks were committed. Those may free a message, so an empty answer does not count.
    pub is_early: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Unopened,
    Open,
    /// It waits until its publishes are committed and its messages are given back. It then tells the client.
    Closing(Option<Failure>),
    /// The server has sent `channel.close`, and ignores everything until the client confirms that.
    Failed,
    /// The channel ends with its connection. It answers nothing, because an answer would tell the client that its earlier
    /// publishes succeeded and that its consumers have ended.
    Ended,
}

/// One channel. It exists only on this server.
#[derive(Debug)]
pub(super) struct Channel {
    pub number: u16,
    phase: Phase,
    /// The steps that wait for their turn, each with its memory in bytes.
    backlog: VecDeque<(Step, usize)>,
    pub wait: Option<Box<Wait>>,
    /// The class and method ids of the step that was started last.
    pub method: (u16, u16),
    pub assembly: Assembly,
    /// Number of publishes without an outcome.
    pub unanswered: usize,
    /// Set in confirm mode.
    pub confirms: Option<Confirms>,
    /// Whether the client has asked for confirms. Unlike [`Self::confirms`], it stays set after a rejected publish.
    has_selected_confirms: bool,
    /// Set in transaction mode.
    pub transaction: Option<Box<Transaction>>,
    pub deliveries: Deliveries,
    /// The queue that an empty name stands for.
    pub last_queue: Option<Name>,
    /// The channel's address for direct reply-to, once that was needed.
    pub reply_queue: Option<Name>,
    is_busy: bool,
}

impl Channel {
    pub fn new(number: u16) -> Self {
        Self {
            number,
            phase: Phase::Unopened,
            backlog: VecDeque::new(),
            wait: None,
            method: (0, 0),
            assembly: Assembly::default(),
            unanswered: 0,
            confirms: None,
            has_selected_confirms: false,
            transaction: None,
            deliveries: Deliveries::new(number),
            last_queue: None,
            reply_queue: None,
            is_busy: false,
        }
    }

    /// Adds the channel to the list of those that need [`Self::advance`], unless it is there.
    pub fn mark_busy(&mut self, busy: &mut Vec<u16>) {
        if !std::mem::replace(&mut self.is_busy, true) {
            busy.push(self.number);
        }
    }

    pub fn is_unused(&self) -> bool {
        self.phase == Phase::Unopened && self.assembly.is_idle()
    }

    /// Handles a frame of `bytes`. An error closes the connection.
    pub fn on_frame(&mut self, shared: &mut Shared, frame: Frame<'_>, bytes: usize) -> Result<(), Failure> {
        // A client may stop in the middle of a message when it learns that the channel is closed.
        if matches!(self.phase, Phase::Failed | Phase::Ended) {
            self.assembly.abandon(shared);
            if let Frame::Publish(_) = frame {
                self.lose_publish(shared);
            }
            if !matches!(frame, Frame::Method(_)) {
                return Ok(());
            }
        }
        let Some(step) = self.assemble(shared, frame)? else { return Ok(()) };
        self.notify_cancels(shared);
        if self.backlog.is_empty() && self.may_start(shared, &step) {
            self.start(shared, step);
            return Ok(());
        }
        if let Step::Method(AMQPClass::Channel(channel::AMQPMethod::Close(_))) = step {
            self.deliveries.is_active = false;
        }
        let bytes = STEP_OVERHEAD_BYTES
            + match &step {
                Step::Method(_) => DECODING_FACTOR * bytes,
                Step::Publish(message) => message.as_ref().map_or(0, Message::bytes),
            };
        shared.backlog_bytes += bytes;
        self.backlog.push_back((step, bytes));
        Ok(())
    }

    fn is_committed(&mut self, shared: &Shared) -> bool {
        self.unanswered == 0 && self.deliveries.is_committed(shared)
    }

    fn may_start(&mut self, shared: &Shared, step: &Step) -> bool {
        match step {
            _ if self.wait.is_some() || matches!(self.phase, Phase::Closing(_)) => false,
            Step::Publish(_) => true,
            Step::Method(AMQPClass::Channel(channel::AMQPMethod::Close(_))) => self.unanswered == 0,
            Step::Method(AMQPClass::Basic(basic::AMQPMethod::Get(_))) => {
                shared.has_room_for_messages() && self.unanswered == 0 && self.deliveries.has_only_acks_left(shared)
            }
            Step::Method(_) => step.is_settlement() || self.is_committed(shared),
        }
    }

    /// Does whatever no longer has to wait. Returns whether something still waits.
    pub fn advance(&mut self, shared: &mut Shared) -> bool {
        self.send_confirms(shared);
        self.release_held(shared);
        while self.finish_wait(shared) || self.finish_closing(shared) || self.start_next(shared) {}
        if shared.publisher.blocked().is_some() && (self.unanswered > 0 || self.deliveries.has_held()) {
            self.settle_early(shared);
        }
        if self.backlog.is_empty() {
            self.backlog.shrink_to_fit();
            if shared.ending.is_some() && self.wait.is_none() && self.phase == Phase::Open {
                self.close(shared, None);
                self.finish_closing(shared);
            }
        }
        self.is_busy = self.deliveries.adjust_prefetch(shared)
            || self.deliveries.has_held()
            || self.wait.is_some()
            || !self.backlog.is_empty()
            || matches!(self.phase, Phase::Closing(_));
        self.is_busy
    }

    fn start_next(&mut self, shared: &mut Shared) -> bool {
        self.notify_cancels(shared);
        let Some((step, bytes)) = self.backlog.pop_front() else { return false };
        if !self.may_start(shared, &step) {
            self.backlog.push_front((step, bytes));
            return false;
        }
        shared.backlog_bytes -= bytes;
        self.start(shared, step);
        true
    }

    /// A client that deletes the queue of its own consumer expects `queue.delete-ok` first, so notifications follow the reply.
    fn notify_cancels(&mut self, shared: &mut Shared) {
        while self.wait.is_none()
            && self.phase == Phase::Open
            && let Some(consumer_tag) = self.deliveries.ended.pop_front()
        {
            let cancel = basic::Cancel { consumer_tag, nowait: true };
            self.send(shared, AMQPClass::Basic(basic::AMQPMethod::Cancel(cancel)));
        }
    }

    /// Lets settlements pass a method that waits for a blocked publish, so that they are held and announced. They pass no publish,
    /// because one that has not started has no sequence to wait for.
    fn settle_early(&mut self, shared: &mut Shared) {
        // In a transaction, a later ack belongs to the next commit.
        if self.transaction.is_some() {
            return;
        }
        let mut follows_publish = matches!(self.wait.as_deref(), Some(Wait::Broker(_, Then::Publish(_))));
        for (step, bytes) in std::mem::take(&mut self.backlog) {
            follows_publish |= matches!(step, Step::Publish(_));
            if step.is_settlement() && !follows_publish {
                shared.backlog_bytes -= bytes;
                self.start(shared, step);
            } else {
                self.backlog.push_back((step, bytes));
            }
        }
    }

    /// The sequence of the last publish without an outcome for which a settlement waits, whether that is held or in the backlog.
    pub fn awaited_publish(&self, shared: &Shared) -> Option<u64> {
        let is_in_backlog = self.transaction.is_none() && self.backlog.iter().any(|(step, _)| step.is_settlement());
        let sequence =
            if is_in_backlog { self.deliveries.preceding_publish(shared) } else { self.deliveries.last_held_for() };
        shared.awaits_outcome(sequence).then_some(sequence)
    }

    fn start(&mut self, shared: &mut Shared, step: Step) {
        use channel::AMQPMethod::{Close, CloseOk, Open, OpenOk};
        let ids = if let Step::Method(method) = &step { codec::ids(method) } else { codec::PUBLISH };
        if self.wait.is_none() {
            self.method = ids;
        }
        let mut result = Ok(());
        match (&self.phase, step) {
            (Phase::Open, Step::Publish(message)) => {
                result = message.and_then(|it| self.publish(shared, it)).inspect_err(|_| _ = self.lose_publish(shared));
            }
            (Phase::Open, Step::Method(method)) => result = self.on_method(shared, method),
            (Phase::Unopened | Phase::Failed, Step::Method(AMQPClass::Channel(Open(_)))) => {
                self.phase = Phase::Open;
                self.deliveries = Deliveries::new(self.number);
                self.confirms = None;
                self.has_selected_confirms = false;
                shared.losing_channels.remove(&self.number);
                self.transaction = None;
                self.last_queue = None;
                self.send(shared, AMQPClass::Channel(OpenOk(channel::OpenOk {})));
            }
            // Both sides have closed the channel at the same time.
            (Phase::Unopened | Phase::Failed, Step::Method(AMQPClass::Channel(Close(_)))) => {
                shared.losing_channels.remove(&self.number);
                self.send(shared, AMQPClass::Channel(CloseOk(channel::CloseOk {})));
            }
            (Phase::Unopened | Phase::Failed, Step::Method(AMQPClass::Channel(CloseOk(_)))) => {
                self.phase = Phase::Unopened;
                shared.losing_channels.remove(&self.number);
            }
            (Phase::Closing(_) | Phase::Failed, Step::Publish(_)) => _ = self.lose_publish(shared),
            (Phase::Unopened, _) => result = Err(Failure::new(Code::ChannelError, "expected 'channel.open'")),
            (Phase::Closing(_) | Phase::Failed | Phase::Ended, _) => {}
        }
        if let Err(failure) = result {
            self.fail(shared, failure.during(ids));
        }
    }

    fn on_method(&mut self, shared: &mut Shared, method: AMQPClass) -> Result<(), Failure> {
        match method {
            AMQPClass::Basic(method) => self.on_basic(shared, method)?,
            AMQPClass::Queue(method) => self.on_queue(shared, method)?,
            AMQPClass::Exchange(method) => self.on_exchange(shared, method)?,
            AMQPClass::Confirm(confirm::AMQPMethod::Select(select)) => {
                if self.transaction.is_some() {
                    return Err(Failure::new(Code::PreconditionFailed, "cannot switch from tx to confirm mode"));
                }
                self.confirms.get_or_insert_default();
                self.has_selected_confirms = true;
                if !select.nowait {
                    self.send(shared, AMQPClass::Confirm(confirm::AMQPMethod::SelectOk(confirm::SelectOk {})));
                }
            }
            AMQPClass::Channel(channel::AMQPMethod::Close(_)) => self.close(shared, None),
            AMQPClass::Channel(channel::AMQPMethod::Flow(channel::Flow { active })) => {
                if !active {
                    return Err(Failure::new(Code::NotImplemented, "active=false is not supported; use basic.qos"));
                }
                self.send(shared, AMQPClass::Channel(channel::AMQPMethod::FlowOk(channel::FlowOk { active })));
            }
            AMQPClass::Channel(channel::AMQPMethod::Open(_)) => {
                return Err(Failure::new(Code::ChannelError, "second 'channel.open' seen"));
            }
            // Clients that also speak AMQP 0-8 ask for a ticket, which means nothing.
            AMQPClass::Access(access::AMQPMethod::Request(_)) => {
                self.send(shared, AMQPClass::Access(access::AMQPMethod::RequestOk(access::RequestOk {})));
            }
            AMQPClass::Tx(method) => self.on_tx(shared, method)?,
            _ => return Err(super::errors::not_for_clients()),
        }
        Ok(())
    }

    /// Sends a method, after the confirms of the publishes before it.
    pub fn send(&mut self, shared: &mut Shared, method: AMQPClass) {
        self.send_confirms(shared);
        shared.output.method(self.number, method);
    }

    /// Holds back the channel until the broker has answered `call`. An error will name `subject`.
    pub fn call(&mut self, shared: &mut Shared, call: Call, subject: Subject, then: Then) {
        shared.calls.push((self.number, call));
        self.wait = Some(Box::new(Wait::Broker(subject, then)));
    }

    pub fn on_answer(&mut self, shared: &mut Shared, result: Result<Answer, ErrorCode>) {
        let Some(Wait::Broker(subject, then)) = self.wait.take().map(|wait| *wait) else { return };
        if let Then::Publish(message) = &then {
            shared.backlog_bytes -= message.bytes();
            shared.lookups -= 1;
            if result.is_err() || self.phase != Phase::Open {
                self.lose_publish(shared);
            }
        }
        match (result, then) {
            (Err(error), _) => self.fail(shared, subject.failure(shared, &error).during(self.method)),
            (Ok(answer), Then::Reply(success)) => self.reply_after_commit(success.map(|it| it.method(&answer))),
            (Ok(answer), Then::Consume(subscription)) => self.attach(shared, subscription, &answer),
            (Ok(answer), Then::Get(get)) => self.wait = Some(Box::new(Wait::Fetched(get, answer))),
            (Ok(_), Then::Publish(message)) if self.phase == Phase::Open => {
                if let Err(failure) = self.on_exchange_found(shared, message) {
                    self.fail(shared, failure.during(codec::PUBLISH));
                }
            }
            (Ok(_), Then::Publish(_)) => {}
        }
    }

    /// Holds back the channel until its settlements are committed, and then sends `reply`.
    pub fn reply_after_commit(&mut self, reply: Option<AMQPClass>) {
        self.wait = Some(Box::new(Wait::Commit(reply)));
    }

    fn finish_wait(&mut self, shared: &mut Shared) -> bool {
        if self.wait.is_none() || self.awaits_answer() || !self.is_committed(shared) {
            return false;
        }
        match self.wait.take().map(|wait| *wait) {
            Some(Wait::Commit(Some(reply))) => self.send(shared, reply),
            Some(Wait::Fetched(get, Answer::Done)) if get.is_early => self.get(shared, get.queue, get.no_ack),
            Some(Wait::Fetched(get, answer)) => self.deliveries.on_fetched(shared, &get.queue, get.no_ack, answer),
            _ => {}
        }
        true
    }

    /// Whether the channel waits for the broker to answer a call.
    pub fn awaits_answer(&self) -> bool {
        matches!(self.wait.as_deref(), Some(Wait::Broker(..)))
    }

    /// Starts a `basic.get`.
    pub fn get(&mut self, shared: &mut Shared, queue: Name, no_ack: bool) {
        let get = Get { queue: queue.clone(), no_ack, is_early: !self.is_committed(shared) };
        self.call(shared, Call::Get(queue.clone()), Subject::queue(&queue), Then::Get(get));
    }

    /// Notes that a publish was not stored because the channel has failed. Returns whether the client could not have waited for its
    /// outcome, so that the settlements of the other channels must not take effect either.
    pub fn lose_publish(&self, shared: &mut Shared) -> bool {
        let is_unnoticed = !self.has_selected_confirms && self.transaction.is_none();
        shared.losing_channels.extend(is_unnoticed.then_some(self.number));
        is_unnoticed
    }

    /// Closes the channel, or the whole connection if the failure's code requires that.
    pub fn fail(&mut self, shared: &mut Shared, failure: Failure) {
        if failure.code.closes_connection() && !matches!(shared.ending, Some(Ending::Failed(_))) {
            shared.ending = Some(Ending::Failed(failure.clone()));
        }
        if matches!(self.phase, Phase::Open | Phase::Closing(None)) {
            self.close(shared, Some(failure));
        }
    }

    fn close(&mut self, shared: &mut Shared, failure: Option<Failure>) {
        // A commit whose publishes have failed is answered by the close.
        self.wait.take_if(|wait| failure.is_some() && matches!(**wait, Wait::Commit(Some(AMQPClass::Tx(_)))));
        self.roll_back(shared);
        self.phase = Phase::Closing(failure);
        self.deliveries.is_active = false;
        self.release_held(shared);
    }

    /// A closing channel ends its consumers only after its held settlements, which would otherwise come too late.
    fn release_held(&mut self, shared: &mut Shared) {
        self.deliveries.release_held(shared);
        if matches!(self.phase, Phase::Closing(_)) && !self.deliveries.has_held() {
            self.deliveries.close(shared);
        }
    }

    fn finish_closing(&mut self, shared: &mut Shared) -> bool {
        if !matches!(self.phase, Phase::Closing(_)) || self.wait.is_some() || !self.is_committed(shared) {
            return false;
        }
        match std::mem::replace(&mut self.phase, Phase::Ended) {
            _ if shared.is_forced => {}
            Phase::Closing(Some(failure)) if !failure.code.closes_connection() => {
                self.phase = Phase::Failed;
                shared.output.close(self.number, &failure);
                shared.failures.push(failure);
            }
            Phase::Closing(None) if self.method == CLOSE => {
                self.phase = Phase::Unopened;
                self.send(shared, AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {})));
            }
            _ => {}
        }
        true
    }
}
