//! The owners of bridges' ends, and the subscriptions that feed their buffers.

use restante_proto::bridge::{END_PREFIX, end_name};
use restante_proto::security::permission::{Action, Authorizer, Grants, Kind, Need};
use restante_proto::{ErrorCode, Name, NamespaceId};

use super::bridge_end::BridgeEnd;
use super::topics::{Feed, Subscribed};
use crate::catalog::destination::Destination;
use crate::catalog::objects::Catalog;

/// Checks the needs of a bridge, which are all permissions on names.
struct OwnerGrants<'a>(&'a Grants);

impl Authorizer for OwnerGrants<'_> {
    fn require(&mut self, need: Need<'_>) -> Result<(), ErrorCode> {
        let is_allowed = matches!(need, Need::On(action, kind, name) if self.0.allows(action, kind, name));
        if is_allowed { Ok(()) } else { Err(ErrorCode::NotOwner) }
    }
}

/// Whether `grants` allow everything that the end `client` does in this cluster.
pub(crate) fn may_own_end(grants: &Grants, client: &Destination) -> bool {
    let checker = &mut OwnerGrants(grants);
    let checked = match client.bridge() {
        Some(BridgeEnd { run: Some(run), .. }) => run.definition.authorize(checker),
        end => end.and_then(BridgeEnd::source).map_or(Ok(()), |source| source.feed.authorize(checker)),
    };
    checked.is_ok() && grants.allows(Action::Manage, Kind::Client, &client.name)
}

/// The name of the bridge whose end is `client`, or would be.
pub(crate) fn bridge_name(client: &Destination) -> Option<Name> {
    Name::new(client.name.strip_prefix(END_PREFIX)?).ok()
}

impl Catalog {
    /// The key of the end of the bridge `name`.
    pub(crate) fn bridge_key(&self, namespace: NamespaceId, name: &str) -> Option<u32> {
        let key = self.destinations.client_key_of(namespace, &end_name(name).ok()?);
        key.filter(|key| self.destinations.get(*key).bridge().is_some())
    }

    /// The filters that feed the buffer at `key`. They lack those that were deleted with their owner or by an administrator.
    pub(crate) fn buffer_filters(&self, key: u32) -> Vec<Name> {
        let filters = self.destinations.get(key).config.iter().flat_map(|config| config.filters.keys());
        filters.filter_map(|filter| Name::filter(filter).ok()).collect()
    }

    /// Gives the end at `key` the subscriptions of its feed, or none if that has stopped. They act for the end's owner.
    pub(crate) fn subscribe_buffer(&mut self, key: u32) {
        let end = self.destinations.get(key);
        let Some(source) = end.bridge().and_then(BridgeEnd::source) else { return };
        let subscribed = Subscribed::new(source.feed.when_full.of_subscriptions(), end.account, Feed::Always);
        let filters = if source.is_stopped { Vec::new() } else { source.feed.source.filters().to_vec() };
        for removed in self.buffer_filters(key).iter().filter(|filter| !filters.contains(filter)) {
            self.remove_filter(key, removed);
        }
        filters.iter().for_each(|filter| self.add_filter(key, filter, subscribed.clone()));
    }
}
