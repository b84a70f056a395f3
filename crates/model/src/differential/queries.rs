//! Draws the queries that the state machine answers. Histories and presence changes are the broker's.

use restante_proto::Offset;
use restante_proto::limits::usage::UsageQuery;
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::overview::{Listing, OverviewQuery, Sort};
use restante_proto::request::query::Query;
use restante_proto::security::access::AccessQuery;

use super::draw::Draw;

impl Draw<'_> {
    pub(super) fn query(&self) -> Query {
        let dice = self.dice;
        let limit = self.limit();
        let after = Offset(self.dice.below(3));
        let topic = self.log();
        let client = self.inbox().map(|client| client.id).filter(|_| dice.one_in(3));
        match dice.below(64) {
            46.. => self.job_query(),
            44 | 45 => Query::Releases { after: self.release().filter(|_| dice.one_in(4)), limit },
            32 => Query::Schedules { after: dice.rarely(|| self.schedule_name()), limit },
            33 | 34 => Query::Schedule(self.schedule_name()),
            35 => Query::LastWithKey { topic, key: dice.pick(&["x", "y", "z"]).to_owned() },
            36 | 37 => Query::Queue(self.queue()),
            38.. => {
                let (queue, id) = self.job();
                Query::Job { queue, id }
            }
            28 => Query::Sessions { after: dice.rarely(|| self.client()), limit },
            29 => Query::LastValue(self.topic()),
            30 | 31 => Query::LastValues {
                branch: dice.name(&[">", ">", "a.>", "a.b.>", "a"]),
                recursive: self.flag(),
                after: dice.rarely(|| self.filter()),
                limit,
            },
            24.. => {
                let (user, resource, after) = self.object();
                let accounts = UsageQuery::Accounts { after: dice.rarely(|| user.clone()), limit };
                Query::Usage(dice.pick(&[
                    UsageQuery::Namespace,
                    accounts,
                    UsageQuery::Objects { user, resource, after, limit },
                ]))
            }
            0 => Query::Queues { after: dice.rarely(|| self.queue()), limit },
            1 => Query::Queue(self.dice.name(&["jobs", "jobs.dlq", "jobs.dlq.dlq"])),
            2 => Query::Consumers {
                queue: self.queue(),
                after: self.consumer().map(|(id, _)| id).filter(|_| self.flag()),
                limit,
            },
            3 | 4 => Query::Peek { queue: self.queue(), after, limit },
            5 => Query::Inbox(self.client()),
            6 => Query::Topic(topic),
            7 => Query::Subscriptions {
                of: dice.rarely(|| Address::Topic(topic)).unwrap_or_else(|| self.address()),
                after: client.map(|id| (id, self.filter())),
                limit,
            },
            8 | 9 => Query::Read {
                topic,
                start: self.start(),
                cursor: self.open_cursor().map(|(cursor, _)| cursor).filter(|_| self.flag()),
                limit,
            },
            10 => Query::Cursors { topic, after: dice.rarely(|| self.cursor()), limit },
            11 => Query::Cursor { topic, name: self.cursor() },
            12 => Query::Scheduled {
                to: dice.maybe(|| self.address()),
                after: client.map(|id| (self.model.id_base.strip(id).0, 0)),
                limit,
            },
            13 => dice.pick(&[Query::Totals, Query::Totals, Query::Quotas]),
            14 => Query::Clients { after: dice.rarely(|| self.client()), limit },
            15 => Query::Topics { after: dice.rarely(|| topic), limit },
            16 => Query::Subscribers { topic, after: client, limit },
            17 => Query::Retained { client: self.client(), after, limit },
            18 => Query::Overview(OverviewQuery::new(
                dice.pick(&[Listing::Queues, Listing::Topics, Listing::Clients]),
                Sort::Name,
            )),
            _ => Query::Access(self.access_query()),
        }
    }

    fn access_query(&self) -> AccessQuery {
        let dice = self.dice;
        let limit = self.limit();
        match dice.below(12) {
            0 if dice.one_in(2) => {
                let all = self
                    .model
                    .namespaces
                    .get(&self.actor.namespace)
                    .map(|_| self.model.shared_objects(self.actor.namespace));
                let after = dice.choose(all.unwrap_or_default()).filter(|_| self.flag());
                AccessQuery::Objects { user: dice.maybe(|| self.user()), after, limit }
            }
            0 => AccessQuery::Users { after: dice.rarely(|| self.user()), limit },
            1 if dice.one_in(2) => AccessQuery::HasPasswordHash { user: self.user(), hash: "imported".into() },
            1 => AccessQuery::User(self.user()),
            2 => AccessQuery::Roles { after: dice.rarely(|| self.role()), limit },
            3 => AccessQuery::Role(self.role()),
            4 => AccessQuery::Tokens {
                user: dice.maybe(|| self.user()),
                after: dice.rarely(|| (self.user(), self.token().id())),
                limit,
            },
            5 | 6 => AccessQuery::Namespaces { after: dice.rarely(|| self.namespace()), limit },
            7 => AccessQuery::Namespace(self.namespace()),
            8 => AccessQuery::Identity,
            _ => AccessQuery::Check { user: dice.rarely(|| self.user()), permission: self.permission() },
        }
    }
}
