//! What queries return.

mod access;
mod bridges;
mod connections;
pub(crate) mod jobs;
mod messages;
pub(crate) mod normalize;
mod overview;
mod routing;
mod schedules;
mod sessions;
mod statistics;
mod usage;
mod why;

use std::collections::BTreeMap;

use bytes::Bytes;
use restante_proto::bridge::end_name;
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::cluster::{Health, NamespaceStatus};
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::monitoring::history;
use restante_proto::request::query::{Answer, ConsumerInfo, Page, PresenceChanges, Query, Subscription};
use restante_proto::security::auth::{Actor, AuthFailure};
use restante_proto::security::ownership::SharedObject;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::wire::client::{Delivery, Subscriber};
use restante_proto::{ConsumerId, ErrorCode, Id, Name, NamespaceId, Offset, Timestamp, limits};

pub use self::normalize::normalize;
use crate::state::ensure;
use crate::{Binding, Destination, Kept, Model, Owner, Place, Role, Stored, covers, needs};

/// The messages that accompany an answer, with their contents.
pub type Messages = Vec<(Delivery, Bytes)>;

/// The first `limit` items, but at least one and at most `max`.
pub(crate) fn page<T>(items: impl IntoIterator<Item = T>, limit: u32, max: usize) -> Page<T> {
    let mut items = items.into_iter();
    Page { items: items.by_ref().take((limit as usize).clamp(1, max)).collect(), more: items.next().is_some() }
}

impl Model {
    /// Like [`Self::answer_with_messages`], without the messages.
    ///
    /// # Errors
    /// The same.
    pub fn answer(&self, actor: &Actor, query: &Query) -> Result<Answer, ErrorCode> {
        self.answer_with_messages(actor, query).map(|(answer, _)| answer)
    }

