//! Commands that manage registrations, producers, consumers and servers.

use std::io;

use super::StateMachine;
use super::apply::{CommandContext, EffectSink, RequestError};
use super::attachment::Attachment;
use super::effect::{Effect, Response};
use super::producers::Producer;
use super::registry::{Destination, Role};
use super::validate::REASSIGNED_CLIENTS_MAX;
use restante_proto::client::PresenceChange;
use restante_proto::command::Command;
use restante_proto::internal::{ANONYMOUS, is_internal_request_id, is_reply_name, requester_of};
use restante_proto::limits;
use restante_proto::operation::{MembershipChange, Outcome};
use restante_proto::{
    ErrorCode, Id, Name, NamespaceId, ProducerId, Quotas, RegistrationId, ReplicaId, RequestId, Time,
};

impl StateMachine {
    /// Applies a command that has a request id and emits its response.
    pub(super) fn apply_request(
        &mut self,
        context: CommandContext<'_>,
        command: Command<'_>,
        content: &[u8],
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let Some(request_id) = command.request_id() else { return Ok(()) };
        let response = match self.respond(context, command, content, emit) {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(()),
            Err(RequestError::Rejected(code)) => Response::Rejected(code),
            Err(RequestError::Read(error)) => return Err(error),
        };
        emit(Effect::Responded { origin: context.origin, principal: context.principal(), request_id, response });
        Ok(())
    }

    /// Applies a command and returns its response, or `None` if it is not a request.
    fn respond(
        &mut self,
        context: CommandContext<'_>,
        command: Command<'_>,
        content: &[u8],
        emit: EffectSink<'_>,
    ) -> Result<Option<Response>, RequestError> {
        let (namespace, principal) = (context.namespace(), context.principal());
        if context.is_stale && command.expires() {
            return Err(ErrorCode::NoLeader.into());
        }
        self.check_namespace(namespace)?;
        let response = match command {
            Command::Attach(attach) => Response::Attached(self.attach(context, &attach, content, emit)?),
            Command::Detach { consumer, epoch, delivered, .. } => {
                self.detach(context, consumer, epoch, delivered, emit)?;
                Response::Detached
            }
            Command::Join { server, address, disk } => self.join(context, server, address, disk)?,
            Command::Ack { registration, epoch, up_to, ranges, name, .. } => {
                let key = self.inbox_to_ack(context, registration, epoch, name)?;
                self.apply_ack(key, up_to, &ranges, emit)?;
                Response::Acked { registration, epoch, up_to: self.registry.get(key).inbox.ack_floor() }
            }
            Command::Operate { request_id, operation } => {
                Response::Operated(self.operate(context, principal.scope(request_id), operation, emit)?)
            }
            Command::Receive { request_id, queue, max_messages, max_bytes, lease_ms } => {
                let new = Attachment::polling(principal.scope_consumer(queue, request_id), max_messages);
                Response::Attached(self.receive(context, queue, new, (lease_ms, max_bytes), emit)?)
            }
            Command::Settle { consumer, started, settlements, .. } => {
                self.settle(principal, consumer, started, &settlements, emit)?
            }
            Command::UpdateSession { producer, change, .. } => self.update_session(context, producer, change, emit)?,
            Command::Send { .. }
            | Command::SendBatch { .. }
            | Command::SendWithOptions { .. }
            | Command::CollectReceipts { .. }
            | Command::Confirm { .. }
            | Command::Tick
            | Command::ConsumerLost { .. }
            | Command::DeclareFeatureLevel { .. }
            | Command::RaiseFeatureLevel { .. }
            | Command::ActAs(_)
            | Command::DenySends { .. }
            | Command::ReassignClients { .. } => return Ok(None),
        };
        Ok(Some(response))
    }

