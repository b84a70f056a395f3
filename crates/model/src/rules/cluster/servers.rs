//! The cluster's members and its feature level.

use restante_proto::request::operation::MembershipChange;
use restante_proto::security::auth::KeyFingerprint;
use restante_proto::wire::peer::InitialSettings;
use restante_proto::{ErrorCode, FeatureLevel, Name, ReplicaId, RequestId, limits};

use crate::state::{ensure, malformed};
use crate::{Applied, Model, Server, Servers};

fn check_server(name: &str, address: &str) -> Result<(), ErrorCode> {
    Name::server(name).map_err(malformed)?;
    ensure((1..=limits::ADDRESS_BYTES_MAX).contains(&address.len()), malformed("the address is empty or too long"))
}

impl Model {
    /// Records the initial members, with their addresses, and the settings. Does nothing if the cluster has members.
    pub fn bootstrap(
        &mut self,
        members: impl IntoIterator<Item = (ReplicaId, Name, String)>,
        settings: Option<InitialSettings>,
    ) {
        if self.servers.members.is_empty() {
            if let Some(InitialSettings { quotas, feature_level, max_voters }) = settings {
                self.quotas = quotas;
                self.feature_level = feature_level;
                self.servers.max_voters = max_voters;
                self.namespaces[&restante_proto::NamespaceId::DEFAULT].crosses_topics = true;
            }
            let level = settings.unwrap_or_default().feature_level;
            for (id, name, address) in members {
                self.servers.members.put(name, Server { address, replica_id: Some(id), level, ..Server::default() });
            }
        }
    }

    /// The level never falls, and never exceeds what any member has declared.
    pub(in crate::rules) fn raise_level(&mut self, level: FeatureLevel) {
        if Some(level) <= self.servers.members.values().map(|server| server.level).min() {
            let was_before_0_5 = self.is_before_0_5();
            self.feature_level = self.feature_level.max(level);
            if was_before_0_5 && !self.is_before_0_5() {
                self.start_sharing_offline_quota();
            }
        }
    }
}

impl Servers {
    pub(in crate::rules) fn declare(&mut self, replica_id: ReplicaId, level: FeatureLevel) {
        for name in self.members.keys_where(|server| server.replica_id == Some(replica_id)) {
            self.members[&name].level = level;
        }
    }

    /// A zone is spelled like the name of a server.
    pub(in crate::rules) fn declare_zone(&mut self, replica_id: ReplicaId, zone: Option<&str>) {
        let Ok(zone) = zone.map(Name::server).transpose() else { return };
        for name in self.members.keys_where(|server| server.replica_id == Some(replica_id)) {
            self.members[&name].zone.clone_from(&zone);
        }
    }

    pub(in crate::rules) fn declare_key(&mut self, replica_id: ReplicaId, key: KeyFingerprint) {
        for name in self.members.keys_where(|server| server.replica_id == Some(replica_id)) {
            let earlier = self.keys.get(&name).into_iter().flatten().copied().filter(|it| *it != key);
            let mut keys = Vec::from_iter(earlier.chain([key]));
            if keys.len() > limits::SERVER_KEYS_MAX {
                keys.remove(0);
            }
            self.keys.put(name, keys);
        }
    }

    /// Whether only removed servers have declared `key`.
    pub fn is_removed_key(&self, key: KeyFingerprint) -> bool {
        let users = self.keys.keys_where(|keys| keys.contains(&key));
        !users.is_empty() && !users.iter().any(|name| self.members.contains_key(name))
    }

    /// Gives a new disk a replica id and retires its predecessor. A member that announces itself keeps its id.
    pub(in crate::rules) fn join(
        &mut self,
        call: &Applied,
        name: &str,
        address: &str,
        disk: RequestId,
    ) -> Result<ReplicaId, ErrorCode> {
        check_server(name, address)?;
        ensure(!self.retired.contains_key(&call.origin.replica_id), ErrorCode::NoLeader)?;
        let server = self.members.get_mut(name).ok_or(ErrorCode::NoSuchServer)?;
        let known = self.disks.get(&disk).copied();
        ensure(known.is_none() || known == server.replica_id, ErrorCode::DiskRetired)?;
        server.address = address.to_owned();
        match server.replica_id {
            Some(current) if known.is_some() || current == call.origin.replica_id => return Ok(current),
            Some(replaced) => self.retired.put(replaced, ()),
            None => {}
        }
        server.replica_id = Some(call.id.0);
        server.level = FeatureLevel::INITIAL;
        self.disks.put(disk, call.id.0);
        Ok(call.id.0)
    }

    pub(in crate::rules) fn change(&mut self, change: MembershipChange) -> Result<(), ErrorCode> {
        match change {
            MembershipChange::AddServer { server, address } => self.add(server, address),
            MembershipChange::RemoveServer { server, .. } => self.remove(server),
            MembershipChange::SetDrained { server, drained } => {
                if !self.members.get(&server).ok_or(ErrorCode::NoSuchServer)?.drained && drained {
                    self.check_another_serves(&server)?;
                }
                self.members[&server].drained = drained;
                Ok(())
            }
            MembershipChange::SetVoters(count) => {
                self.max_voters = count;
                Ok(())
            }
        }
    }

    fn add(&mut self, name: Name, address: String) -> Result<(), ErrorCode> {
        check_server(&name, &address)?;
        if let Some(member) = self.members.get(&name) {
            return ensure(member.address == address, ErrorCode::AddressMismatch { address: member.address.clone() });
        }
        if let Some((server, _)) = self.members.iter().find(|(_, member)| member.address == address) {
            return Err(ErrorCode::AddressTaken { server: server.clone() });
        }
        let limit = limits::SERVERS_MAX as u64;
        ensure(self.members.count() < limit, ErrorCode::TooManyServers { limit })?;
        self.members.put(name, Server { address, ..Server::default() });
        Ok(())
    }

    fn remove(&mut self, name: Name) -> Result<(), ErrorCode> {
        if !self.members.contains_key(&name) {
            return ensure(self.removed.contains_key(&name), ErrorCode::NoSuchServer);
        }
        ensure(
            self.members.iter().any(|(other, it)| *other != name && it.replica_id.is_some()),
            ErrorCode::LastServer,
        )?;
        self.check_another_serves(&name)?;
        if let Some(replica_id) = self.members.take(&name).and_then(|server| server.replica_id) {
            self.retired.put(replica_id, ());
        }
        self.removed.put(name, ());
        Ok(())
    }

    fn check_another_serves(&self, name: &Name) -> Result<(), ErrorCode> {
        let others = self.members.count() - 1;
        ensure(
            self.members.iter().any(|(other, server)| other != name && !server.drained),
            ErrorCode::NoOtherServer { others, drained: others, ready: 0 },
        )
    }
}