    /// Answers a query as of the last entry. Compare answers after [`normalize`]. A server may end a page early, and
    /// leaves
    /// out of a read the messages that have expired since that entry.
    ///
    /// # Errors
    /// The actor lacks a permission, or what the query names does not exist.
    pub fn answer_with_messages(&self, actor: &Actor, query: &Query) -> Result<(Answer, Messages), ErrorCode> {
        let namespace = actor.namespace;
        ensure(self.namespaces.contains_key(&namespace), ErrorCode::Unauthenticated(AuthFailure::Revoked))?;
        self.authorize(actor, &needs::query(query))?;
        match query {
            Query::Peek { queue, .. } | Query::Job { queue, .. } => self.check_exclusive_user(actor, queue)?,
            Query::Scheduled { to: Some(Address::Queue(queue)), .. } => self.check_exclusive_user(actor, queue)?,
            Query::Jobs(search) => self.check_exclusive_user(actor, &search.queue)?,
            Query::JobDetails(job) | Query::Dependencies { job, .. } | Query::Why(WhySubject::Job(job)) => {
                self.check_exclusive_user(actor, &job.queue)?
            }
            _ => {}
        }
        let answer = match query {
            Query::Peek { queue, after, limit } => {
                return Ok(self.shown_queue(namespace, queue)?.peek(*after, *limit, self.now));
            }
            Query::Backlog { client, after, limit } => {
                return Ok(self.usable_inbox(actor, self.client(namespace, client)?)?.backlog(*after, *limit));
            }
            Query::Retained { client, after, limit } => {
                return Ok(self.usable_inbox(actor, self.client(namespace, client)?)?.retained(*after, *limit));
            }
            Query::Scheduled { to, after, limit } => return self.list_scheduled(actor, to.as_ref(), *after, *limit),
            Query::Read { topic, start, cursor, limit } => {
                let log = self.topic_log(namespace, topic)?;
                cursor.iter().try_for_each(|cursor| self.open_cursor(&Owner::of(actor), cursor).map(drop))?;
                if cursor.is_some() && self.paused_at.is_some() {
                    let next = Bookmark { log: log.id, after: log.position(*start)? };
                    return Ok((Answer::Read { next, missed: 0, end: next.after }, Vec::new()));
                }
                return Ok(log.read(log.position(*start)?, *limit));
            }
            Query::LastValue(topic) => {
                let Kept { message, .. } =
                    self.namespaces[&namespace].last_values.get(topic).ok_or(ErrorCode::NoLastValue)?;
                return Ok((
                    Answer::LastValue,
                    vec![(Stored::new(message.clone()).delivery(Offset(0)), message.content.clone())],
                ));
            }
            Query::LastValues { branch, recursive, after, limit } => {
                let items = self.list_last_values(actor, branch, *recursive, after.as_ref())?;
                Answer::LastValues(page(items, *limit, limits::QUERY_RESULTS_MAX))
            }
            Query::Sessions { after, limit } => {
                let sessions = self.visible(actor, Role::Client, after.as_ref()).filter_map(|it| self.session_info(it));
                Answer::Sessions(page(sessions, *limit, limits::QUERY_RESULTS_MAX))
            }
            Query::Queue(name) => Answer::Queue(self.queue_info(&self.shown_queue(namespace, name)?).into()),
            Query::Job { queue, id } => Answer::Job(self.job_details(actor, queue, *id)?.info.into()),
            Query::JobDetails(job) => Answer::JobDetails(self.job_details(actor, &job.queue, job.id)?.into()),
            Query::Jobs(search) => Answer::Jobs(self.first_page(actor, search)?),
            Query::JobQueues(id) => {
                Answer::JobQueues(page(self.job_queues(actor, *id), u32::MAX, limits::QUERY_RESULTS_MAX))
            }
            Query::Dependencies { job, from, limit, with_results } => {
                let items = self.list_dependencies(actor, job, *with_results)?.into_iter().skip(*from as usize);
                Answer::Dependencies(page(items, *limit, limits::QUERY_RESULTS_MAX))
            }
            Query::Tasks(queue) => Answer::Tasks(self.tasks(self.queue(namespace, queue)?)),
            Query::LastWithKey { topic, key } => return self.topic_log(namespace, topic)?.last_with_key(key),
            Query::Releases { after, limit } => {
                Answer::Releases(page(self.list_releases(actor, *after), *limit, limits::RELEASES_PER_PAGE_MAX))
            }
            Query::Schedule(name) => Answer::Schedule(self.describe_schedule(actor, name)?.into()),
            Query::Schedules { after, limit } => {
                Answer::Schedules(page(self.list_schedules(actor, after.as_ref()), *limit, limits::QUERY_RESULTS_MAX))
            }
            Query::Inbox(name) => Answer::Inbox(self.inbox_info(self.client(namespace, name)?).into()),
            Query::Topic(name) => Answer::Topic(self.topic_details(namespace, name)?.into()),
            Query::Cursor { topic, name } => Answer::Cursor(
                self.cursor_info(self.topic_log(namespace, topic)?, name).ok_or(ErrorCode::NoSuchCursor)?,
            ),
            Query::Queues { after, limit } => {
                let queues = self.visible(actor, Role::Queue, after.as_ref()).map(|queue| self.queue_info(queue));
                Answer::Queues(page(queues, *limit, limits::QUERY_RESULTS_MAX))
            }
            Query::Clients { after, limit } => {
                let clients = self.visible(actor, Role::Client, after.as_ref()).map(|it| self.client_info(it.id));
                Answer::Clients(page(clients, *limit, limits::QUERY_NAMES_MAX))
            }
            Query::Topics { after, limit } => {
                let names = self.visible_topics(actor).filter(|name| Some(*name) > after.as_ref());
                Answer::Topics(page(
                    names.map(|name| self.topic_info(namespace, name)),
                    *limit,
                    limits::QUERY_NAMES_MAX,
                ))
            }
            Query::Consumers { queue, after, limit } => {
                let age = |id| self.id_base.strip(id);
                let ids = self.consumers_of(self.queue(namespace, queue)?.id).into_iter();
                let consumers = ids.filter(|id| Some(age(*id)) > after.map(age)).map(|id| self.consumer_info(id));
                Answer::Consumers(page(consumers, *limit, limits::QUERY_RESULTS_MAX))
            }
            Query::Workers { after, limit } => {
                let consumers = page(self.list_workers(actor, after.as_ref()), *limit, limits::QUERY_RESULTS_MAX);
                Answer::Workers { consumers, pollers: Vec::new() }
            }
            Query::Bridge(name) => {
                let info = self.client(namespace, &end_name(name)?).ok().and_then(|it| self.bridge_info(it));
                Answer::Bridge(info.ok_or(ErrorCode::NoSuchBridge)?.into())
            }
            Query::Bridges { after, limit } => {
                Answer::Bridges(page(self.list_bridges(actor, after.as_ref()), *limit, limits::QUERY_RESULTS_MAX))
            }
            Query::Remotes => Answer::Remotes(Vec::new()),
            Query::Why(subject) => Answer::Why(self.explain(actor, subject)?),
            Query::Cursors { topic, after, limit } => {
                let log = self.topic_log(namespace, topic)?;
                let names = log.topic.cursors.keys().filter(|name| Some(*name) > after.as_ref());
                Answer::Cursors(page(
                    names.filter_map(|name| self.cursor_info(log, name)),
                    *limit,
                    limits::QUERY_RESULTS_MAX,
                ))
            }
            Query::Subscriptions { of, after, limit } => {
                let mut all = self.list_subscriptions(actor, of)?;
                all.retain(|it| Some((it.subscriber_id, it.filter.clone())) > *after);
                Answer::Subscriptions(page(all, *limit, limits::QUERY_RESULTS_MAX))
            }
            Query::Subscribers { topic, after, limit } => {
                Answer::Subscribers(page(self.list_subscribers(actor, topic, *after)?, *limit, limits::QUERY_NAMES_MAX))
            }
            Query::Totals => Answer::Totals {
                counters: self.counters,
                idempotency_keys: self.destinations.keys().map(|id| self.key_count(*id)).sum(),
                idempotency_window_ms: self.quotas.idempotency_window_ms,
            },
            Query::Usage(query) => Answer::Usage(self.answer_usage(actor, query)),
            Query::Routing(query) => Answer::Routing(self.answer_routing(actor, query)?.into()),
            Query::Quotas => Answer::Quotas(self.quotas),
            Query::Access(query) => Answer::Access(self.answer_access(actor, query)?),
            Query::Overview(query) => Answer::Overview(self.overview(actor, query)),
            Query::History { subject, .. } => Answer::History(self.history(namespace, subject)?),
            Query::NamespaceStatus => {
                let info = self.namespace_info(namespace);
                let health = Health::Healthy;
                let headline = String::new();
                let problems = Vec::new();
                let namespace = info.name;
                let stored_bytes = info.stored_bytes;
                Answer::NamespaceStatus(NamespaceStatus { namespace, health, headline, problems, stored_bytes })
            }
            Query::Presence { .. } => Answer::Presence(PresenceChanges { up_to: 0, events: None }),
        };
        Ok((answer, Messages::new()))
    }

