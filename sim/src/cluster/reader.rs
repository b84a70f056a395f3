//! Reads the client's inbox with one reader after another: some leave in good order, some are replaced while they read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_client::{Client, Delivery, Error, Inbox};
use restante_proto::Position;
use restante_runtime as runtime;
use restante_runtime::BoxFuture;

use super::client::{Me, branch, chance, connect, in_time, sleep_in_faults, sleep_in_run, until_leaving};
use crate::history::{SendKey, What};
use crate::scenario::{ClientSeat, Stage, Stages};

/// A client that took longer to close may have given up: it tries for two seconds.
const IN_TIME: Duration = Duration::from_millis(1500);
/// For so many milliseconds before it leaves, a lazy reader takes nothing any more.
const DAWDLES: u64 = 300;

pub(super) async fn run(mut seat: ClientSeat, first: Client, me: Arc<Me>) -> Result<(), String> {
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
            // The last one reads to the end, of one registration after another.
            match reader.boxed(None).await? {
                Left::RegistrationEnded => continue,
                Left::Done => break,
            }
        };
        if seat.random.random_bool(if reader.habits.lazy { 0.8 } else { 0.4 }) {
            // In good order: the next one comes when this one has gone, perhaps with its whole connection.
            if has_own && seat.random.random_bool(0.5) {
                reader.closes = Some(std::mem::replace(&mut client, connect(&mut seat).await?));
            }
            runtime::spawn(reader.boxed(Some(moment))).await.map_err(|error| error.to_string())??;
            continue;
        }
        // In some of the cases it leaves at about that moment, too: before the next one is there, or right after.
        let about = moment + Duration::from_millis(seat.random.random_range(0..100));
        let leaves = seat.random.random_bool(0.3).then_some(about);
        tasks.push(runtime::spawn(reader.boxed(leaves)));
        if sleep_in_run(&seat.stages, moment).await {
            break;
        }
        // The newer reader has a connection of its own in half of the cases, like another program of this client.
        has_own = seat.random.random_bool(0.5);
        client = if has_own { connect(&mut seat).await? } else { first.clone() };
        replaced.store(true, Ordering::Relaxed);
        if me.is_stolen_from && seat.random.random_bool(0.3) {
            // Two programs at once want to be the reader: one of them is, and the other one learns so.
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

/// When the next reader comes, and one may leave: at any time, or when something has just gone wrong and nobody has noticed yet.
fn draw_moment(seat: &mut ClientSeat) -> u64 {
    let any = seat.random.random_range(0..=seat.plan.duration.0);
    let (is_any, later) = (seat.random.random_bool(0.6), seat.random.random_range(0..1000));
    match seat.plan.faults.choose(&mut seat.random) {
        // The first second is over before anybody reads.
        Some(fault) if !is_any => fault.at.0.saturating_add(later).saturating_sub(500).min(seat.plan.duration.0),
        _ => any,
    }
}

/// Why a reader reads no more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Left {
    /// It left, or was replaced.
    Done,
    /// The registration has ended, so there is another inbox to read.
    RegistrationEnded,
}

/// One attachment.
struct Reader {
    seat: ClientSeat,
    me: Arc<Me>,
    session: u64,
    inbox: Inbox,
    /// The connection, if it is to be closed when the reader leaves.
    closes: Option<Client>,
    /// So many deliveries may be unacknowledged.
    window: u32,
    /// Whether a newer reader may have attached. If not, being fenced is a fault.
    replaced: Arc<AtomicBool>,
    /// Everything up to here was acknowledged.
    acknowledged: u64,
    /// Deliveries taken since then and not acknowledged one by one.
    unacknowledged: u32,
    /// The last position that was taken.
    taken: u64,
    /// Whether that one may stay unacknowledged: nobody waits to hear of it.
    may_stay: bool,
    /// So many were left out by a picky one, which has judged everything up to `settled`.
    left_out: u32,
    settled: u64,
    habits: Habits,
}

