//! Consumes a client's inbox with a series of native consumers. Some detach cleanly and others are replaced while
//! active.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_client::{Client, Delivery, Error, Inbox};
use restante_proto::Offset;
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

use super::client::{LocalServer, branch, chance, connect, in_time, sleep_in_faults, sleep_in_run, until_leaving};
use crate::history::{ScenarioName, SendKey};
use crate::scenario::{ClientContext, Stage, Stages};

/// Closing a client gives up after two seconds, so a close faster than this has flushed its acks.
const IN_TIME: Duration = Duration::from_millis(1500);
/// A lazy consumer stops taking deliveries for up to this long before it leaves.
const DAWDLES: u64 = 300;

pub(super) async fn run(mut seat: ClientContext, first: Client, me: Arc<LocalServer>) -> Result<(), String> {
    let begun = runtime::now();
    let changes = seat.random.random_range(0..=if me.is_stolen_from { 8 } else { 2 });
    let mut moments: Vec<u64> = (0..changes).map(|_| draw_moment(&mut seat)).collect();
    moments.sort_unstable();
    let mut moments = moments.into_iter().map(|at| begun + Duration::from_millis(at));
    let mut has_own = seat.random.random_bool(0.3);
    let mut client = if has_own { connect(&mut seat).await? } else { first.clone() };
    let mut tasks = Vec::new();
    loop {
        let mut reader = Reader::attach(&mut seat, &client, &me).await?;
        let replaced = reader.replaced.clone();
        let Some(moment) = moments.next() else {
            // The last consumer runs until the end, reattaching after each re-registration.
            match reader.boxed(None).await? {
                Recovered::RegistrationEnded => continue,
                Recovered::Done => break,
            }
        };
        if seat.random.random_bool(if reader.habits.lazy { 0.8 } else { 0.4 }) {
            // Clean handover: the next consumer attaches after this one has left, possibly by closing its connection.
            if has_own && seat.random.random_bool(0.5) {
                reader.closes = Some(std::mem::replace(&mut client, connect(&mut seat).await?));
            }
            runtime::spawn(reader.boxed(Some(moment))).await.map_err(|error| error.to_string())??;
            continue;
        }
        // Sometimes the old consumer leaves at about the same time, racing with the new one's attach.
        let about = moment + Duration::from_millis(seat.random.random_range(0..100));
        let leaves = seat.random.random_bool(0.3).then_some(about);
        tasks.push(runtime::spawn(reader.boxed(leaves)));
        if sleep_in_run(&seat.stages, moment).await {
            break;
        }
        // Half of the new consumers use their own connection, like a separate program.
        has_own = seat.random.random_bool(0.5);
        client = if has_own { connect(&mut seat).await? } else { first.clone() };
        replaced.store(true, Ordering::Relaxed);
        if me.is_stolen_from && seat.random.random_bool(0.3) {
            // Two programs race to attach. One wins, and the other must be told that it is fenced.
            let thief = connect(&mut seat).await?;
            let thief = Reader::attach(&mut seat, &thief, &me).await?;
            thief.replaced.store(true, Ordering::Relaxed);
            tasks.push(runtime::spawn(thief.boxed(None)));
        }
    }
    for task in tasks {
        task.await.map_err(|error| error.to_string())??;
    }
    Ok(())
}

/// Draws the time of a consumer handover: either uniformly, or just after a fault starts and before it is detected.
fn draw_moment(seat: &mut ClientContext) -> u64 {
    let any = seat.random.random_range(0..=seat.plan.duration.0);
    let (is_any, later) = (seat.random.random_bool(0.6), seat.random.random_range(0..1000));
    match seat.plan.faults.choose(&mut seat.random) {
        // Subtract 500 ms because the consumer's time starts after bootstrap, later than the plan's.
        Some(fault) if !is_any => fault.at.0.saturating_add(later).saturating_sub(500).min(seat.plan.duration.0),
        _ => any,
    }
}

/// Why a consumer stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recovered {
    /// It left, or was replaced.
    Done,
    /// The registration ended, so the new inbox needs a consumer.
    RegistrationEnded,
}

