//! The model's handling of commands that have a request id.

use std::collections::BTreeMap;

use restante_proto::command::Command;
use restante_proto::consumer::{Attach, Attached, ConsumerSource, Transport};
use restante_proto::internal::{ANONYMOUS, is_internal_request_id, is_reply_name};
use restante_proto::limits::{self, RETAINED_MESSAGES_MAX};
use restante_proto::operation::{MembershipChange, Operation, Outcome};
use restante_proto::sharing::{Address, InboxSettings, is_topic};
use restante_proto::{Epoch, ErrorCode, Id, Name, NameKind, Offset, Origin, RequestId};
use restante_state::{Effect, Response};

use super::fanout::DelayedDestination;
use super::model::{Client, Effects, Model, Producer, Topic};

impl Model {
    fn attach(&mut self, attach: &Attach<'_>, effects: &mut Effects) -> Result<Response, ErrorCode> {
        let Attach { request_id, name, transport, expected, resumes, connection, prefetch, .. } = *attach;
        let ConsumerSource::Inbox { registration } = attach.source else { unreachable!("the source is not covered") };
        let (time, is_pushed) = (self.time, matches!(transport, Transport::Push(_)));
        let held = if is_pushed { self.named(name) } else { self.visible_named(name) };
        let held = held.ok_or(ErrorCode::NotRegistered)?.id;
        if resumes.or(registration).is_some_and(|asked| asked != held) {
            return Err(ErrorCode::RegistrationEnded);
        }
        let client = self.client(held).expect("it is registered");
        let current = Epoch(client.epoch);
        let by_epoch = !is_pushed && resumes.is_some() && expected == current;
        if client.is_pushed == is_pushed && client.consumer.is_some_and(|(known, _)| known == request_id || by_epoch) {
            if connection < client.connection {
                return Err(ErrorCode::AttachedElsewhere);
            }
            client.disconnect(effects);
        } else if expected != current {
            return Err(ErrorCode::EpochMismatch { current });
        } else if resumes.is_some() {
            return Err(ErrorCode::ConsumerEnded);
        } else {
            client.record_possibly_seen();
            client.redelivered.append(&mut client.possibly_seen);
            client.epoch += 1;
            (client.consumer, client.is_pushed) =
                (Some((request_id, prefetch.clamp(1, limits::PREFETCH_MAX))), is_pushed);
            if current.0 > 0 {
                effects.push(Effect::Fenced { registration: held, epoch: current, by: Some(Epoch(client.epoch)) });
            }
        }
        (client.connected_to, client.connection) = (transport.server().map(str::to_owned), connection);
        (client.server, client.last_seen) = (client.server().to_owned(), time);
        Ok(Response::Attached(Attached::exclusive(held, Epoch(client.epoch), connection, Offset(client.ack_floor()))))
    }