    pub(super) fn register(
        &mut self,
        context: CommandContext<'_>,
        name: &str,
        server: &str,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, ErrorCode> {
        let (name, server) = (checked_name(name)?, checked_server(server)?);
        if let Some(key) = self.registry.key_of(context.namespace(), &name) {
            return Err(ErrorCode::AlreadyRegistered { registration: self.registry.get(key).id });
        }
        if &*name == ANONYMOUS {
            return Err(ErrorCode::ReservedName);
        }
        self.check_registration_limit(context.namespace(), &name)?;
        let key = self.add_client(context, &name, &server, emit);
        Ok(Outcome::Registered { registration: self.registry.get(key).id })
    }

    /// Registers a client or a reply inbox under a name that is free, and returns its key.
    pub(super) fn add_client(
        &mut self,
        context: CommandContext<'_>,
        name: &Name,
        server: &Name,
        emit: EffectSink<'_>,
    ) -> u32 {
        let role = if is_reply_name(name) { Role::ReplyInbox } else { Role::Client };
        let owner = context.acting.as_owner().filter(|_| role == Role::ReplyInbox);
        let new = self.new_destination(context.id, role, context.namespace(), name.clone());
        let key = self.registry.insert(Destination { owner, assigned_server: server.clone(), ..new });
        self.touch_destination(key);
        self.emit_presence(key, PresenceChange::Registered, emit);
        key
    }

    /// The key of a namespace's anonymous sender, which is added if it is missing.
    pub(super) fn ensure_anonymous(&mut self, namespace: NamespaceId) -> u32 {
        self.registry.anonymous_key(namespace).unwrap_or_else(|| {
            let (id, name) = (self.spare_id(), Name::new(ANONYMOUS).expect("the constant is a valid name"));
            self.add_destination(id, Role::Anonymous, namespace, name)
        })
    }

    /// Checks that one more client or reply inbox fits. Each kind has its own limit, so neither crowds out the other.
    pub(super) fn check_registration_limit(&self, namespace: NamespaceId, name: &str) -> Result<(), ErrorCode> {
        self.check_storage(namespace)?;
        let Some(requester) = requester_of(name) else {
            let quota = self.quotas.clients;
            return if self.registry.count(Role::Client) < quota {
                Ok(())
            } else {
                Err(ErrorCode::TooManyClients { quota })
            };
        };
        for (count, limit) in [
            (self.registry.names(namespace).reply_inbox_count_of(requester), limits::REPLY_INBOXES_PER_CLIENT_MAX),
            (self.registry.count(Role::ReplyInbox), limits::REPLY_INBOXES_MAX),
        ] {
            if count >= limit {
                return Err(ErrorCode::TooManyRequesters { limit });
            }
        }
        Ok(())
    }

    pub(super) fn deregister(
        &mut self,
        context: CommandContext<'_>,
        name: &str,
        registration: Option<RegistrationId>,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let key = match registration {
            None => self.registry.key_of(context.namespace(), name).ok_or(ErrorCode::NotRegistered)?,
            Some(registration) => match self.inbox_in(context.namespace(), registration) {
                // The registration has already ended, so deregistering is idempotent.
                None => return Ok(Outcome::Done),
                Some(key) if &*self.registry.get(key).name == name => key,
                Some(_) => {
                    return Err(ErrorCode::Malformed("the registration belongs to a different name".into()).into());
                }
            },
        };
        if !context.acting.may_use(self.registry.get(key).owner) {
            return Err(ErrorCode::NotOwner.into());
        }
        self.close_producers_of(key, emit);
        self.emit_presence(key, PresenceChange::Deregistered, emit);
        self.remove_destination(key, emit)?;
        Ok(Outcome::Done)
    }

    /// Looks up a client or a reply inbox by id, if it belongs to `namespace`.
    pub(super) fn inbox_in(&self, namespace: NamespaceId, registration: RegistrationId) -> Option<u32> {
        self.registry.key(registration).filter(|key| self.registry.get(*key).namespace == namespace)
    }

    pub(super) fn open_producer(
        &mut self,
        context: CommandContext<'_>,
        request_id: RequestId,
        name: &str,
    ) -> Result<Outcome, ErrorCode> {
        let owner = match name {
            ANONYMOUS => self.ensure_anonymous(context.namespace()),
            _ => self.registry.client_key_of(context.namespace(), name).ok_or(ErrorCode::NotRegistered)?,
        };
        let client = self.registry.get_mut(owner);
        let registration = client.id;
        if let Some(producer) = client.producers.get(&request_id) {
            return Ok(Outcome::ProducerOpened { producer: self.producers.get(*producer).id, registration });
        }
        let quota = self.quotas.producers_per_client;
        // Internal producers are counted apart. Their limit has a floor, because every server needs some of its own.
        let (open, quota) = match is_internal_request_id(request_id) {
            _ if client.role == Role::Anonymous => (client.producers.len(), limits::ANONYMOUS_PRODUCERS_MAX),
            true => (client.internal_producers(), quota.max(limits::PRODUCERS_PER_CLIENT_DEFAULT)),
            false => (client.own_producers(), quota),
        };
        if open as u64 >= u64::from(quota) {
            return Err(ErrorCode::TooManyProducers { quota });
        }
        Ok(Outcome::ProducerOpened { producer: self.add_producer(context, request_id, owner), registration })
    }

    /// Opens a producer for the sender at `owner`, which has none with this request id.
    pub(super) fn add_producer(
        &mut self,
        context: CommandContext<'_>,
        request_id: RequestId,
        owner: u32,
    ) -> ProducerId {
        let (id, client) = (self.id_base.apply(context.id), self.registry.get_mut(owner));
        let key =
            self.producers.insert(Producer::new(id, owner, context.principal(), client.id, request_id, self.time));
        client.producers.insert(request_id, key);
        super::checkpoint::touch_producer(&mut self.changes, key, self.producers.get_mut(key));
        id
    }

    pub(super) fn assign_server(
        &mut self,
        namespace: NamespaceId,
        name: &str,
        server: &str,
        instead_of: Option<&str>,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let server = checked_server(server)?;
        let key = self.registry.client_key_of(namespace, name).ok_or(ErrorCode::NotRegistered)?;
        let client = self.registry.get(key);
        let current = client.inbox.connected_server().unwrap_or(&client.assigned_server);
        if instead_of.is_some_and(|expected| expected != &**current) && *current != server {
            return Err(ErrorCode::ServerMismatch { server: current.clone() }.into());
        }
        let before = client.presence();
        if let Some(down) = instead_of {
            self.lose_connection(key, down, emit)?;
        }
        // A connected consumer stays assigned to its connection's server. Otherwise reassignment would miss it when
        // that server fails.
        if self.registry.get(key).inbox.connected_server().is_none() {
            self.registry.assign_server(key, server);
        }
        self.touch_destination(key);
        self.emit_presence_changes(key, before, emit);
        Ok(Outcome::Done)
    }

    /// Spreads a bounded number of a failed server's clients over the servers in `to`.
    pub(super) fn reassign_clients(
        &mut self,
        from: &str,
        to: &[&str],
        until: Time,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        if self.time > until {
            return Ok(());
        }
        let servers: Vec<Name> =
            to.iter().filter(|server| **server != from).filter_map(|server| Name::server(server).ok()).collect();
        if servers.is_empty() {
            return Ok(());
        }
        for id in self.consumers.connected_to(from, Id(0)).take(REASSIGNED_CLIENTS_MAX).collect::<Vec<_>>() {
            self.lose_consumer(id, false, emit);
        }
        for registration in self.registry.assigned_to(from, REASSIGNED_CLIENTS_MAX) {
            let Some(key) = self.registry.key(registration) else { continue };
            let before = self.registry.get(key).presence();
            self.lose_connection(key, from, emit)?;
            let index = (registration.0 ^ registration.index()) % servers.len() as u64;
            self.registry.assign_server(key, servers[index as usize].clone());
            self.touch_destination(key);
            self.emit_presence_changes(key, before, emit);
        }
        Ok(())
    }

    fn join(
        &mut self,
        context: CommandContext<'_>,
        server: &str,
        address: &str,
        disk: RequestId,
    ) -> Result<Response, ErrorCode> {
        let server = checked_server(server)?;
        check_address(address)?;
        // A delayed join from a retired disk must not displace its replacement.
        if self.is_retired(context.origin.replica_id) {
            return Err(ErrorCode::NoLeader);
        }
        // A member that announces its own address keeps its replica id. That includes initial members, whose disk ids
        // are not on record.
        let new = if self.servers.is_current_replica(&server, context.origin.replica_id) {
            context.origin.replica_id
        } else {
            context.id.0
        };
        self.servers.join(&server, address, disk, new).map(|replica_id| Response::Joined { replica_id })
    }

    pub(super) fn change_membership(&mut self, change: MembershipChange) -> Result<(), ErrorCode> {
        match change {
            MembershipChange::AddServer { server, address } => {
                let server = checked_server(&server)?;
                check_address(&address)?;
                self.servers.add(server, &address)
            }
            MembershipChange::RemoveServer { server, .. } => self.servers.remove(&server),
            MembershipChange::SetDrained { server, drained } => self.servers.set_drained(&server, drained),
        }
    }

    /// Records the cluster's initial members and quotas. Does nothing if any server is already known.
    pub fn bootstrap(&mut self, members: impl Iterator<Item = (ReplicaId, Name, String)>, quotas: Option<Quotas>) {
        if self.servers.bootstrap(members)
            && let Some(quotas) = quotas
        {
            self.quotas = quotas;
        }
    }
}

fn check_address(text: &str) -> Result<(), ErrorCode> {
    if text.is_empty() || text.len() > limits::ADDRESS_BYTES_MAX {
        return Err(ErrorCode::Malformed(format!("an address must have 1 to {} bytes", limits::ADDRESS_BYTES_MAX)));
    }
    Ok(())
}

pub(super) fn checked_name(text: &str) -> Result<Name, ErrorCode> {
    Name::new(text).map_err(|bad| ErrorCode::Malformed(bad.to_string()))
}

fn checked_server(text: &str) -> Result<Name, ErrorCode> {
    Name::server(text).map_err(|bad| ErrorCode::Malformed(bad.to_string()))
}