/// One attachment to an inbox.
struct Reader {
    seat: ClientContext,
    me: Arc<LocalServer>,
    session: u64,
    inbox: Inbox,
    /// The client to close when the consumer leaves, instead of detaching.
    closes: Option<Client>,
    /// Maximum number of unacked deliveries.
    window: u32,
    /// Whether a newer consumer may have attached. If not, being fenced is a failure.
    replaced: Arc<AtomicBool>,
    /// The offset of the last cumulative ack.
    acknowledged: u64,
    /// Deliveries since the last cumulative ack that were not acked individually.
    unacknowledged: u32,
    /// The last offset received.
    taken: u64,
    /// Whether the last delivery may stay unacked, because no sender waits for a reply or delivery receipt.
    may_stay: bool,
    /// How many deliveries a selective consumer has left unacked. It has acked or skipped everything up to
    /// `decided_up_to`.
    left_out: u32,
    settled: u64,
    habits: Habits,
}

/// How a consumer acks.
#[derive(Debug, Clone, Copy)]
struct Habits {
    /// Probability of a cumulative ack after a delivery.
    all: f64,
    /// Probability of acking only the latest delivery.
    one: f64,
    /// Probability of waiting until the acks are durable.
    flush: f64,
    /// Maximum processing time per delivery.
    work: u64,
    /// Acks nothing until the faults end.
    deaf: bool,
    /// Occasionally sleeps for a long time.
    sleepy: bool,
    /// Acks each delivery individually and skips some permanently.
    picky: bool,
    /// Acks only when it must, and stops taking deliveries shortly before it leaves.
    lazy: bool,
    /// Probability that a selective consumer skips an ack.
    leaves: f64,
}

impl Reader {
    async fn attach(seat: &mut ClientContext, client: &Client, me: &Arc<LocalServer>) -> Result<Self, String> {
        let random = &mut seat.random;
        let window = [1, 4, 64, 1024][random.random_range(0..4)];
        let mut habits = Habits {
            all: random.random_range(0.1..1.0),
            one: random.random_range(0.0..0.3),
            flush: random.random_range(0.0..0.4),
            work: random.random_range(0..5),
            deaf: chance(random, seat.plan.mix.deaf),
            sleepy: chance(random, seat.plan.mix.sleepy),
            picky: false,
            lazy: false,
            leaves: 0.1,
        };
        habits.picky = !habits.deaf && chance(random, seat.plan.mix.picky);
        habits.lazy = !habits.deaf && !habits.picky && chance(random, seat.plan.mix.lazy);
        // Rare skips produce long acked ranges, and frequent skips produce many gaps.
        habits.leaves = *[0.01, 0.1, 0.6].choose(random).unwrap_or(&0.1);
        loop {
            let session = seat.journal.next_session();
            let inbox = me.name.to_string();
            seat.journal.write(&seat.process, ScenarioName::Attaching { session, inbox: inbox.clone(), window });
            match in_time::<_>(me.pen(), "attaching", client.listen(&me.name, window)).await {
                Ok(reader) => {
                    let registration = reader.registration().map_or(0, |id| id.0);
                    seat.journal.write(&seat.process, ScenarioName::Attached { session, inbox, registration });
                    let (seat, replaced) = (branch(seat), Arc::default());
                    return Ok(Self {
                        seat,
                        me: me.clone(),
                        session,
                        inbox: reader,
                        closes: None,
                        window,
                        replaced,
                        acknowledged: 0,
                        unacknowledged: 0,
                        taken: 0,
                        may_stay: false,
                        left_out: 0,
                        settled: 0,
                        habits,
                    });
                }
                Err(error) => {
                    seat.journal.write(&seat.process, ScenarioName::Ended { session, inbox });
                    me.recover(client, "attaching", error).await?;
                }
            }
        }
    }