    /// A queue, or the default dead-letter queue of one as it will be created, with the id 0.
    fn shown_queue(&self, namespace: NamespaceId, name: &Name) -> Result<Destination, ErrorCode> {
        self.queue(namespace, name).cloned().or_else(|missing| {
            let origin = name.strip_suffix(".dlq").and_then(|origin| self.queue(namespace, origin).ok());
            let origin = origin.filter(|origin| self.dead_letter_queue(origin) == *name).ok_or(missing)?;
            let mut queue = Destination::new(Id(0), origin.account.clone(), Role::Queue, name.clone());
            queue.queue.settings = Self::dead_letter_settings();
            Ok(queue)
        })
    }

    /// The clients or queues that the actor may see, in name order.
    fn visible(&self, actor: &Actor, role: Role, after: Option<&Name>) -> impl Iterator<Item = &Destination> {
        let visible = self.all(actor.namespace, role).filter(|it| Some(&it.name) > after && self.is_visible(actor, it));
        BTreeMap::from_iter(visible.map(|it| (&it.name, it))).into_values()
    }

    /// The consumers of the queues that the actor may see, by the name of their queue and then by age.
    fn list_workers(&self, actor: &Actor, after: Option<&(Name, ConsumerId)>) -> Vec<(Name, ConsumerInfo)> {
        let after = after.map(|(queue, id)| (queue, self.id_base.strip(*id)));
        let mut workers = Vec::new();
        for of in self.visible(actor, Role::Queue, None) {
            let ids = self.consumers_of(of.id).into_iter();
            let following = ids.filter(|id| Some((&of.name, self.id_base.strip(*id))) > after);
            workers.extend(following.map(|id| (of.name.clone(), self.consumer_info(id))));
        }
        workers
    }