    pub fn request(
        &mut self,
        (origin, id): (Origin, Id),
        command: &Command<'_>,
        effects: &mut Effects,
    ) -> Result<Response, ErrorCode> {
        let (time, bytes_max) = (self.time, self.quotas.inbox_bytes);
        if self.is_stale && command.expires() {
            return Err(ErrorCode::NoLeader);
        }
        match *command {
            Command::Operate { request_id, ref operation } if !operation.is_remembered() => {
                self.operate(id, request_id, operation, effects).map(Response::Operated)
            }
            Command::Operate { request_id, ref operation } => {
                if !self.requests.contains_key(&request_id) {
                    let result = self.operate(id, request_id, operation, effects);
                    self.requests.insert(request_id, (time + limits::REQUEST_WINDOW_MS, result));
                }
                self.requests[&request_id].1.clone().map(Response::Operated)
            }
            Command::Attach(ref attach) => {
                attach.transport.server().map(server_is_good).transpose()?;
                self.attach(attach, effects)
            }
            Command::Ack { name, registration, epoch, up_to, ref ranges, .. } => {
                let client = self.client(registration).filter(|client| name.is_none_or(|name| client.name == name));
                let client = client.ok_or(ErrorCode::RegistrationEnded)?;
                if client.epoch != epoch.0 {
                    return Err(ErrorCode::EpochMismatch { current: Epoch(client.epoch) });
                }
                if name.is_none() && epoch.0 == 0 {
                    return Err(ErrorCode::NotOwner);
                }
                if name.is_some() && client.consumer.is_some() && client.is_pushed {
                    return Err(ErrorCode::AttachedBySession);
                }
                client.last_seen = time;
                let acked = client.ack((time, bytes_max), up_to, ranges, effects);
                let up_to = Offset(client.ack_floor());
                self.settle(&acked, true, effects);
                Ok(Response::Acked { registration, epoch, up_to })
            }
            // No queue consumer exists.
            Command::Detach { consumer, epoch: Epoch(0), .. } if self.clients.iter().all(|it| it.id != consumer) => {
                Ok(Response::Detached)
            }
            Command::Detach { consumer: registration, epoch, delivered, .. } => {
                let client = self.client(registration).ok_or(ErrorCode::RegistrationEnded)?;
                if client.epoch != epoch.0 || epoch.0 == 0 {
                    return Err(ErrorCode::EpochMismatch { current: Epoch(client.epoch) });
                }
                match delivered {
                    Some(delivered) => {
                        client.redelivered.extend((1..=client.messages.len() as u64).filter(|p| *p <= delivered));
                        client.possibly_seen.clear();
                    }
                    None => client.record_possibly_seen(),
                }
                client.consumer = None;
                client.disconnect(effects);
                client.last_seen = time;
                Ok(Response::Detached)
            }
            Command::Join { server, address, disk } => {
                server_is_good(server)?;
                address_is_good(address)?;
                if self.retired.contains(&origin.replica_id) {
                    return Err(ErrorCode::NoLeader);
                }
                let at = self.servers.iter().position(|known| known.0 == server).ok_or(ErrorCode::NoSuchServer)?;
                let before = self.servers[at].2;
                let replica_id = match self.joined.iter().find(|known| known.2 == disk) {
                    // A member announcing its own address keeps its replica id.
                    None if before == Some(origin.replica_id) => origin.replica_id,
                    Some(known) if before == Some(known.1) => known.1,
                    Some(_) => return Err(ErrorCode::DiskRetired),
                    None => {
                        self.retired.extend(before);
                        self.joined.push((server.to_owned(), id.0, disk));
                        id.0
                    }
                };
                self.servers[at] = (server.to_owned(), address.to_owned(), Some(replica_id));
                Ok(Response::Joined { replica_id })
            }
            _ => unreachable!("the command has no request id or is not covered"),
        }
    }

