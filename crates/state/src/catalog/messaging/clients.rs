//! Clients with their presence, producers and sessions.

use restante_proto::limits::usage::Resource;
use restante_proto::messaging::consumer::ConsumerLink;
use restante_proto::messaging::internal::{is_reply_name, requester_of};
use restante_proto::wire::client::{PresenceChange, PresenceEvent};
use restante_proto::{Epoch, ErrorCode, Id, Name, NamespaceId, ProducerId, RegistrationId, RequestId, limits};

use super::producers::Producer;
use crate::catalog::changes::{Charged, DirtyKey};
use crate::catalog::destination::{Destination, Presence, Role};
use crate::catalog::mqtt::sessions::StoredSession;
use crate::catalog::objects::Catalog;
use crate::entry::actor::Acting;
use crate::entry::context::{CommandContext, EffectSink};
use crate::entry::effect::Effect;

impl Catalog {
    /// Emits an event for each difference from `before`. A client that reconnects on another server is reported as
    /// moved before it is reported as online.
    pub(crate) fn emit_presence_changes(&self, key: u32, before: Presence, emit: EffectSink<'_>) {
        let now = self.destinations.get(key).presence();
        if before.online && !now.online {
            self.emit_presence(key, PresenceChange::Offline, emit);
        }
        if before.server != now.server {
            self.emit_presence(key, PresenceChange::Moved { from: before.server }, emit);
        }
        if !before.online && now.online {
            self.emit_presence(key, PresenceChange::Online, emit);
        }
    }

    pub(crate) fn emit_presence(&self, key: u32, change: PresenceChange, emit: EffectSink<'_>) {
        let client = self.destinations.get(key);
        if !client.is_reply_inbox() {
            emit(Effect::Presence(
                client.namespace,
                Box::new(PresenceEvent { index: self.applied, change, client: client.info() }),
            ));
        }
    }

    pub(crate) fn remove_producer(&mut self, key: u32, emit: EffectSink<'_>) -> Producer {
        let producer = self.producers.remove(key);
        self.destinations.get_mut(producer.owner).producers.remove(&producer.request_id);
        self.changes.producer_removed(producer.id, self.id_base);
        emit(Effect::ProducerClosed { principal: producer.principal, producer: producer.id });
        producer
    }

    /// The link of an inbox's consumer or of a queue consumer, if it is connected to `server`.
    pub(crate) fn link_at(&self, id: Id, server: &str) -> Option<ConsumerLink> {
        let (attachment, epoch) = match self.destinations.find(id) {
            Some(client) => (client.inbox.consumer.as_ref()?, client.inbox.epoch()),
            None => (&self.consumers.get(self.id_base.strip(id))?.attachment, Epoch(0)),
        };
        (attachment.server.as_deref() == Some(server)).then(|| attachment.link(id, epoch))
    }

    /// The key of an inbox, if the actor may ack there in `epoch`. `name` is that of `Command::Ack`.
    pub(crate) fn inbox_to_ack(
        &self,
        context: CommandContext<'_>,
        registration: RegistrationId,
        epoch: Epoch,
        name: Option<&str>,
    ) -> Result<u32, ErrorCode> {
        let key = self.inbox_in(context.namespace(), registration).ok_or(ErrorCode::RegistrationEnded)?;
        let client = self.destinations.get(key);
        let current = client.inbox.epoch();
        match name {
            Some(name) if &*client.name != name || !context.acting.may_use(client.owner) => {
                Err(ErrorCode::RegistrationEnded)
            }
            Some(_) if self.check_session_inbox(context.acting, key).is_err() => Err(ErrorCode::NotOwner),
            _ if epoch != current => Err(ErrorCode::EpochMismatch { current }),
            Some(_) if client.inbox.consumer.as_ref().is_some_and(|it| it.is_pushed) => {
                Err(ErrorCode::AttachedBySession)
            }
            // Epoch 0 means that no consumer has ever attached.
            None if epoch == Epoch(0) || client.attached_by != context.principal() => Err(ErrorCode::NotOwner),
            _ => Ok(key),
        }
    }

    /// Registers a client or a reply inbox under a name that is free, and returns its key.
    pub(crate) fn add_client(
        &mut self,
        context: CommandContext<'_>,
        name: &Name,
        server: &Name,
        emit: EffectSink<'_>,
    ) -> u32 {
        let role = if is_reply_name(name) { Role::ReplyInbox } else { Role::Client };
        let owner = context.acting.as_owner().filter(|_| role == Role::ReplyInbox);
        let new = self.new_destination(context.id, role, context.account(), name.clone());
        let key = self.destinations.insert(Destination { owner, assigned_server: server.clone(), ..new });
        self.touch_destination(key);
        self.emit_presence(key, PresenceChange::Registered, emit);
        key
    }

