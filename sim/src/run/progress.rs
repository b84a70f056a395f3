//! Follows the journal to determine which sends and deliveries are still outstanding.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{
    ClientChange, Entry, Exchange, JobEvent, Journal, Observation, Place, Process, Recipients, SendKey,
};
use crate::plan::Plan;
use crate::scenario::Stage;

#[derive(Debug)]
pub(super) struct Progress {
    cursor: usize,
    /// The latest stage in which each client has finished sending.
    done_sending: BTreeMap<String, Stage>,
    /// Sends whose outcome the client does not know yet.
    open: BTreeSet<(Process, SendKey)>,
    /// Sends that were invoked and not yet delivered.
    undelivered: BTreeMap<SendKey, Sent>,
    /// Accepted, undelivered sends whose delivery is still required.
    accepted: BTreeSet<SendKey>,
    /// For each fan-out send, the number of inboxes that accepted it and the names that received it. Ignored once
    /// `may_drop` is set.
    fanouts: BTreeMap<SendKey, (usize, BTreeSet<String>)>,
    may_drop: bool,
    /// Number of awaited deliveries so far.
    arrivals: u64,
    /// The recipient count of each delayed send to a list of clients.
    delayed_recipients: BTreeMap<SendKey, usize>,
    /// Deregistrations that may still be in flight, by name, each with the registration it targets, if any.
    pending_deregistrations: BTreeMap<String, Vec<Option<u64>>>,
    /// A queue of the job pipeline that held messages when they were last counted, and their number.
    unfinished_jobs: Option<(Place, u64)>,
}

#[derive(Debug)]
struct Sent {
    to: String,
    /// Whether the recipient may have deregistered, so that delivery is not required.
    excused: bool,
}

/// Says that the one example in a message stands for `count` cases.
fn others(count: usize) -> String {
    if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() }
}

