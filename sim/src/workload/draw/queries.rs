//! Queries, with their pages and filters.

use std::collections::BTreeSet;

use restante_model::{Place, Role};
use restante_proto::job::dependencies::JobRef;
use restante_proto::job::search::{JobFilter, JobSearch};
use restante_proto::limits::usage::UsageQuery;
use restante_proto::messaging::retention::Start;
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::monitoring::history::Subject;
use restante_proto::monitoring::overview::{Listing, OverviewQuery, Sort};
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::access::AccessQuery;
use restante_proto::security::auth::Actor;
use restante_proto::{Name, Offset, limits};

use super::Draw;
use super::messages::KEYS;
use super::operations::ABSENT_BRIDGE;
use crate::plan::Feature::{self, AccessChanges, Delays, Jobs, Namespaces, Ordering, Retention, Schedules, Users};
use crate::workload::name;

/// Number of jobs in each queue whose details and dependencies are read at the end of a run.
const DESCRIBED_JOBS_MAX: usize = 8;

impl Draw<'_> {
    pub(super) fn query(&mut self) -> Query {
        let queues = self.on_queues();
        let topics = self.on_topics();
        let logs = self.on(Retention);
        let client = self.with_backlog(Role::Client);
        let queue = self.with_backlog(Role::Queue);
        let cursor = self.cursor();
        let retaining = self.name_where(Role::Client, |it| !it.inbox.retained.is_empty());
        let (subscriber, filter) = self.subscription();
        let subscriber_id = self.id(self.model.resolve(self.namespace, &subscriber).ok());
        let (job_queue, job) = self.job();
        let tasks = queues * self.on(Feature::Tasks);
        let limit = self.usually(&[1, 2, 3, 100, limits::QUERY_RESULTS_MAX as u32, 500], &[0, u32::MAX]);
        variant!(self, Query {
            2 * queues => Queues { after: self.after(Self::queue), limit },
            3 * queues => Queue(if self.chance(0.15) { self.dead_letter_queue() } else { queue }),
            2 * queues => Consumers {
                queue,
                after: self.after(|it| it.any(it.model.consumers.keys().copied())).flatten(),
                limit,
            },
            4 * queues => Peek { after: self.page_start(self.find(Role::Queue, &queue)), queue, limit },
            8 * queues * self.on(Jobs) => Job { queue: job_queue, id: job },
            12 * tasks => Jobs(self.job_search(limit)),
            8 * tasks => JobDetails(self.job_ref()),
            3 * tasks => JobQueues(job),
            3 * tasks => Tasks(self.queue()),
            20 * self.on_incidents() => Why(self.why_subject()),
            3 * self.on_incidents() => Workers { after: self.after(Self::worker_position), limit },
            8 * queues * self.on(Feature::Dependencies) => Dependencies {
                job: self.dependent(),
                from: self.usually(&[0, 0, 0, 1, 2], &[u32::MAX]),
                limit,
                with_results: self.chance(0.7),
            },
            2 * self.on(Schedules) => Schedules { after: self.after(Self::schedule_name), limit },
            4 * self.on(Feature::Releases) => Releases { after: self.after(Self::release), limit },
            4 * self.on(Schedules) => Schedule(self.schedule_name()),
            logs * (1 + 4 * self.on(Ordering)) => LastWithKey { topic: cursor.topic, key: self.key().to_owned() },
            3 => Inbox(client),
            2 * topics => Topic(self.log_name()),
            3 * topics => Subscriptions {
                of: if self.chance(0.4) { subscriber } else { self.address() },
                after: self.after(|_| (subscriber_id, filter)),
                limit,
            },
            5 * logs => Read {
                topic: if self.is_odd() { self.topic() } else { cursor.topic.clone() },
                start: self.start(&cursor.topic),
                cursor: self.maybe(0.2, |_| cursor),
                limit,
            },
            2 * logs => Cursors { topic: cursor.topic, after: self.after(Self::cursor_name), limit },
            2 * logs => Cursor { topic: cursor.topic, name: cursor.name },
            4 * self.on(Delays) => Scheduled {
                to: self.maybe(0.5, |it| it.scheduled().0),
                after: self.after(Self::scheduled_position).flatten(),
                limit,
            },
            2 * self.on(Feature::LastValues) => Sessions { after: self.after(Self::client), limit },
            2 * self.on(Feature::LastValues) => LastValue(self.topic()),
            2 * self.on(Feature::LastValues) => LastValues {
                branch: name(self.usually(&[">", "jobs.>"], &["jobs.*"])),
                recursive: self.chance(0.5),
                after: self.after(Self::filter),
                limit,
            },
            12 * self.on(Feature::Amqp) => Routing(self.routing_query(limit).into()),
            2 * self.on(Feature::Bridges) => Bridge(name(ABSENT_BRIDGE)),
            self.on(Feature::Bridges) => Bridges { after: None, limit },
            self.on(Feature::Bridges) => Remotes,
            1 => Totals,
            3 * (self.on(Users) + self.on(AccessChanges) + self.on(Namespaces)) => Access(self.access_query(limit)),
            4 => Overview(self.overview(limit)),
            1 => History { subject: self.subject(), points: self.usually(&[1, 3], &[0]) },
            1 => Quotas,
            5 => Usage(self.usage_query(limit)),
            1 => NamespaceStatus,
            3 => Clients { after: self.after(Self::client), limit },
            2 * topics => Topics { after: self.after(Self::topic), limit },
            2 * topics => Subscribers { topic: self.topic(), after: self.after(|_| subscriber_id), limit },
            4 => Backlog { after: self.page_start(self.find(Role::Client, &client)), client, limit },
            2 => Retained { after: self.page_start(self.find(Role::Client, &retaining)), client: retaining, limit },
            3 => Presence { since: self.maybe(0.8, Self::presence_cursor) },
        })
    }

    /// The first page of every query, for everything in the namespace and every job that it ever had.
    pub(in crate::workload) fn every_query(&self) -> Vec<Query> {
        let model = self.model;
        let limit = limits::QUERY_RESULTS_MAX as u32;
        let mut all = Vec::new();
        let Some(tenant) = model.namespaces.get(&self.namespace) else { return all };
        let names = |role| self.all(role).map(|it| it.name.clone());
        let topics = || tenant.topics.keys().chain(&self.swarm.topics).cloned().collect::<BTreeSet<_>>();
        let cursors =
            self.all(Role::Topic).flat_map(|log| log.topic.cursors.keys().map(|it| (log.name.clone(), it.clone())));
        let events = self.history.ledger.iter().flat_map(|it| &it.steps).flat_map(|it| &it.events);
        let jobs = BTreeSet::from_iter(events.filter_map(|event| match event.place()? {
            Place { address: Address::Queue(queue), namespace, .. } if *namespace == self.namespace => {
                Some((queue.clone(), event.message()?.id))
            }
            _ => None,
        }));
        let of_tasks = || names(Role::Queue).filter(|_| self.plan.has(Feature::Tasks));
        let search = |queue, limit| Box::new(JobSearch { queue, filter: JobFilter::default(), from: None, limit });
        let described = |feature| {
            let known = names(Role::Queue).filter(move |_| self.plan.has(feature));
            known.flat_map(move |queue| {
                let found = self
                    .jobs_in(&queue, Vec::new())
                    .into_iter()
                    .filter(move |it| feature == Feature::Tasks || it.wait.is_some());
                found.take(DESCRIBED_JOBS_MAX).map(move |job| JobRef { queue: queue.clone(), id: job.info.id })
            })
        };
        let explained = names(Role::Queue)
            .map(WhySubject::Queue)
            .chain(names(Role::Client).map(WhySubject::Inbox))
            .chain(described(Feature::Tasks).map(WhySubject::Job));
        let schedules = model.schedules.values().filter(|it| it.owner.namespace == self.namespace);
        let subscribers = self.all(Role::Client).chain(self.all(Role::Queue)).map(|it| it.place().address);
        let overviews = [Listing::Queues, Listing::Topics, Listing::Clients].map(|listing| OverviewQuery {
            listing,
            name: None,
            search: String::new(),
            has_backlog: false,
            is_dead_letter_queue: None,
            sort: Sort::Name,
            descending: false,
            offset: 0,
            limit,
        });
        let access = [
            AccessQuery::Users { after: None, limit },
            AccessQuery::Roles { after: None, limit },
            AccessQuery::Tokens { user: None, after: None, limit },
            AccessQuery::Namespaces { after: None, limit },
        ];
        /// Each arm is `item in items => Variant fields`, and every variant needs one.
        macro_rules! every {
            ($($($item:pat in $items:expr)? => $variant:ident $({ $($named:tt)* })? $(( $($unnamed:tt)* ))?,)+) => {
                $($(for $item in $items)? { all.push(Query::$variant $({ $($named)* })? $(( $($unnamed)* ))?) };)+
                let _ = |query: Query| match query { $(Query::$variant { .. })|+ => () };
            };
        }
        every! {
            => Queues { after: None, limit },
            queue in names(Role::Queue) => Queue(queue),
            queue in names(Role::Queue) => Consumers { queue, after: None, limit },
            queue in names(Role::Queue) => Peek { queue, after: Offset(0), limit: 1 },
            (queue, id) in jobs => Job { queue, id },
            search in of_tasks().flat_map(|it| [search(it.clone(), 0), search(it, limit)]) => Jobs(search),
            queue in of_tasks() => Tasks(queue),
            job in described(Feature::Tasks) => JobDetails(job),
            job in described(Feature::Tasks) => JobQueues(job.id),
            job in described(Feature::Dependencies) => Dependencies { job, from: 0, limit, with_results: true },
            subject in explained => Why(subject),
            => Workers { after: None, limit },
            => Schedules { after: None, limit },
            _ in 0..self.on(Feature::Releases) => Releases { after: None, limit },
            schedule in schedules => Schedule(schedule.name.clone()),
            => Scheduled { to: None, after: None, limit },
            => Clients { after: None, limit },
            client in names(Role::Client) => Inbox(client),
            client in names(Role::Client) => Backlog { client, after: Offset(0), limit: 1 },
            client in names(Role::Client) => Retained { client, after: Offset(0), limit },
            of in subscribers => Subscriptions { of, after: None, limit },
            => Presence { since: None },
            => Sessions { after: None, limit },
            => Topics { after: None, limit },
            topic in topics() => Topic(topic),
            topic in topics() => Subscribers { topic, after: None, limit },
            topic in tenant.last_values.keys() => LastValue(topic.clone()),
            => LastValues { branch: name(">"), recursive: true, after: None, limit },
            topic in names(Role::Topic) => Read { topic, start: Start::Earliest, cursor: None, limit: 1 },
            (topic, key) in names(Role::Topic).flat_map(|it| KEYS.map(|key| (it.clone(), key.to_owned()))) => LastWithKey { topic, key },
            topic in names(Role::Topic) => Cursors { topic, after: None, limit },
            (topic, name) in cursors => Cursor { topic, name },
            query in overviews => Overview(query),
            query in access => Access(query),
            query in [UsageQuery::Namespace, UsageQuery::Accounts { after: None, limit }] => Usage(query),
            => History { subject: Subject::Namespace, points: 1 },
            => NamespaceStatus,
            query in self.every_routing_query(limit) => Routing(query.into()),
            _ in 0..self.on(Feature::Bridges) => Bridge(name(ABSENT_BRIDGE)),
            _ in 0..self.on(Feature::Bridges) => Bridges { after: None, limit },
            _ in 0..self.on(Feature::Bridges) => Remotes,
            => Quotas,
            => Totals,
        }
        all
    }

    /// Where a page starts. Most are first pages.
    fn after<T>(&mut self, draw: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.maybe(0.3, draw)
    }

    /// Where the second page of the scheduled messages may start.
    fn scheduled_position(&mut self) -> Option<(u64, u64)> {
        let first = Query::Scheduled { to: None, after: None, limit: self.pick(&[1, 2]) };
        let answer = self.model.answer(&Actor { namespace: self.namespace, subject: None }, &first).ok()?;
        if let Answer::Scheduled { next, .. } = restante_model::normalize(answer) { next } else { None }
    }

    fn presence_cursor(&mut self) -> u64 {
        self.model.id_base.0 + self.model.applied.saturating_sub(self.pick(&[0, 0, 5, 50]))
    }

    fn usage_query(&mut self, limit: u32) -> UsageQuery {
        let (user, resource, key) = self.object();
        variant!(self, UsageQuery {
            1 => Namespace,
            2 => Accounts { after: self.after(|_| user), limit },
            3 => Objects { user, resource, after: self.after(|_| key), limit },
        })
    }

    fn access_query(&mut self, limit: u32) -> AccessQuery {
        variant!(self, AccessQuery {
            1 => Users { after: self.after(Self::user), limit },
            1 => User(self.user()),
            1 => Roles { after: self.after(Self::role), limit },
            1 => Role(self.role()),
            2 => Tokens {
                user: self.maybe(0.5, Self::user),
                after: self.after(|it| (it.user(), it.token_id())),
                limit,
            },
            1 => Namespaces { after: self.after(Self::namespace_name), limit },
            1 => Namespace(self.namespace_name()),
            1 => Identity,
            2 => Objects { user: self.maybe(0.6, Self::user), after: self.maybe(0.3, Self::shared_object).flatten(), limit },
            1 => HasPasswordHash { user: self.user(), hash: self.password_hash() },
            2 => Check { user: self.maybe(0.5, Self::user), permission: self.permission() },
        })
    }

    fn overview(&mut self, limit: u32) -> OverviewQuery {
        let listing = variant!(self, Listing { self.on_queues() => Queues, self.on_topics() => Topics, 1 => Clients, });
        let name: fn(&mut Self) -> Name = match listing {
            Listing::Queues => Self::queue,
            Listing::Topics => Self::topic,
            Listing::Clients => Self::client,
        };
        OverviewQuery {
            listing,
            name: self.maybe(0.2, name),
            search: self.maybe(0.3, |it| it.pick(&["AN", "jobs", "/", " "])).unwrap_or_default().to_owned(),
            has_backlog: self.chance(0.25),
            is_dead_letter_queue: self.maybe(0.25, |it| it.chance(0.5)),
            sort: variant!(self, Sort { 2 => Name, 2 => Depth, 1 => Age, 1 => Rate, 1 => Stall, 1 => Lag, }),
            descending: self.chance(0.5),
            offset: self.pick(&[0, 0, 0, 1, 2]),
            limit,
        }
    }

    fn subject(&mut self) -> Subject {
        variant!(self, Subject {
            1 => Cluster,
            1 => Namespace,
            self.on_queues() => Queue(self.queue()),
            self.on_topics() => Topic(self.topic()),
            1 => Client(self.client()),
        })
    }
}