    fn operate(
        &mut self,
        id: Id,
        request_id: RequestId,
        operation: &Operation,
        effects: &mut Effects,
    ) -> Result<Outcome, ErrorCode> {
        let time = self.time;
        match *operation {
            Operation::Register { ref name, ref server } => {
                let (name, server) = (name.as_str(), server.as_str());
                let id = Id(id.0 + self.id_base);
                server_is_good(server)?;
                match self.named(name) {
                    Some(known) => return Err(ErrorCode::AlreadyRegistered { registration: known.id }),
                    None if name == ANONYMOUS => return Err(ErrorCode::ReservedName),
                    None if !is_reply_name(name) && self.visible().count() as u64 >= self.quotas.clients => {
                        return Err(ErrorCode::TooManyClients { quota: self.quotas.clients });
                    }
                    None => {}
                }
                self.clients.push(Client::new(id, name, server, time));
                Ok(Outcome::Registered { registration: id })
            }
            Operation::Deregister { ref name, registration } => {
                let name = name.as_str();
                let held = self.named(name).map(|client| client.id);
                let ended = match (registration, held) {
                    (None, None) => return Err(ErrorCode::NotRegistered),
                    (None, Some(held)) => held,
                    (Some(asked), held) if Some(asked) == held => asked,
                    (Some(asked), _) if self.clients.iter().all(|client| client.id != asked) => {
                        return Ok(Outcome::Done);
                    }
                    _ => return Err(ErrorCode::Malformed("the registration belongs to a different name".into())),
                };
                let mut producers: Vec<_> = self.producers.iter().filter(|s| s.owner == ended).map(|s| s.id).collect();
                producers.sort_unstable();
                producers.into_iter().for_each(|producer| self.close(producer, effects));
                let at = self.clients.iter().position(|client| client.id == ended).expect("it is held");
                let client = self.clients.remove(at);
                effects.push(Effect::Fenced { registration: ended, epoch: Epoch(client.epoch), by: None });
                self.topics.iter_mut().for_each(|topic| {
                    topic.subscribers.remove(&ended);
                });
                let backlog: Vec<Id> = client.backlog().iter().map(|(_, message)| message.id).collect();
                self.settle(&backlog, false, effects);
                self.cancel_delayed(&DelayedDestination::Client(ended), effects);
                Ok(Outcome::Done)
            }
            Operation::OpenProducer { ref name } => {
                let name = name.as_str();
                let owner = if name == ANONYMOUS {
                    // It gets the first ordinal that no command can have.
                    let id = Id(Id::at(id.index(), 1 << 15).0 + self.id_base);
                    self.anonymous.get_or_insert_with(|| Client::new(id, name, name, time)).id
                } else {
                    self.visible_named(name).ok_or(ErrorCode::NotRegistered)?.id
                };
                let id = Id(id.0 + self.id_base);
                let open: Vec<_> = self.producers.iter().filter(|s| s.owner == owner).collect();
                if let Some(known) = open.iter().find(|s| s.request_id == request_id) {
                    return Ok(Outcome::ProducerOpened { producer: known.id, registration: owner });
                }
                let is_internal = is_internal_request_id(request_id);
                let count = open.iter().filter(|s| is_internal_request_id(s.request_id) == is_internal).count();
                let floor = if is_internal { limits::PRODUCERS_PER_CLIENT_DEFAULT } else { 0 };
                let own_quota = self.quotas.producers_per_client.max(floor);
                let quota = if name == ANONYMOUS { limits::ANONYMOUS_PRODUCERS_MAX } else { own_quota };
                if count >= quota as usize {
                    return Err(ErrorCode::TooManyProducers { quota });
                }
                self.producers.push(Producer {
                    id,
                    owner,
                    request_id,
                    sends: Vec::new(),
                    receipts: Vec::new(),
                    collected: 0,
                    confirmed: 0,
                    used: time,
                });
                Ok(Outcome::ProducerOpened { producer: id, registration: owner })
            }
            Operation::CloseProducer { producer } => {
                self.close(producer, effects);
                Ok(Outcome::Done)
            }
            Operation::DeleteTopic { ref topic } => {
                let topic = topic.as_str();
                let had_delayed = self.cancel_delayed(&DelayedDestination::Topic(topic.to_owned()), effects);
                let before = self.topics.len();
                self.topics.retain(|known| known.name != topic);
                if had_delayed || self.topics.len() < before { Ok(Outcome::Done) } else { Err(ErrorCode::NoSuchTopic) }
            }
            Operation::AssignServer { ref name, ref server, ref instead_of } => {
                let (name, server, instead_of) = (name.as_str(), server.as_str(), instead_of.as_deref());
                server_is_good(server)?;
                let registration = self.visible_named(name).ok_or(ErrorCode::NotRegistered)?.id;
                let client = self.client(registration).expect("it is registered");
                let current = client.server().to_owned();
                if instead_of.is_some_and(|expected| expected != current) && current != server {
                    return Err(ErrorCode::ServerMismatch { server: Name::new(&current).expect("it was checked") });
                }
                if let Some(down) = instead_of {
                    client.lose(down, time, effects);
                }
                if client.session().is_none() {
                    client.server = server.to_owned();
                }
                Ok(Outcome::Done)
            }
            Operation::Membership(MembershipChange::AddServer { ref server, ref address }) => {
                let (server, address) = (server.as_str(), address.as_str());
                server_is_good(server)?;
                address_is_good(address)?;
                if let Some((_, known, _)) = self.servers.iter().find(|known| known.0 == server) {
                    let elsewhere = ErrorCode::AddressMismatch { address: known.clone() };
                    return if known == address { Ok(Outcome::Done) } else { Err(elsewhere) };
                }
                let mut others: Vec<_> = self.servers.iter().filter(|known| known.1 == address).collect();
                others.sort();
                if let Some((other, ..)) = others.first() {
                    return Err(ErrorCode::AddressTaken { server: Name::new(other).expect("a name") });
                }
                self.removed.remove(server);
                self.servers.push((server.to_owned(), address.to_owned(), None));
                Ok(Outcome::Done)
            }
            Operation::Membership(MembershipChange::RemoveServer { ref server, .. }) => {
                let server = server.as_str();
                if self.removed.contains(server) {
                    return Ok(Outcome::Done);
                }
                let at = self.servers.iter().position(|known| known.0 == server).ok_or(ErrorCode::NoSuchServer)?;
                let joined = self.servers.iter().filter(|known| known.2.is_some()).count();
                if self.servers.len() == 1 || (joined == 1 && self.servers[at].2.is_some()) {
                    return Err(ErrorCode::LastServer);
                }
                self.check_other_server_is_active(server)?;
                self.drained.remove(server);
                self.retired.extend(self.servers.remove(at).2);
                self.removed.insert(server.to_owned());
                Ok(Outcome::Done)
            }
            Operation::Membership(MembershipChange::SetDrained { ref server, drained }) => {
                let server = server.as_str();
                if !self.servers.iter().any(|known| known.0 == server) {
                    return Err(ErrorCode::NoSuchServer);
                }
                if self.drained.contains(server) == drained {
                    return Ok(Outcome::Done);
                }
                if drained {
                    self.check_other_server_is_active(server)?;
                    self.drained.insert(server.to_owned());
                } else {
                    self.drained.remove(server);
                }
                Ok(Outcome::Done)
            }
            Operation::UpdateQuotas(ref changes) => {
                changes.iter().try_for_each(|change| change.check())?;
                self.quotas = self.quotas.with(changes);
                Ok(Outcome::Done)
            }
            Operation::ReadClock => Ok(Outcome::Clock(restante_proto::Time(time))),
            Operation::CreateTopic { ref topic } => {
                NameKind::Topic.check(topic).map_err(|error| ErrorCode::Malformed(error.to_string()))?;
                if self.topic(topic).is_some() {
                    return Err(ErrorCode::TopicExists);
                }
                self.topics.push(Topic { name: topic.to_string(), subscribers: BTreeMap::new() });
                Ok(Outcome::Done)
            }
            Operation::Subscribe { subscriber: Address::Inbox(ref name), ref filter, when_full } => {
                let id = self.visible_named(name).ok_or(ErrorCode::NotRegistered)?.id;
                NameKind::Filter.check(filter).map_err(|error| ErrorCode::Malformed(error.to_string()))?;
                if !is_topic(filter) {
                    self.client(id).expect("it is registered").filters.insert(filter.to_string(), when_full);
                } else if let Some(topic) = self.topic(filter) {
                    topic.subscribers.insert(id, when_full);
                } else {
                    self.topics.push(Topic { name: filter.to_string(), subscribers: [(id, when_full)].into() });
                }
                Ok(Outcome::Done)
            }
            Operation::Unsubscribe { subscriber: Address::Inbox(ref name), ref filter } => {
                let id = self.visible_named(name).ok_or(ErrorCode::NotRegistered)?.id;
                self.client(id).expect("it is registered").filters.remove(filter.as_str());
                self.topic(filter).into_iter().for_each(|topic| _ = topic.subscribers.remove(&id));
                Ok(Outcome::Done)
            }
            Operation::SetInbox { ref client, settings: settings @ InboxSettings { retain_messages, .. } } => {
                let id = self.visible_named(client).ok_or(ErrorCode::NotRegistered)?.id;
                if retain_messages > RETAINED_MESSAGES_MAX {
                    return Err(ErrorCode::Malformed(format!(
                        "an inbox can retain at most {RETAINED_MESSAGES_MAX} acked messages, not {retain_messages}"
                    )));
                }
                self.set_inbox(id, settings);
                Ok(Outcome::Done)
            }
            // The model has no users. It only notes when the result is forgotten.
            Operation::Access(_) => Ok(Outcome::Done),
            _ => unreachable!("the operation is not covered"),
        }
    }

    fn topic(&mut self, name: &str) -> Option<&mut Topic> {
        self.topics.iter_mut().find(|known| known.name == name)
    }

    fn check_other_server_is_active(&self, server: &str) -> Result<(), ErrorCode> {
        let others: Vec<_> = self.servers.iter().filter(|known| known.0 != server).collect();
        let drained = others.iter().filter(|known| self.drained.contains(&known.0)).count() as u64;
        let others = others.len() as u64;
        if drained == others { Err(ErrorCode::NoOtherServer { others, drained, ready: 0 }) } else { Ok(()) }
    }
}

fn server_is_good(name: &str) -> Result<(), ErrorCode> {
    Name::server(name).map(drop).map_err(|error| ErrorCode::Malformed(error.to_string()))
}

fn address_is_good(address: &str) -> Result<(), ErrorCode> {
    if address.is_empty() || address.len() > limits::ADDRESS_BYTES_MAX {
        return Err(ErrorCode::Malformed("an address must have 1 to 255 bytes".into()));
    }
    Ok(())
}
