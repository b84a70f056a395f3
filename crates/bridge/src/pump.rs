//! Moves messages from a source to a destination, in order and with many in flight.
//!
//! A message is committed at the source only after the destination has confirmed it. After a rejection the pump takes back everything that
//! is in flight, and continues from the confirmed position with one message at a time. Each confirmation then widens the window by one, so
//! a destination that stays full costs one message for each attempt.

use std::collections::VecDeque;
use std::time::Duration;

use futures::FutureExt as _;
use restante_proto::bridge::{Advance, BridgeIncident, BridgeWait, BridgeWaitReason, Position};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::{Offset, Timestamp};
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

use crate::resume;
use crate::side::{Confirmation, Destination, Received, Rejection, Source};
use crate::translate::{Translation, Translator};

/// The pump takes further messages from its source only while fewer than this many wait to be sent.
const UNSENT_MAX: usize = 1024;
/// No further message is sent while the unconfirmed ones have this many bytes of payload.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// The delays between the attempts to send a refused message.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// A wait ends after this long without anything to send, and the destination is asked for its obstacle after this long without an answer.
const REVIEW_DELAY: Duration = Duration::from_millis(250);

/// Is told how the pump is doing.
pub(crate) trait Observer: Sync {
    /// Says what keeps the pump from forwarding, or that nothing does.
    fn set_wait(&self, wait: Option<BridgeWait>);

    /// Records an incident durably.
    fn report_incident(&self, incident: BridgeIncident) -> BoxFuture<'_, ()>;
}

/// A message or an advance that the destination has yet to confirm.
struct InFlight {
    confirmation: Confirmation,
    /// The position that follows it.
    position: Position,
    message: Option<Received>,
}

pub(crate) struct Pump<'a> {
    source: &'a mut dyn Source,
    destination: &'a mut dyn Destination,
    translator: Translator,
    observer: &'a dyn Observer,
    unsent: VecDeque<Received>,
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// Maximum length of `in_flight`.
    window: usize,
    confirmed: Position,
    /// The position once all of `in_flight` is confirmed.
    sent: Position,
    /// Whether the destination will reject messages until it has confirmed an advance.
    needs_advance: bool,
    /// The last offset that was received or dead-lettered, and the latest timestamp up to there.
    last_offset: u64,
    newest: Timestamp,
    /// The source has removed the messages up to this offset while they were rejected.
    removed_up_to: u64,
    /// Whether the observer may still show a wait.
    is_waiting: bool,
    retry_delay: Duration,
}

