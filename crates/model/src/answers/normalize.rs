//! Removes from an answer what the log does not determine.

use restante_proto::bridge::BridgeInfo;
use restante_proto::job::search::{JobCursor, JobDetails};
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::cluster::Health;
use restante_proto::monitoring::explanation::Step;
use restante_proto::monitoring::overview::{Details, Item};
use restante_proto::request::query::{Answer, CursorInfo, QueueInfo, Rates, Scheduled, Stats};
use restante_proto::security::access::AccessAnswer;

use crate::answers::messages::PUBLISHES;

/// Blanks what the model does not predict, so that a server's answer and the model's can be compared:
///
/// - rates and the points of a history, which servers measure;
/// - the time until a bridge's buffer is full, which depends on rates, and the remotes, which each server has in its settings;
/// - the pollers of a queue, which servers report to each other;
/// - the next occurrences of a schedule, which a server computes from its zone data;
/// - ages, stalls and idle times, which grow between entries;
/// - the rest of a pause and the recent attempts of a task, which shrink between entries;
/// - the mutes that end by themselves, and the hash of a unique key, which can depend on its user;
/// - all of an explanation but the cause and the number of the messages of each wait;
/// - the cursor of a search, and the log index at which it began;
/// - presence changes, of which a server buffers the latest. Compare those with [`Event::Presence`](crate::Event);
/// - the order of a user's permissions and of the topics of scheduled publishes, and so the publishes on a page that
///   is not the last.
///
/// The order of an overview by rate is not predicted either, but the answer does not show how it was sorted.
pub fn normalize(answer: Answer) -> Answer {
    Normalizer { keeps_ages: false }.answer(answer)
}

pub(crate) fn without_hash(job: &mut JobDetails) {
    job.unique_key = job.unique_key.map(|_| 0);
}

/// Ages can be compared if the answer is as of the last entry.
#[derive(Clone, Copy)]
pub(crate) struct Normalizer {
    pub keeps_ages: bool,
}

impl Normalizer {
    pub fn answer(self, mut answer: Answer) -> Answer {
        match &mut answer {
            Answer::Queues(page) => page.items.iter_mut().for_each(|queue| self.queue(queue)),
            Answer::Queue(queue) => {
                queue.pollers.clear();
                self.queue(queue);
            }
            Answer::Jobs(page) => {
                page.jobs.iter_mut().for_each(without_hash);
                self.age(&mut page.as_of);
                page.next = page.next.map(|_| JobCursor::start(page.as_of));
            }
            Answer::JobDetails(job) => without_hash(job),
            Answer::Why(explanation) => {
                for wait in &mut explanation.waits {
                    wait.steps = Vec::from_iter(wait.steps.first().map(|it| Step::new(it.cause, it.queue.clone())));
                    wait.advice.clear();
                }
                explanation.waits.sort_by_key(|wait| (wait.steps.first().map(|first| first.cause), wait.messages));
            }
            Answer::Workers { consumers, pollers } => {
                consumers.items.iter_mut().for_each(|(_, consumer)| self.age(&mut consumer.stalled_ms));
                pollers.clear();
            }
            Answer::Tasks(tasks) if !self.keeps_ages => tasks.iter_mut().for_each(|it| {
                it.recent = Default::default();
                it.period = Default::default();
            }),
            Answer::Bridge(bridge) => self.bridge(bridge),
            Answer::Bridges(page) => page.items.iter_mut().for_each(|bridge| self.bridge(bridge)),
            Answer::Remotes(remotes) => remotes.clear(),
            Answer::Inbox(inbox) => self.stats(&mut inbox.stats),
            Answer::Topic(topic) => topic.log.iter_mut().for_each(|log| self.stats(&mut log.stats)),
            Answer::Consumers(page) => page.items.iter_mut().for_each(|consumer| self.age(&mut consumer.stalled_ms)),
            Answer::Cursors(page) => page.items.iter_mut().for_each(|cursor| self.cursor(cursor)),
            Answer::Sessions(page) => {
                page.items.iter_mut().flat_map(|it| &mut it.expires_in_ms).for_each(|it| self.age(it))
            }
            Answer::Schedule(schedule) => schedule.next.clear(),
            Answer::Schedules(page) => page.items.iter_mut().for_each(|schedule| schedule.next.clear()),
            Answer::Cursor(cursor) => self.cursor(cursor),
            Answer::Overview(overview) => {
                overview.rates = Rates::default();
                overview.items.iter_mut().for_each(|item| self.item(item));
            }
            Answer::Scheduled { items, next } => {
                let is_publish = |item: &Scheduled| matches!(item.to, Address::Topic(_) | Address::Broadcast);
                items.retain(|item| next.is_none() || !is_publish(item));
                items.sort_by_key(|item| is_publish(item).then(|| item.to.clone()));
                *next = next.map(|next| next.min((PUBLISHES, 0)));
            }
            Answer::Access(AccessAnswer::Identity(identity)) => identity.permissions.sort(),
            Answer::History(history) => {
                history.end = Default::default();
                history.points = Default::default();
            }
            // A server may take the problems from an earlier scan of the accounts.
            Answer::NamespaceStatus(status) => {
                status.health = Health::Healthy;
                status.headline = String::new();
                status.problems = Vec::new();
            }
            Answer::Presence(changes) => {
                changes.up_to = Default::default();
                changes.events = Default::default();
            }
            _ => {}
        }
        answer
    }

    fn age(self, millis: &mut u64) {
        if !self.keeps_ages {
            *millis = 0;
        }
    }

    fn stats(self, stats: &mut Stats) {
        stats.rates = Rates::default();
        stats.consumers = stats.consumers.saturating_sub(std::mem::take(&mut stats.pollers));
        stats.oldest_age_ms.iter_mut().for_each(|millis| self.age(millis));
    }

    fn queue(self, queue: &mut QueueInfo) {
        queue.paused_for_ms.take_if(|_| !self.keeps_ages);
        queue.mutes.retain(|mute| self.keeps_ages || mute.remaining_ms.is_none());
        self.stats(&mut queue.stats);
    }

    fn bridge(self, bridge: &mut BridgeInfo) {
        self.age(&mut bridge.waiting_ms);
        if let Some(source) = &mut bridge.source {
            source.full_in_ms = None;
            source.oldest_age_ms.iter_mut().for_each(|millis| self.age(millis));
        }
    }

    fn cursor(self, cursor: &mut CursorInfo) {
        self.age(&mut cursor.idle_ms);
        self.stats(&mut cursor.stats);
    }

    fn item(self, item: &mut Item) {
        self.stats(&mut item.stats);
        match &mut item.details {
            Details::Queue(queue) => queue.stalled_consumer.iter_mut().for_each(|it| self.age(&mut it.stalled_ms)),
            Details::Topic(topic) => topic.slowest_cursor.iter_mut().for_each(|cursor| self.cursor(cursor)),
            Details::Client(client) => {
                client.sent_per_minute = 0;
                self.age(&mut client.idle_ms);
            }
        }
    }
}