    fn visible_topics(&self, actor: &Actor) -> impl Iterator<Item = &Name> {
        self.namespaces[&actor.namespace]
            .topics
            .keys()
            .filter(|name| self.permits(actor, Action::Monitor, Kind::Topic, name))
    }

    /// The inboxes and queues that subscribe to a topic by name.
    fn subscribers(&self, namespace: NamespaceId, topic: &Name) -> impl Iterator<Item = &Destination> {
        let key = (topic.clone(), Binding::Topic);
        self.destinations.values().filter(move |it| it.namespace == namespace && it.subscriptions.contains_key(&key))
    }

    fn list_subscribers(&self, actor: &Actor, topic: &Name, after: Option<Id>) -> Result<Vec<Subscriber>, ErrorCode> {
        self.topic_id(actor.namespace, topic)?;
        let is_listed = |it: &Destination| it.role == Role::Client && self.is_visible(actor, it);
        ensure(after.is_none_or(|id| self.destinations.get(&id).is_some_and(is_listed)), ErrorCode::RegistrationEnded)?;
        let clients = self.subscribers(actor.namespace, topic).filter(|it| is_listed(it) && Some(it.id) > after);
        Ok(clients.map(|client| Subscriber { name: client.name.clone(), registration: client.id }).collect())
    }

    fn list_subscriptions(&self, actor: &Actor, of: &Address) -> Result<Vec<Subscription>, ErrorCode> {
        if let Address::Inbox(_) | Address::Queue(_) = of {
            self.resolve(actor.namespace, of)?;
        }
        let mut found = Vec::new();
        // The queue of a direct reply-to is in no listing, but can be asked for by its name.
        let is_named = |it: &Destination| it.namespace == actor.namespace && it.place().address == *of;
        for destination in self.destinations.values().filter(|it| is_named(it) || self.is_visible(actor, it)) {
            for ((filter, _), subscribed) in destination.subscriptions.iter() {
                let Place { id: subscriber_id, address: subscriber, .. } = destination.place();
                if subscriber == *of || matches!(of, Address::Topic(topic) if covers(filter, topic)) {
                    let when_full = self.shown_policy(subscribed, filter);
                    let suspended = self.is_suspended(subscribed, destination, filter);
                    let object = SharedObject::Subscription { subscriber: subscriber.clone(), filter: filter.clone() };
                    found.push(Subscription {
                        owners: self.owners_of(actor.namespace, &object),
                        subscriber,
                        subscriber_id,
                        filter: filter.clone(),
                        when_full,
                        suspended,
                        is_stated: subscribed.is_stated,
                    });
                }
            }
        }
        Ok(found)
    }

    /// Servers measure the points of a history, so only the existence of its subject is predicted.
    fn history(&self, namespace: NamespaceId, subject: &history::Subject) -> Result<history::History, ErrorCode> {
        match subject {
            history::Subject::Cluster | history::Subject::Namespace => {}
            history::Subject::Queue(name) => _ = self.queue(namespace, name)?,
            history::Subject::Topic(name) => _ = self.topic_id(namespace, name)?,
            history::Subject::Client(name) => _ = self.client(namespace, name)?,
        }
        Ok(history::History { interval_ms: history::INTERVAL_MS, end: Timestamp(0), points: Vec::new() })
    }
}
