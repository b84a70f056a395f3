//! Draws operations. Limits are small, so that they are reached.

use restante_proto::Offset;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::retention::Retention;
use restante_proto::messaging::sharing::{Address, InboxSettings, Overflow};
use restante_proto::monitoring::cluster::VoterCount;
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::request::operation::Operation::*;
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::security::access::{AccessChange, AlsoDeleted, ListChange, NamespaceQuota, TokenKind};
use restante_proto::security::permission::{Action, Kind, Permission};

use super::draw::Draw;
use crate::Delayed;
use crate::state::valid_name;

impl Draw<'_> {
    /// The operations that create the namespace and the users of a history's actors.
    pub(super) fn first_users(&self) -> Vec<Operation> {
        let custom = valid_name("custom");
        let permissions = (0..12).map(|_| self.permission()).collect();
        let roles = || vec![custom.clone(), self.dice.name(&["custom", "app", "app", "admin", "monitor"])];
        vec![
            Access(AccessChange::CreateNamespace { namespace: valid_name("other"), quotas: vec![] }),
            Access(AccessChange::CreateRole { role: custom.clone(), permissions }),
            Access(AccessChange::CreateRole {
                role: valid_name("sender"),
                permissions: vec![Permission::on_all(Action::Send, Kind::Queue)],
            }),
            Access(AccessChange::CreateUser { user: valid_name("alice"), roles: roles() }),
            Access(AccessChange::CreateUser { user: valid_name("b.b"), roles: roles() }),
        ]
    }

    /// The operations with which a history starts, so that its first commands have something to work on.
    pub(super) fn opening(&self) -> Vec<Operation> {
        let [alice, jobs, a] = ["alice", "jobs", "a"].map(valid_name);
        vec![
            Register { name: alice.clone(), server: a.clone() },
            Register { name: self.client(), server: a.clone() },
            OpenProducer { name: alice },
            OpenProducer { name: valid_name(ANONYMOUS) },
            CreateQueue { queue: jobs.clone(), settings: self.dice.some(|| self.queue_setting()) },
            UpdateQueue { queue: jobs, settings: self.brisk_settings() },
            SetRetention { topic: a, retention: Some(self.retention()) },
        ]
    }

    /// Settings under which suspects return, and results are kept, within the short time that a history takes.
    fn brisk_settings(&self) -> Vec<QueueSetting> {
        let settings = [
            QueueSetting::LeaseMs(40),
            QueueSetting::GraceMs(10),
            QueueSetting::DeclineTimeoutMs(Some(20)),
            QueueSetting::Retry(RetrySetting::BackoffMs(self.dice.pick(&[0, 8]))),
            QueueSetting::ResultTtlMs(Some(self.dice.pick(&[100, 100_000]))),
        ];
        settings.into_iter().filter(|_| !self.dice.one_in(3)).collect()
    }

    fn overflow(&self) -> Overflow {
        self.dice.pick(&[Overflow::Reject, Overflow::DropOldest, Overflow::DropOldest])
    }

    fn retry_setting(&self) -> RetrySetting {
        match self.dice.below(5) {
            4 => RetrySetting::JitterPercent(self.dice.pick(&[0, 50, 100, 101])),
            0 => RetrySetting::MaxAttempts(self.dice.pick(&[None, Some(0), Some(1), Some(2), Some(2)])),
            1 => RetrySetting::BackoffMs(self.millis()),
            2 => RetrySetting::MaxBackoffMs(self.millis()),
            _ => RetrySetting::DeadLetterQueue(self.dice.maybe(|| self.queue())),
        }
    }

    pub(super) fn queue_setting(&self) -> QueueSetting {
        match self.dice.below(15) {
            10.. => self.job_setting(),
            0 => QueueSetting::LeaseMs(self.millis()),
            1 => QueueSetting::GraceMs(self.millis()),
            2 => QueueSetting::TtlMs(self.dice.maybe(|| self.millis())),
            3 => QueueSetting::MaxMessages(self.max_messages()),
            4 => QueueSetting::MaxBytes(self.max_bytes()),
            5 => QueueSetting::Overflow(self.overflow()),
            6 => QueueSetting::Paused(self.dice.one_in(3)),
            _ => QueueSetting::Retry(self.retry_setting()),
        }
    }

    fn retention(&self) -> Retention {
        Retention {
            max_age_ms: self.dice.rarely(|| self.millis()),
            max_messages: self.max_messages(),
            max_bytes: self.max_bytes(),
            last_per_key: self.flag(),
        }
    }

    pub(super) fn client_operation(&self) -> Option<Operation> {
        let dice = self.dice;
        let name = self.client();
        let server = valid_name(self.server());
        Some(match dice.below(13) {
            0..3 => Register { name, server },
            3 => Deregister { name, registration: self.inbox().map(|client| client.id).filter(|_| self.flag()) },
            4 => AssignServer { name, server, instead_of: dice.maybe(|| valid_name(self.server())) },
            5 => UpdateInboxRetry { client: name, settings: dice.some(|| self.retry_setting()) },
            6 => CloseProducer { producer: self.producer()?.0 },
            7..10 => OpenProducer { name },
            _ => {
                let overflow = self.overflow();
                let max_bytes = self.max_bytes();
                let settings =
                    InboxSettings { overflow, retain_messages: self.limit(), retain_ms: self.millis(), max_bytes };
                SetInbox { client: name, settings }
            }
        })
    }

    pub(super) fn nack_inbox(&self) -> Option<Operation> {
        let client = self.inbox()?;
        let epoch = self.epoch(client);
        let offset = self.offset(client);
        Some(NackInbox { client: client.name.clone(), registration: client.id, epoch, offset, nack: self.nack() })
    }

    pub(super) fn queue_operation(&self) -> Option<Operation> {
        let dice = self.dice;
        let queue = self.queue();
        let (id, offset) =
            self.model.queue(self.actor.namespace, &queue).map(|it| (it.id, self.offset(it))).unwrap_or_default();
        Some(match dice.below(14) {
            0 => {
                // An application that declares the same settings at each start.
                let declared = self.model.queue(self.actor.namespace, &queue).map(|it| it.queue.declared.clone());
                CreateQueue { queue, settings: declared.unwrap_or_default() }
            }
            1..3 => CreateQueue { queue, settings: dice.some(|| self.queue_setting()) },
            3..7 => UpdateQueue { queue, settings: dice.some(|| self.queue_setting()) },
            7 => DeleteQueue { queue },
            8 => DeleteMessage { queue, id: dice.maybe(|| id), offset },
            9 => Purge(dice.rarely(|| Address::Topic(self.log())).unwrap_or_else(|| self.address())),
            10 => {
                let Delayed { to, stored, .. } = dice.choose(self.model.scheduled.values())?;
                CancelScheduled { to: to.clone(), id: dice.maybe(|| stored.message.id) }
            }
            _ => Redrive {
                queue,
                to: dice.maybe(|| self.queue()),
                from: Offset(dice.below(3)),
                up_to: dice.rarely(|| offset),
            },
        })
    }

    pub(super) fn topic_operation(&self) -> Option<Operation> {
        let topic = self.log();
        Some(match self.dice.below(20) {
            18 => EndSession { client: self.client() },
            19 => DeleteLastValues { filter: self.dice.name(&["a", "a.b", "a.>", ">"]) },
            0 => CreateTopic { topic },
            1 => DeleteTopic { topic },
            2..5 => SetRetention { topic, retention: (!self.dice.one_in(6)).then(|| self.retention()) },
            5 => MoveCursor { topic, name: self.cursor(), to: self.start() },
            6 => DeleteCursor { topic, name: self.cursor() },
            7..10 => self.open_cursor().map(|(cursor, up_to)| CommitCursor { cursor, up_to, close: self.flag() })?,
            10 | 11 => Unsubscribe { subscriber: self.address(), filter: self.filter() },
            12..16 => SetSubscription {
                subscriber: self.address(),
                filter: self.filter(),
                when_full: self.dice.maybe(|| self.when_full()),
            },
            _ => Subscribe { subscriber: self.address(), filter: self.filter(), when_full: self.when_full() },
        })
    }

    pub(super) fn cluster_operation(&self) -> Operation {
        let dice = self.dice;
        let server = valid_name(self.server());
        let quota = || match dice.below(16) {
            10 | 11 => ClusterQuota::OfflineSessionBytes(265 * dice.below(6)),
            12 | 13 => ClusterQuota::OfflineBytes(265 * dice.below(12)),
            14 => ClusterQuota::OfflineWhenFull(self.when_full()),
            15 => ClusterQuota::OfflineQos0(self.flag()),
            7.. => ClusterQuota::StorageBytes(dice.maybe(|| {
                self.model.namespaces.keys().map(|id| self.model.stored_bytes(*id)).sum::<u64>() + 258 * dice.below(40)
            })),
            0 => ClusterQuota::InboxBytes(self.max_bytes().unwrap_or(1 << 20)),
            1 => ClusterQuota::InboxMessages(self.max_messages()),
            2 => ClusterQuota::Clients(self.limit().into()),
            3 => ClusterQuota::ProducersPerClient(self.limit()),
            4 => ClusterQuota::ProducerMaxInFlight(self.limit()),
            5 => ClusterQuota::ProducerIdleMs(self.millis()),
            _ => ClusterQuota::IdempotencyWindowMs(self.millis()),
        };
        match dice.below(14) {
            0 => dice.pick(&[ReadClock, TakeDigest, Resume]),
            9.. => {
                let (user, resource, key) = self.object();
                DeleteObjects {
                    user,
                    resource,
                    key,
                    as_of: self.dice.one_in(4).then(|| self.dice.below(self.model.applied + 2)),
                }
            }
            1 | 2 => Membership(MembershipChange::AddServer { server, address: format!("{}:1", self.server()) }),
            3 => Membership(MembershipChange::RemoveServer { server, force: self.flag() }),
            4 => Membership(MembershipChange::SetDrained { server, drained: self.flag() }),
            5 => Membership(MembershipChange::SetVoters(dice.pick(&[VoterCount::Three, VoterCount::Five]))),
            _ => UpdateQuotas(dice.some(quota)),
        }
    }

    fn list_change<T>(&self, draw: impl Fn() -> T) -> ListChange<T> {
        self.dice.pick(&[ListChange::Replace, ListChange::Add, ListChange::Remove])(self.dice.some(draw))
    }

    pub(super) fn access_change(&self) -> AccessChange {
        let dice = self.dice;
        let user = self.user();
        let role = self.role();
        let namespace = self.namespace();
        let quota = || match dice.below(4) {
            0 => NamespaceQuota::Connections(self.max_messages()),
            1 => NamespaceQuota::MessagesPerSecond(self.max_messages()),
            _ => NamespaceQuota::StorageBytes(
                dice.maybe(|| self.model.stored_bytes(self.actor.namespace) + 258 * dice.below(12)),
            ),
        };
        match dice.below(17) {
            0 if self.flag() => {
                AccessChange::ImportUser { user, roles: dice.some(|| self.role()), hash: "imported".into() }
            }
            0 => AccessChange::CreateUser { user, roles: dice.some(|| self.role()) },
            1 => AccessChange::UpdateUser {
                user,
                roles: dice.maybe(|| self.list_change(|| self.role())),
                disabled: dice.maybe(|| self.flag()),
            },
            2 => AccessChange::DeleteUser {
                user,
                also: AlsoDeleted { objects: !dice.one_in(3), delayed_messages: dice.one_in(3) },
            },
            3 if self.flag() => AccessChange::ImportPassword { user, hash: "imported".into() },
            3 => AccessChange::SetPasswordHash { user, hash: dice.maybe(|| "hash".into()) },
            4 => AccessChange::CreateRole { role, permissions: dice.some(|| self.permission()) },
            5 => AccessChange::UpdateRole { role, permissions: self.list_change(|| self.permission()) },
            6 => AccessChange::DeleteRole { role },
            7 => AccessChange::RevokeToken { token: self.token().id() },
            8 => AccessChange::InstallAdminToken { hash: self.token() },
            9 => AccessChange::CreateNamespace { namespace, quotas: dice.some(quota) },
            10 => AccessChange::DeleteNamespace { namespace, with_contents: dice.one_in(3) },
            11 => {
                let all = self
                    .model
                    .namespaces
                    .get(&self.actor.namespace)
                    .map(|_| self.model.shared_objects(self.actor.namespace));
                let objects = all.unwrap_or_default().into_iter().filter(|_| !dice.one_in(4)).take(16).collect();
                AccessChange::HandOver { from: user, to: self.user(), objects }
            }
            12..14 => AccessChange::UpdateNamespace { namespace, quotas: dice.some(quota) },
            _ => {
                let api = TokenKind::Api { user, description: "note".into() };
                let kind = dice.pick(&[api, TokenKind::Session(self.login()), TokenKind::Ticket(self.login())]);
                AccessChange::AddToken { hash: self.token(), kind, expires_at: dice.maybe(|| self.instant()) }
            }
        }
    }
}
