//! Checks that the servers share their object store and its key.
//!
//! With a directory that only the leader has, tiering would leave one copy of what a majority had. So every server writes
//! a marker, and the leader tiers nothing until it has read those of a majority of the voters.

use restante_objects::{ServerMarker, ServerName};

use super::work::Term;
use crate::replica::Replica;
use crate::replica::objects::{Failure, Objects};

/// Writes this server's marker, and deletes those of its earlier starts.
pub(super) async fn announce(replica: &Replica, Objects { store, .. }: &Objects) -> Result<(), Failure> {
    let name = ServerName { replica_id: replica.me.replica_id, boot: replica.clock.local.read().boot };
    let keys = replica.settings.object_store.keys.iter().flat_map(|keys| keys.public()).cloned().collect();
    store.create(name, ServerMarker { server: replica.me.name.clone(), keys }).await?;
    let markers = store.list::<ServerName>(None).await?.into_keys();
    Ok(store.delete(markers.filter(|it| it.replica_id == name.replica_id && it.boot < name.boot).collect()).await?)
}

/// Succeeds if a majority of the voters can read what this server writes.
pub(super) async fn check_shared(term: &Term<'_>) -> Result<(), Failure> {
    let (store, stored) = (&term.objects.store, term.replica.membership());
    let markers = store.list::<ServerName>(None).await?;
    let own_key = term.settings().keys.as_ref().and_then(|keys| keys.public().first());
    let (membership, mut lacking) = (stored.membership(), Vec::new());
    for id in membership.voter_ids() {
        let marker = match markers.keys().rfind(|name| name.replica_id == id) {
            Some(name) => store.get(*name).await.ok(),
            None => None,
        };
        if !marker.is_some_and(|marker| own_key.is_none_or(|key| marker.keys.contains(key))) {
            lacking.extend(membership.get_node(&id).map(|member| member.name.as_str()));
        }
    }
    if lacking.len() * 2 < membership.voter_ids().count() {
        return Ok(());
    }
    Err(Failure {
        cause: format!("it has no sign that {} can use the same store and key", lacking.join(", ")),
        action: "Give every server the same --object-store and --encryption-key. A directory must be one that all share.",
    })
}