/// How a reader acknowledges.
#[derive(Debug, Clone, Copy)]
struct Habits {
    /// How likely it acknowledges everything so far after a delivery.
    all: f64,
    /// How likely it acknowledges only that delivery.
    one: f64,
    /// How likely it waits until that is durable.
    flush: f64,
    /// For how many milliseconds it works on a delivery at most.
    work: u64,
    /// It acknowledges nothing while there are faults.
    deaf: bool,
    /// It falls asleep now and then.
    sleepy: bool,
    /// It acknowledges each delivery by itself, and leaves some out until it ends.
    picky: bool,
    /// It acknowledges only what it has to, and takes nothing in its last moments.
    lazy: bool,
    /// How likely each of them is left out.
    leaves: f64,
}

impl Reader {
    async fn attach(seat: &mut ClientSeat, client: &Client, me: &Arc<Me>) -> Result<Self, String> {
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
        // Hardly any, so that there are long gaps, or very many of them.
        habits.leaves = *[0.01, 0.1, 0.6].choose(random).unwrap_or(&0.1);
        loop {
            let session = seat.journal.next_session();
            let inbox = me.name.to_string();
            seat.journal.write(&seat.process, What::Attaching { session, inbox: inbox.clone(), window });
            match in_time::<_>(me.pen(), "attaching", client.listen(&me.name, window)).await {
                Ok(reader) => {
                    let registration = reader.registration().map_or(0, |id| id.0);
                    seat.journal.write(&seat.process, What::Attached { session, inbox, registration });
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
                    seat.journal.write(&seat.process, What::Ended { session, inbox });
                    me.recover(client, "attaching", error).await?;
                }
            }
        }
    }