    /// Consumes until it is replaced, `leaves` is reached or the run ends.
    fn boxed(self, leaves: Option<restante_runtime::Instant>) -> BoxFuture<'static, Result<Recovered, String>> {
        Box::pin(self.read(leaves))
    }

    async fn read(mut self, leaves: Option<restante_runtime::Instant>) -> Result<Recovered, String> {
        let stages = self.seat.stages.clone();
        let mut leaving = std::pin::pin!(until_leaving(&stages, leaves));
        // Wake up when the faults end, to send withheld acks even if no further delivery arrives.
        let mut over = std::pin::pin!(stages.reached(Stage::Core).fuse());
        loop {
            let next = {
                let wakes = select(over.as_mut(), Box::pin(self.inbox.next()));
                match select(leaving.as_mut(), wakes).await {
                    Either::Recovered(_) => break,
                    Either::Right((Either::Recovered(_), _)) => None,
                    Either::Right((Either::Right((next, _)), _)) => Some(next),
                }
            };
            match next {
                None => {}
                Some(Some(Ok(delivery))) => self.take(delivery),
                Some(Some(Err(error))) => {
                    self.ended();
                    return self.expected(error);
                }
                Some(None) => {
                    self.ended();
                    return Err("a consumer ended without an error".to_owned());
                }
            }
            self.acknowledge().await?;
        }
        // Leaving with unacked deliveries is fine: the next consumer receives them.
        let (session, inbox) = (self.session, self.name());
        if self.habits.lazy {
            self.put_off(&stages).await;
        }
        let write = {
            let (journal, process) = (self.seat.journal.clone(), self.seat.process.clone());
            move |what| journal.write(&process, what)
        };
        let ended = ScenarioName::Ended { session, inbox: inbox.clone() };
        let Some(client) = self.closes.take() else {
            let closed = in_time::<_>(self.me.pen(), "detaching", self.inbox.close()).await;
            if closed.is_ok() {
                write(ScenarioName::Detached { session, inbox });
            }
            write(ended);
            return match closed {
                Ok(()) | Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Fenced { .. }) => {
                    Ok(Recovered::Done)
                }
                Err(error) if self.me.expects(&error) => Ok(Recovered::Done),
                Err(error) => Err(format!("closing a consumer: {error}")),
            };
        };
        // Ack and close immediately, like a program that is exiting.
        if self.taken > self.acknowledged && !self.habits.deaf && !self.habits.picky {
            let to = self.taken;
            self.write(ScenarioName::Acked { session, inbox: self.name(), from: 1, to });
            self.inbox.acknowledge(Offset(to));
            self.acknowledged = to;
        }
        let begun = runtime::now();
        client.close().await;
        // A close that did not time out has made all acks durable, unless another consumer attached in between.
        if runtime::now() < begun + IN_TIME && !self.me.renews && !self.me.is_stolen_from {
            self.write(ScenarioName::Confirmed { session, inbox: self.name(), to: self.acknowledged });
        }
        write(ended);
        Ok(Recovered::Done)
    }

    /// Lets a lazy consumer idle before it leaves, so that some deliveries are never taken. At the end of the run it
    /// acks everything instead.
    async fn put_off(&mut self, stages: &Stages) {
        if !stages.have_reached(Stage::Stop) {
            let dawdles = Duration::from_millis(self.seat.random.random_range(0..=DAWDLES));
            sleep_in_faults(stages, dawdles).await;
        } else if self.taken > self.acknowledged {
            let to = self.taken;
            self.write(ScenarioName::Acked { session: self.session, inbox: self.name(), from: 1, to });
            self.inbox.acknowledge(Offset(to));
            self.acknowledged = to;
        }
    }

    fn take(&mut self, delivery: Delivery) {
        let (send, digest) = SendKey::of_body(&delivery.body);
        let request = delivery.reply_to().map(|_| delivery.clone());
        self.may_stay = request.is_none() && send.as_ref().is_some_and(|send| !send.is_shared());
        self.taken = delivery.position.0;
        self.unacknowledged += 1;
        self.write(ScenarioName::Delivered {
            session: self.session,
            inbox: self.name(),
            position: delivery.position.0,
            redelivered: delivery.redelivered,
            from: delivery.from.to_string(),
            number: delivery.number.0,
            send,
            digest,
            message: delivery.message.0,
            channel: delivery.channel.map(|channel| channel.to_string()),
            notice: delivery.notice.map(|notice| super::sharing::told(notice.fate)),
            time: delivery.time.0,
        });
        if let Some(request) = request {
            self.me.is_asked(request);
        }
    }

    async fn acknowledge(&mut self) -> Result<(), String> {
        if self.taken == 0 {
            return Ok(());
        }
        let Habits { all, one, flush, work, deaf, sleepy, picky, lazy, .. } = self.habits;
        let work = self.seat.random.random_range(0..=work);
        if work > 0 {
            runtime::sleep(Duration::from_millis(work)).await;
        }
        if sleepy && self.seat.random.random_bool(0.05) {
            let (from, to) = self.seat.plan.mix.sleep.clone().into_inner();
            let sleep = Duration::from_millis(self.seat.random.random_range(from.0..=to.0));
            sleep_in_faults(&self.seat.stages, sleep).await;
        }
        let (session, to) = (self.session, self.taken);
        // After the faults, a full prefetch must not hold back deliveries.
        let calm = self.seat.stages.have_reached(Stage::Core);
        if deaf && !calm {
            return Ok(());
        }
        if picky {
            self.pick(to);
        } else if self.has_to_acknowledge(calm) || !lazy && self.seat.random.random_bool(all) {
            self.write(ScenarioName::Acked { session, inbox: self.name(), from: 1, to });
            self.inbox.acknowledge(Offset(to));
            (self.acknowledged, self.unacknowledged) = (to, 0);
        } else if !lazy && self.seat.random.random_bool(one) {
            self.write(ScenarioName::Acked { session, inbox: self.name(), from: to, to });
            self.inbox.acknowledge_one(Offset(to));
            self.unacknowledged -= 1;
        }
        if (self.acknowledged > 0 || picky) && self.seat.random.random_bool(flush) {
            let to = self.acknowledged;
            match in_time::<_>(self.me.pen(), "acknowledging", self.inbox.flush()).await {
                Ok(()) => self.write(ScenarioName::Confirmed { session, inbox: self.name(), to }),
                Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => {}
                // The next call for a delivery reports the same error, and it is handled there.
                Err(Error::Fenced { .. } | Error::Closed) if self.replaced.load(Ordering::Relaxed) => {}
                Err(Error::Fenced { .. } | Error::Closed) if self.me.renews => {}
                Err(error) if self.me.expects(&error) => {}
                Err(error) => return Err(format!("flushing acks: {error}")),
            }
        }
        Ok(())
    }

    /// Acks the latest delivery individually or skips it. One prefetch slot always stays free.
    fn pick(&mut self, to: u64) {
        // Make the first skip likely, because a long acked range only forms after an unacked message.
        let leaves = if self.left_out == 0 { self.habits.leaves.max(0.5) } else { self.habits.leaves };
        let leaves = self.seat.random.random_bool(leaves);
        if std::mem::take(&mut self.may_stay) && self.left_out + 1 < self.window && leaves {
            self.left_out += 1;
            self.settled = to;
        }
        if std::mem::replace(&mut self.settled, to) < to {
            self.write(ScenarioName::Acked { session: self.session, inbox: self.name(), from: to, to });
            self.inbox.acknowledge_one(Offset(to));
        }
    }

    /// Whether no further delivery can arrive without an ack.
    fn full(&self) -> bool {
        self.unacknowledged >= self.window
    }

    /// Whether an ack is required now. A lazy consumer uses its whole prefetch, even after the faults end.
    fn has_to_acknowledge(&self, calm: bool) -> bool {
        self.full() || if self.habits.lazy { !self.may_stay } else { calm }
    }

    fn expected(&self, error: Error) -> Result<Recovered, String> {
        match error {
            Error::Fenced { .. } if self.replaced.load(Ordering::Relaxed) => Ok(Recovered::Done),
            // A delayed attach meant for the previous registration can match this one's epoch and fence the consumer.
            Error::Fenced { .. } if self.me.renews => Ok(Recovered::RegistrationEnded),
            error if self.me.expects(&error) => Ok(Recovered::RegistrationEnded),
            error => Err(format!("attachment {} ended: {error}", self.session)),
        }
    }

    fn ended(&self) {
        self.write(ScenarioName::Ended { session: self.session, inbox: self.name() });
    }

    fn name(&self) -> String {
        self.inbox.name().to_string()
    }

    fn write(&self, what: ScenarioName) {
        self.seat.journal.write(&self.seat.process, what);
    }
}
