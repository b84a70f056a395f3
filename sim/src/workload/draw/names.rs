//! Names, filters, ids and offsets.

use restante_model::{Destination, Role};
use restante_proto::limits::usage::{AccountUser, ObjectKey, Resource};
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::retention::{Bookmark, OpenCursor, Start};
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::default_dead_letter_queue;
use restante_proto::{Epoch, Id, Name, Offset};

use super::Draw;
use crate::history::RESERVED_CURSOR;
use crate::plan::Feature::{Families, Multicast, Queues, Retention, Retries, StaleHandles, Topics, Users};
use crate::workload::name;

impl<'a> Draw<'a> {
    pub(super) fn all(&self, role: Role) -> impl Iterator<Item = &'a Destination> + use<'a> {
        self.model.all(self.namespace, role)
    }

    pub(super) fn find(&self, role: Role, name: &str) -> Option<&'a Destination> {
        self.model.find(self.namespace, role, name)
    }

    fn pool(&self, role: Role) -> &'a [Name] {
        match role {
            Role::Queue => &self.swarm.queues,
            Role::Topic => &self.swarm.topics,
            Role::Client | Role::ReplyInbox | Role::Anonymous => &self.swarm.clients,
        }
    }

    /// Mostly the name of a destination that `fits`, or else of one that exists.
    pub(super) fn name_where(&mut self, role: Role, fits: impl Fn(&Destination) -> bool) -> Name {
        let fitting = self.any(self.all(role).filter(|it| fits(it))).filter(|_| self.chance(0.8));
        let existing = fitting.or_else(|| self.any(self.all(role)).filter(|_| self.chance(0.8)));
        let other = if self.chance(0.6) { name("missing") } else { self.pick(self.pool(role)) };
        existing.map_or(other, |it| it.name.clone())
    }

    /// Mostly the name of a destination that holds messages.
    pub(super) fn with_backlog(&mut self, role: Role) -> Name {
        self.name_where(role, |it| !it.messages.is_empty())
    }

    fn missing(&self, role: Role) -> Vec<&'a Name> {
        self.pool(role).iter().filter(|name| self.find(role, name).is_none()).collect()
    }

    /// The weight of creating a destination. It is high while some are missing, so that deletions are undone soon.
    pub(super) fn demand(&self, role: Role) -> u32 {
        2 + 12 * self.missing(role).len() as u32
    }

    /// Mostly a name that is free.
    pub(super) fn new_name(&mut self, role: Role) -> Name {
        match role {
            Role::Client if self.is_odd() => name(self.pick(&[ANONYMOUS, "$auto-1"])),
            Role::Queue if self.is_odd() => self.dead_letter_queue(),
            _ => self.any(self.missing(role)).cloned().unwrap_or_else(|| self.pick(self.pool(role))),
        }
    }

    pub(super) fn dead_letter_queue(&mut self) -> Name {
        let role = self.pick(&[Role::Client, Role::Queue]);
        default_dead_letter_queue(&self.pick(self.pool(role)), role == Role::Client)
    }

    pub(super) fn client(&mut self) -> Name {
        self.name_where(Role::Client, |_| true)
    }

    pub(super) fn sender(&mut self) -> Name {
        if self.chance(0.3) { name(ANONYMOUS) } else { self.client() }
    }

    pub(super) fn queue(&mut self) -> Name {
        self.name_where(Role::Queue, |it| !it.name.ends_with(".dlq"))
    }

    pub(super) fn topic(&mut self) -> Name {
        self.pick(&self.swarm.topics)
    }

    /// A topic to publish to. Some runs that have denials anyway also try those under `$SYS`.
    pub(super) fn published_topic(&mut self) -> Name {
        match self.plan.seed.is_multiple_of(5) && self.uses(Users, 0.05) {
            true => name(self.pick(&["$SYS.broker.version", "$SYS.broker.connection.ann.state"])),
            false => self.topic(),
        }
    }

    pub(super) fn server(&mut self) -> Name {
        name(&self.usually(&self.plan.servers, &["nowhere".to_owned()]))
    }

    /// A topic of the pool, in which some levels may be wildcards.
    pub(in crate::workload) fn filter(&mut self) -> Name {
        let topic = self.topic();
        let mut levels: Vec<_> = topic.split('.').map(|level| if self.chance(0.2) { "*" } else { level }).collect();
        if self.chance(0.35) {
            levels.truncate(self.between(0..=levels.len() as u64) as usize);
            levels.push(">");
        }
        name(&levels.join("."))
    }

    /// A topic or a family of topics to retain, often one that is retained already.
    pub(in crate::workload) fn log_name(&mut self) -> Name {
        let retained = self.any(self.all(Role::Topic)).filter(|_| self.chance(0.3)).map(|it| it.name.clone());
        retained.unwrap_or_else(|| if self.uses(Families, 0.5) { self.filter() } else { self.topic() })
    }

    /// Like [`Self::on`], for queues. Dead letters and shared subscriptions make some without that feature.
    pub(super) fn on_queues(&self) -> u32 {
        self.on(Queues) | (self.on(Retries) & u32::from(self.all(Role::Queue).next().is_some()))
    }

    /// Like [`Self::on`], for topics.
    pub(super) fn on_topics(&self) -> u32 {
        self.on(Topics) | self.on(Retention) | u32::from(!self.model.sessions.is_empty())
    }

    pub(super) fn address(&mut self) -> Address {
        variant!(self, Address {
            6 => Inbox(self.client()),
            6 * self.on_queues() => Queue(self.queue()),
            5 * self.on_topics() => Topic(self.topic()),
            self.on(Multicast) => Broadcast,
        })
    }

    /// Mostly an inbox or a queue.
    pub(super) fn subscriber(&mut self) -> Address {
        match self.uses(Queues, 0.4) {
            _ if self.is_odd() => self.address(),
            true => Address::Queue(self.queue()),
            false => Address::Inbox(self.client()),
        }
    }

    /// The id of a destination, or sometimes that of any other.
    pub(super) fn id(&mut self, of: Option<&Destination>) -> Id {
        let own = of.map(|it| it.id).filter(|_| !self.uses(StaleHandles, 0.1));
        own.or_else(|| self.any(self.model.destinations.keys().copied())).unwrap_or(Id(1))
    }

    /// Mostly the account, the kind and the key of an object that exists.
    pub(super) fn object(&mut self) -> (Option<AccountUser>, Resource, ObjectKey) {
        loop {
            let kind = self.pick(&Resource::ALL);
            let namespace = self.namespace;
            match self.any(self.model.holdings(kind).into_iter().filter(|it| it.owner.namespace == namespace)) {
                Some(held) => return (held.owner.user, kind, held.object.map(|it| it.key).unwrap_or_default()),
                None if self.chance(0.1) => return (None, kind, ObjectKey::default()),
                None => {}
            }
        }
    }

    /// Mostly the offset of a pending message.
    pub(super) fn offset(&mut self, of: Option<&Destination>) -> Offset {
        let pending = of.and_then(|it| self.any(it.messages.keys().copied())).filter(|_| self.chance(0.8));
        pending.unwrap_or_else(|| Offset(self.between(0..=of.map_or(0, |it| it.end.0) + 2)))
    }

    /// Where a page or a range of messages starts.
    pub(super) fn page_start(&mut self, of: Option<&Destination>) -> Offset {
        if self.chance(0.6) { Offset(0) } else { self.offset(of) }
    }

    pub(super) fn start(&mut self, topic: &str) -> Start {
        let log = self.find(Role::Topic, topic);
        let published = log.and_then(|log| self.any(log.messages.values())).map(|it| it.message.timestamp);
        variant!(self, Start {
            3 => Earliest,
            1 => Latest,
            1 => Offset(self.offset(log)),
            1 => Time(published.filter(|_| self.chance(0.6)).unwrap_or_else(|| self.instant(0.1))),
            1 => Bookmark(Bookmark { log: self.id(log), after: self.offset(log) }),
        })
    }

    pub(super) fn cursor_name(&mut self) -> Name {
        name(self.pick(&["audit", "audit", "a/b c"]))
    }

    /// The name of a reader's cursor.
    pub(super) fn reader_name(&mut self) -> Name {
        if self.chance(0.15) { name(RESERVED_CURSOR) } else { self.cursor_name() }
    }

    /// Mostly a cursor that exists, with its epoch.
    pub(super) fn cursor(&mut self) -> OpenCursor {
        let topic = self.name_where(Role::Topic, |log| !log.topic.cursors.is_empty());
        let found = self.find(Role::Topic, &topic).and_then(|log| self.any(log.topic.cursors.iter()));
        match found.filter(|(name, _)| name.as_str() != RESERVED_CURSOR && self.chance(0.9)) {
            Some((name, cursor)) => OpenCursor { topic, name: name.clone(), epoch: cursor.epoch },
            None => OpenCursor { topic, name: self.cursor_name(), epoch: Epoch(1) },
        }
    }
}