    /// Checks that one more client or reply inbox fits. Each kind has its own limit, so neither crowds out the other.
    pub(crate) fn check_registration_limit(&mut self, acting: &Acting, name: &str) -> Result<(), ErrorCode> {
        let Some(requester) = requester_of(name) else {
            let quota = self.quotas.clients;
            return if self.destinations.count(Role::Client) < quota {
                Ok(self.check_count(acting, Resource::Clients)?)
            } else {
                Err(ErrorCode::TooManyClients { quota })
            };
        };
        for (count, limit) in [
            (
                self.destinations.names(acting.actor.namespace).reply_inbox_count_of(acting.principal, requester),
                limits::REPLY_INBOXES_PER_CLIENT_MAX,
            ),
            (self.destinations.count(Role::ReplyInbox), limits::REPLY_INBOXES_MAX),
        ] {
            if count >= limit {
                return Err(ErrorCode::TooManyRequesters { limit });
            }
        }
        Ok(self.check_count(acting, Resource::ReplyInboxes)?)
    }

    /// Looks up a client or a reply inbox by id, if it belongs to `namespace`.
    pub(crate) fn inbox_in(&self, namespace: NamespaceId, registration: RegistrationId) -> Option<u32> {
        self.destinations.key(registration).filter(|key| self.destinations.get(*key).namespace == namespace)
    }

    /// Opens a producer for the sender at `owner`, which has none with this request id.
    pub(crate) fn add_producer(
        &mut self,
        context: CommandContext<'_>,
        request_id: RequestId,
        owner: u32,
    ) -> ProducerId {
        let id = self.id_base.apply(context.id);
        let client = self.destinations.get_mut(owner);
        let key =
            self.producers.insert(Producer::new(id, owner, context.principal(), client.id, request_id, self.time));
        client.producers.insert(request_id, key);
        self.changes.uncharged.push(Charged::Producer(id));
        self.changes.touch_producer(key, self.producers.get_mut(key));
        id
    }

    pub(crate) fn session(&self, key: u32) -> Option<&StoredSession> {
        self.sessions.by_log.get(&self.destinations.get(key).log_id()).map(|session| &**session)
    }

    /// Removes the session of the client at `key`. Give it back with [`Self::put_session`], or release it.
    pub(crate) fn take_session(&mut self, key: u32) -> Option<Box<StoredSession>> {
        self.sessions.take(self.destinations.get(key).log_id())
    }

    pub(crate) fn put_session(&mut self, key: u32, session: Box<StoredSession>) {
        let log = self.destinations.get(key).log_id();
        self.changes.touch(DirtyKey::Session(log));
        if !session.is_connected() {
            self.remeasure_session(key, &session);
        }
        self.sessions.put(log, session);
    }

    /// Whether the producer at `key` belongs to the connection of a session.
    pub(crate) fn is_session_producer(&self, key: u32) -> bool {
        let producer = self.producers.get(key);
        self.session(producer.owner).is_some_and(|session| self.id_base.apply(session.producer) == producer.id)
    }

    /// Records that a publish with this packet id is stored, if the producer at `key` belongs to a session.
    pub(crate) fn record_packet_id(&mut self, key: u32, packet_id: u16) {
        let client = self.producers.get(key).owner;
        if self.is_session_producer(key)
            && let Some(mut session) = self.take_session(client)
        {
            session.received.insert(packet_id);
            self.put_session(client, session);
        }
    }

    /// The producer of the latest connection of the session at `key`, or 0 if the client has no session.
    pub(crate) fn latest_connection(&self, key: Option<u32>) -> ProducerId {
        key.and_then(|key| self.session(key)).map_or(Id(0), |session| self.id_base.apply(session.producer))
    }

    /// Whether the client at `key` has a session of another user than the actor.
    pub(crate) fn has_foreign_session(&self, acting: &Acting, key: u32) -> bool {
        !acting.may_use(self.session(key).map(|session| session.owner).filter(|owner| self.is_user(*owner)))
    }

    /// Whether the client at `key` was registered by another user, who is not an administrator. That user could read what a
    /// session leaves in the inbox, and would be locked out of it meanwhile.
    pub(crate) fn is_foreign_client(&self, acting: &Acting, key: u32) -> bool {
        let creator = self.destinations.get(key).account;
        let actor = self.accounts.get(creator).map(|account| &account.record.actor);
        !acting.may_use(Some(creator))
            && actor.is_some_and(|it| !self.access.is_deleted(it) && !self.access.is_admin(it))
    }

    /// Checks that the client at `key` is not the end of another user's bridge, unless the actor is an administrator.
    pub(crate) fn check_bridge_owner(&self, acting: &Acting, key: u32) -> Result<(), ErrorCode> {
        let client = self.destinations.get(key);
        let is_foreign = client.bridge().is_some() && !acting.may_use(Some(client.account));
        if is_foreign && !self.access.is_admin(&acting.actor) { Err(ErrorCode::NotOwner) } else { Ok(()) }
    }

    /// Checks that the inbox at `key` is not that of another user's session or bridge, unless the actor is an administrator. It
    /// holds what that user may subscribe to, and MQTT users often share one pattern of client ids.
    pub(crate) fn check_session_inbox(&self, acting: &Acting, key: u32) -> Result<(), ErrorCode> {
        let is_denied = self.has_foreign_session(acting, key) && !self.access.is_admin(&acting.actor);
        if is_denied { Err(ErrorCode::NotOwner) } else { self.check_bridge_owner(acting, key) }
    }
}