impl<'a> Pump<'a> {
    /// A pump whose destination has confirmed `position`.
    pub fn new(
        source: &'a mut dyn Source,
        destination: &'a mut dyn Destination,
        translator: Translator,
        observer: &'a dyn Observer,
        position: Position,
    ) -> Self {
        Self {
            window: destination.window(),
            source,
            destination,
            translator,
            observer,
            unsent: VecDeque::new(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            confirmed: position,
            sent: position,
            needs_advance: false,
            last_offset: 0,
            newest: position.newest,
            removed_up_to: 0,
            is_waiting: true,
            retry_delay: RETRY_DELAY_MIN,
        }
    }

    /// Runs until the source of a bridge that is being deleted is empty.
    ///
    /// # Errors
    /// Why one of the two connections has failed.
    pub async fn run(mut self) -> Result<(), BridgeWait> {
        loop {
            self.transmit().await?;
            let needs_review = self.is_waiting || !self.in_flight.is_empty();
            tokio::select! {
                biased;
                Some(result) = next_confirmation(&mut self.in_flight) => self.settle(result).await?,
                received = self.source.receive(), if self.unsent.len() < UNSENT_MAX => match received? {
                    Some(messages) => self.accept(messages).await?,
                    None => return Ok(()),
                },
                () = runtime::sleep(REVIEW_DELAY), if needs_review => self.review(),
            }
        }
    }

    fn set_wait(&mut self, wait: Option<BridgeWait>) {
        if std::mem::replace(&mut self.is_waiting, wait.is_some()) || wait.is_some() {
            self.observer.set_wait(wait);
        }
    }

    fn review(&mut self) {
        if self.in_flight.is_empty() {
            self.set_wait(None);
        } else if let obstacle @ Some(_) = self.destination.obstacle() {
            self.set_wait(obstacle);
        }
    }

    /// Queues new messages, apart from those that an earlier runner has forwarded but not committed.
    async fn accept(&mut self, messages: Vec<Received>) -> Result<(), BridgeWait> {
        for message in messages {
            if message.offset <= self.confirmed.bookmark.after.0 {
                if resume::is_forwarded(&self.confirmed, &message) {
                    self.source.commit(message.offset);
                    continue;
                }
                // A delayed message has the timestamp of its send, so one that was taken for forwarded may be new as well.
                if let Some(after) = self.source.read_again().await? {
                    return self.rewind_to(after).await;
                }
                self.rewind_to(message.offset - 1).await?;
            }
            self.last_offset = message.offset;
            self.newest = self.newest.max(message.timestamp);
            self.unsent.push_back(message);
        }
        Ok(())
    }

    /// Moves the position back, before anything has been sent.
    async fn rewind_to(&mut self, after: u64) -> Result<(), BridgeWait> {
        let (to, incident) = resume::reset(self.confirmed, self.bookmark(after));
        self.observer.report_incident(incident).await;
        advance(self.destination, Advance { from: Some(self.confirmed.bookmark), to }).await?;
        self.confirmed = to;
        self.sent = to;
        self.newest = to.newest;
        Ok(())
    }

    fn bookmark(&self, after: u64) -> Bookmark {
        Bookmark { after: Offset(after), ..self.sent.bookmark }
    }

    /// Sends as many messages as the window allows.
    async fn transmit(&mut self) -> Result<(), BridgeWait> {
        let now = runtime::now();
        while self.in_flight.len() < self.window
            && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
            && let Some(message) = self.unsent.pop_front()
        {
            let may_repeat = message.timestamp <= self.sent.repeats_until && self.sent.repeats_until > Timestamp(0);
            match self.translator.translate(&message, may_repeat, now) {
                _ if message.offset <= self.removed_up_to => {}
                Translation::Skip => {}
                Translation::DeadLetter(reason) if self.in_flight.is_empty() => {
                    self.dead_letter(&message, &reason).await?
                }
                Translation::DeadLetter(_) => {
                    self.unsent.push_front(message);
                    break;
                }
                Translation::Send(outgoing) => {
                    let follows = message.offset == self.sent.bookmark.after.0 + 1;
                    if self.needs_advance || !follows || message.timestamp > self.sent.newest {
                        self.advance_to(message.offset - 1).await;
                    }
                    self.sent.bookmark = self.bookmark(message.offset);
                    self.in_flight_bytes += message.payload.len();
                    let confirmation = self.destination.send(outgoing).await;
                    self.in_flight.push_back(InFlight { confirmation, position: self.sent, message: Some(message) });
                }
            }
        }
        // The source frees skipped messages only once the position has passed them, or it would take the destination for restored.
        if self.unsent.is_empty() && self.in_flight.is_empty() && self.last_offset > self.sent.bookmark.after.0 {
            self.advance_to(self.last_offset).await;
        }
        Ok(())
    }

    async fn advance_to(&mut self, after: u64) {
        let from = Some(self.sent.bookmark);
        self.sent = Position { bookmark: self.bookmark(after), newest: self.newest, ..self.sent };
        self.needs_advance = false;
        let confirmation = self.destination.advance(Advance { from, to: self.sent }).await;
        self.in_flight.push_back(InFlight { confirmation, position: self.sent, message: None });
    }

    /// Handles the answer to the first of `in_flight`, and the further answers that have arrived.
    async fn settle(&mut self, mut result: Result<(), Rejection>) -> Result<(), BridgeWait> {
        let before = self.confirmed.bookmark;
        while result.is_ok()
            && let Some(InFlight { position, message, .. }) = self.in_flight.pop_front()
        {
            self.confirmed = position;
            if let Some(message) = message {
                self.in_flight_bytes -= message.payload.len();
                self.window = self.destination.window().min(self.window + 1);
                self.retry_delay = RETRY_DELAY_MIN;
                self.set_wait(None);
            }
            let Some(Some(next)) = next_confirmation(&mut self.in_flight).now_or_never() else { break };
            result = next;
        }
        if self.confirmed.bookmark != before {
            self.source.commit(self.confirmed.bookmark.after.0);
        }
        let Err(rejection) = result else { return Ok(()) };
        let is_message = self.in_flight.front().is_some_and(|refused| refused.message.is_some());
        match rejection {
            Rejection::Broken(wait) => return Err(wait),
            Rejection::Never(reason) if !is_message => return Err(BridgeWait::new(BridgeWaitReason::Conflict, reason)),
            Rejection::Never(reason) => {
                self.take_back().await;
                if let Some(message) = self.unsent.pop_front() {
                    self.dead_letter(&message, &reason).await?;
                }
            }
            Rejection::Later(wait) => {
                self.set_wait(Some(wait));
                self.take_back().await;
                runtime::sleep(self.retry_delay).await;
                if self.retry_delay == RETRY_DELAY_MAX {
                    self.removed_up_to = self.source.removed_up_to().await;
                }
                self.retry_delay = RETRY_DELAY_MAX.min(self.retry_delay * 2);
            }
        }
        Ok(())
    }

    /// Returns the messages in flight to `unsent`, after the first was refused. The others still take up the destination's window until
    /// they are answered.
    async fn take_back(&mut self) {
        for following in self.in_flight.iter_mut().skip(1) {
            _ = (&mut following.confirmation).await;
        }
        for message in self.in_flight.drain(..).rev().filter_map(|it| it.message) {
            self.unsent.push_front(message);
        }
        self.in_flight_bytes = 0;
        self.sent = self.confirmed;
        self.needs_advance = true;
        self.window = 1;
    }

    async fn dead_letter(&mut self, message: &Received, reason: &str) -> Result<(), BridgeWait> {
        self.source.dead_letter(message, reason).await?;
        tracing::warn!(event = %"bridge_dead_letter", offset = message.offset, reason, "a message cannot cross the bridge");
        Ok(())
    }
}

async fn next_confirmation(in_flight: &mut VecDeque<InFlight>) -> Option<Result<(), Rejection>> {
    Some((&mut in_flight.front_mut()?.confirmation).await)
}

/// Changes the position of a destination that has nothing in flight, and waits until that is durable.
pub(crate) async fn advance(destination: &mut dyn Destination, advance: Advance) -> Result<(), BridgeWait> {
    destination.advance(advance).await.await.map_err(|rejection| match rejection {
        Rejection::Never(reason) => BridgeWait::new(BridgeWaitReason::Conflict, reason),
        Rejection::Later(wait) | Rejection::Broken(wait) => wait,
    })
}