impl Progress {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            cursor: 0,
            done_sending: plan.client_names().into_iter().map(|name| (name, Stage::Faults)).collect(),
            open: BTreeSet::new(),
            undelivered: BTreeMap::new(),
            accepted: BTreeSet::new(),
            fanouts: BTreeMap::new(),
            may_drop: false,
            arrivals: 0,
            delayed_recipients: BTreeMap::new(),
            pending_deregistrations: BTreeMap::new(),
            unfinished_jobs: None,
        }
    }

    /// Whether `stage` is waiting only for the delivery of accepted messages. After a liveness timeout, those messages
    /// count as lost.
    pub(super) fn only_deliveries_pending(&self, stage: Stage) -> bool {
        self.still_sending(stage).next().is_none() && self.open.is_empty() && self.has_undelivered()
    }

    /// A counter that increases with each awaited delivery.
    pub(super) fn arrivals(&self) -> u64 {
        self.arrivals
    }

    fn has_undelivered(&self) -> bool {
        !self.accepted.is_empty() || self.incomplete_fanouts().next().is_some()
    }

    fn incomplete_fanouts(&self) -> impl Iterator<Item = &SendKey> {
        self.fanouts
            .iter()
            .filter(|(_, (inboxes, received))| received.len() < *inboxes && !self.may_drop)
            .map(|(send, _)| send)
    }

    fn still_sending(&self, stage: Stage) -> impl Iterator<Item = &str> {
        self.done_sending.iter().filter(move |(_, done)| **done < stage).map(|(client, _)| client.as_str())
    }

    /// Reads new journal entries and checks whether `stage` is complete.
    ///
    /// # Errors
    /// A description of what is still outstanding.
    pub(super) fn check(&mut self, journal: &Journal, stage: Stage) -> Result<(), String> {
        journal.read_from(self.cursor, |entries| {
            entries.iter().for_each(|entry| self.read_entry(entry));
            self.cursor += entries.len();
        });
        if let Some((queue, held)) = self.unfinished_jobs {
            return Err(format!("the queue {queue} still holds {held} messages"));
        }
        if let Some(client) = self.still_sending(stage).next() {
            return Err(format!("{client} has not finished sending{}", others(self.still_sending(stage).count())));
        }
        if let Some((process, send)) = self.open.first() {
            return Err(format!("the send {send} of {process} has no outcome{}", others(self.open.len())));
        }
        match self.accepted.first() {
            Some(send) => Err(format!("the accepted send {send} has not arrived{}", others(self.accepted.len()))),
            None => match self.incomplete_fanouts().next() {
                Some(send) => {
                    Err(format!("the fan-out send {send} has not arrived{}", others(self.incomplete_fanouts().count())))
                }
                None => Ok(()),
            },
        }
    }

    /// Stops requiring deliveries to `name`, whose messages may be dropped by a deregistration or by overflow.
    fn excuse_inbox(&mut self, name: &str, registration: Option<u64>) {
        self.may_drop = true;
        self.pending_deregistrations.entry(name.to_owned()).or_default().push(registration);
        for (send, sent) in self.undelivered.iter_mut().filter(|(_, sent)| sent.to == *name) {
            sent.excused = true;
            self.accepted.remove(send);
        }
    }

    fn read_entry(&mut self, entry: &Entry) {
        match &entry.observation {
            Observation::DoneSending { stage } => {
                let done = self.done_sending.entry(entry.process.client.clone()).or_default();
                *done = (*done).max(*stage);
            }
            Observation::Invoked { send, to, .. } | Observation::Exchange(Exchange::Requested { send, to, .. }) => {
                self.open.insert((entry.process.clone(), send.clone()));
                let excused = self.pending_deregistrations.get(to).is_some_and(|pending| !pending.is_empty());
                self.undelivered.insert(send.clone(), Sent { to: to.clone(), excused });
            }
            Observation::Accepted { send, .. } => {
                self.open.remove(&(entry.process.clone(), send.clone()));
                if self.undelivered.get(send).is_some_and(|sent| !sent.excused) {
                    self.accepted.insert(send.clone());
                }
            }
            Observation::FanoutInvoked { send, to, ttl_ms: expires, delayed, .. } => {
                self.open.insert((entry.process.clone(), send.clone()));
                if *expires == 0 {
                    self.fanouts.insert(send.clone(), (0, BTreeSet::new()));
                }
                if let (true, Recipients::Clients(names)) = (delayed, to) {
                    self.delayed_recipients.insert(send.clone(), names.iter().collect::<BTreeSet<_>>().len());
                }
            }
            Observation::Scheduled { send, .. } => {
                self.open.remove(&(entry.process.clone(), send.clone()));
                // Only named recipients are known in advance; others are resolved when the delay expires.
                if let (Some(named), Some(fanout)) = (self.delayed_recipients.remove(send), self.fanouts.get_mut(send))
                {
                    fanout.0 = named;
                }
            }
            // A drop-oldest inbox may lose any message.
            Observation::Updating { name, change: ClientChange::SetInbox { drop_oldest: true, .. }, .. } => {
                self.excuse_inbox(name, None);
            }
            Observation::FanoutAccepted { send, inboxes, .. } => {
                self.open.remove(&(entry.process.clone(), send.clone()));
                if let Some(fanout) = self.fanouts.get_mut(send) {
                    fanout.0 = *inboxes as usize;
                }
            }
            Observation::FanoutRejected { send, .. } | Observation::FanoutUnknown { send } => {
                self.open.remove(&(entry.process.clone(), send.clone()));
            }
            Observation::Delivered { inbox, send: Some(send), .. } if send.is_fanout() => {
                if let Some(fanout) = self.fanouts.get_mut(send) {
                    self.arrivals += u64::from(fanout.1.insert(inbox.clone()));
                }
            }
            Observation::Exchange(Exchange::Replying { reply, .. }) => {
                self.open.insert((entry.process.clone(), reply.clone()));
            }
            Observation::Rejected { send, .. }
            | Observation::Unknown { send }
            | Observation::Exchange(
                Exchange::Replied { send, .. }
                | Exchange::TimedOut { send }
                | Exchange::ReplyAccepted { reply: send }
                | Exchange::ReplyRejected { reply: send, .. }
                | Exchange::ReplyUnknown { reply: send },
            ) => {
                self.open.remove(&(entry.process.clone(), send.clone()));
            }
            Observation::Delivered { send: Some(send), .. } => {
                self.arrivals += u64::from(self.accepted.remove(send));
                self.undelivered.remove(send);
            }
            Observation::Deregistering { name, registration } => self.excuse_inbox(name, *registration),
            Observation::Deregistered { name, registration } => {
                let pending = self.pending_deregistrations.entry(name.clone()).or_default();
                if let Some(at) = pending.iter().position(|target| target == registration) {
                    pending.remove(at);
                }
            }
            // Deregistrations that target an earlier registration cannot affect this one.
            Observation::Registered { name, registration, .. } => {
                let pending = self.pending_deregistrations.entry(name.clone()).or_default();
                pending.retain(|target| target.is_none_or(|target| target >= *registration));
            }
            Observation::Job(JobEvent::Delivered(_)) => self.arrivals += 1,
            Observation::Job(JobEvent::Counted { queues, .. }) => {
                self.unfinished_jobs = queues.iter().map(|(queue, _, held)| (*queue, *held)).find(|queue| queue.1 > 0);
            }
            Observation::Died => self.open.retain(|(process, _)| *process != entry.process),
            _ => {}
        }
    }
}