    /// Reads until it is replaced, or until it leaves: at that moment, or when the run ends.
    fn boxed(self, leaves: Option<restante_runtime::Instant>) -> BoxFuture<'static, Result<Left, String>> {
        Box::pin(self.read(leaves))
    }

    async fn read(mut self, leaves: Option<restante_runtime::Instant>) -> Result<Left, String> {
        let stages = self.seat.stages.clone();
        let mut leaving = std::pin::pin!(until_leaving(&stages, leaves));
        // When the faults are over, what was kept back is acknowledged even if nothing more comes.
        let mut over = std::pin::pin!(stages.reached(Stage::Core).fuse());
        loop {
            let next = {
                let wakes = select(over.as_mut(), Box::pin(self.inbox.next()));
                match select(leaving.as_mut(), wakes).await {
                    Either::Left(_) => break,
                    Either::Right((Either::Left(_), _)) => None,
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
                    return Err("an inbox ended without an error".to_owned());
                }
            }
            self.acknowledge().await?;
        }
        // A reader with a small window gets the rest only if what it has was acknowledged; the next one gets it anyway.
        let (session, inbox) = (self.session, self.name());
        if self.habits.lazy {
            self.put_off(&stages).await;
        }
        let write = {
            let (journal, process) = (self.seat.journal.clone(), self.seat.process.clone());
            move |what| journal.write(&process, what)
        };
        let ended = What::Ended { session, inbox: inbox.clone() };
        let Some(client) = self.closes.take() else {
            let closed = in_time::<_>(self.me.pen(), "detaching", self.inbox.close()).await;
            if closed.is_ok() {
                write(What::Detached { session, inbox });
            }
            write(ended);
            return match closed {
                Ok(()) | Err(Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Fenced { .. }) => {
                    Ok(Left::Done)
                }
                Err(error) if self.me.expects(&error) => Ok(Left::Done),
                Err(error) => Err(format!("closing an inbox: {error}")),
            };
        };
        // The last thing that a program does before it ends.
        if self.taken > self.acknowledged && !self.habits.deaf && !self.habits.picky {
            let to = self.taken;
            self.write(What::Acknowledged { session, inbox: self.name(), from: 1, to });
            self.inbox.acknowledge(Position(to));
            self.acknowledged = to;
        }
        let begun = runtime::now();
        client.close().await;
        // Closed in time, everything that it acknowledged is durable, unless another reader came in between.
        if runtime::now() < begun + IN_TIME && !self.me.renews && !self.me.is_stolen_from {
            self.write(What::Confirmed { session, inbox: self.name(), to: self.acknowledged });
        }
        write(ended);
        Ok(Left::Done)
    }

    /// What a lazy one does before it leaves: nothing, for a while, so that it never sees what comes then. In the end it has done with
    /// everything.
    async fn put_off(&mut self, stages: &Stages) {
        if !stages.have_reached(Stage::Stop) {
            let dawdles = Duration::from_millis(self.seat.random.random_range(0..=DAWDLES));
            sleep_in_faults(stages, dawdles).await;
        } else if self.taken > self.acknowledged {
            let to = self.taken;
            self.write(What::Acknowledged { session: self.session, inbox: self.name(), from: 1, to });
            self.inbox.acknowledge(Position(to));
            self.acknowledged = to;
        }
    }

    fn take(&mut self, delivery: Delivery) {
        let (send, digest) = SendKey::of_body(&delivery.body);
        let request = delivery.reply_to().map(|_| delivery.clone());
        self.may_stay = request.is_none() && send.as_ref().is_some_and(|send| !send.is_shared());
        self.taken = delivery.position.0;
        self.unacknowledged += 1;
        self.write(What::Delivered {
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
        // After the faults nothing may be held back by a window that is full.
        let calm = self.seat.stages.have_reached(Stage::Core);
        if deaf && !calm {
            return Ok(());
        }
        if picky {
            self.pick(to);
        } else if self.has_to_acknowledge(calm) || !lazy && self.seat.random.random_bool(all) {
            self.write(What::Acknowledged { session, inbox: self.name(), from: 1, to });
            self.inbox.acknowledge(Position(to));
            (self.acknowledged, self.unacknowledged) = (to, 0);
        } else if !lazy && self.seat.random.random_bool(one) {
            self.write(What::Acknowledged { session, inbox: self.name(), from: to, to });
            self.inbox.acknowledge_one(Position(to));
            self.unacknowledged -= 1;
        }
        if (self.acknowledged > 0 || picky) && self.seat.random.random_bool(flush) {
            let to = self.acknowledged;
            match in_time::<_>(self.me.pen(), "acknowledging", self.inbox.flush()).await {
                Ok(()) => self.write(What::Confirmed { session, inbox: self.name(), to }),
                Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => {}
                // The next delivery tells of it, too.
                Err(Error::Fenced { .. } | Error::Closed) if self.replaced.load(Ordering::Relaxed) => {}
                Err(Error::Fenced { .. } | Error::Closed) if self.me.renews => {}
                Err(error) if self.me.expects(&error) => {}
                Err(error) => return Err(format!("waiting for acknowledgements: {error}")),
            }
        }
        Ok(())
    }

    /// Acknowledges the last delivery by itself, or leaves it out. Its window always has a place for the next one.
    fn pick(&mut self, to: u64) {
        // The first one soon: a long gap begins behind a message that waits.
        let leaves = if self.left_out == 0 { self.habits.leaves.max(0.5) } else { self.habits.leaves };
        let leaves = self.seat.random.random_bool(leaves);
        if std::mem::take(&mut self.may_stay) && self.left_out + 1 < self.window && leaves {
            self.left_out += 1;
            self.settled = to;
        }
        if std::mem::replace(&mut self.settled, to) < to {
            self.write(What::Acknowledged { session: self.session, inbox: self.name(), from: to, to });
            self.inbox.acknowledge_one(Position(to));
        }
    }

    /// Whether nothing more may come before an acknowledgement.
    fn full(&self) -> bool {
        self.unacknowledged >= self.window
    }

    /// Whether it acknowledges whatever its mood. A lazy one counts on all that its window allows, also when the faults are over.
    fn has_to_acknowledge(&self, calm: bool) -> bool {
        self.full() || if self.habits.lazy { !self.may_stay } else { calm }
    }

    fn expected(&self, error: Error) -> Result<Left, String> {
        match error {
            Error::Fenced { .. } if self.replaced.load(Ordering::Relaxed) => Ok(Left::Done),
            // An attachment to the registration before may arrive so late that its epoch is that of this one.
            Error::Fenced { .. } if self.me.renews => Ok(Left::RegistrationEnded),
            error if self.me.expects(&error) => Ok(Left::RegistrationEnded),
            error => Err(format!("attachment {} ended: {error}", self.session)),
        }
    }

    fn ended(&self) {
        self.write(What::Ended { session: self.session, inbox: self.name() });
    }

    fn name(&self) -> String {
        self.inbox.name().to_string()
    }

    fn write(&self, what: What) {
        self.seat.journal.write(&self.seat.process, what);
    }
}
