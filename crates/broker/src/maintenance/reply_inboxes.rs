//! Removes the reply inboxes that processes leak when they die while waiting for a reply.

use std::sync::Arc;
use std::time::Duration;

use restante_proto::request::operation::Operation;
use restante_proto::security::auth::Actor;
use restante_proto::wire::client::ClientInfo;
use restante_proto::{Name, NamespaceId, Time};
use restante_runtime as runtime;
use restante_runtime::Probe;

use crate::random::new_request_id;
use crate::registry::SessionRegistry;
use crate::registry::author::Author;
use crate::replica::Replica;

/// A reply inbox that has been idle for this long is assumed to belong to a dead process.
const REPLY_INBOX_TTL: Duration = Duration::from_secs(60 * 60);

/// How often the leader scans one page of reply inboxes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

const SWEEP_PAGE_SIZE: usize = 1000;

/// Deregisters abandoned reply inboxes. Runs until the task is aborted.
pub(crate) async fn reap_reply_inboxes(replica: Arc<Replica>, registry: Arc<SessionRegistry>) {
    let mut after: Option<(NamespaceId, Name)> = None;
    let mut last_batch = 0;
    loop {
        runtime::sleep(SWEEP_INTERVAL).await;
        let Some(now) = replica.leader_time() else {
            after = None;
            continue;
        };
        // An isolated leader cannot commit. Wait for the previous commands, or duplicates would pile up.
        if !registry.lock().batcher.is_applied(last_batch) {
            continue;
        }
        let start = after.as_ref().map(|(namespace, name)| (*namespace, name));
        let (clients, more) = replica.store.state_machine.lock().list_reply_inboxes(start, SWEEP_PAGE_SIZE);
        for (namespace, client) in clients.iter().filter(|(_, client)| is_abandoned(client, now.elapsed)) {
            runtime::probe(Probe::AbandonedReplyInboxRemoved);
            let request_id = new_request_id();
            let registration = Some(client.registration);
            let author = Author::new(&Actor { namespace: *namespace, subject: None });
            let deregister = Operation::Deregister { name: client.name.clone(), registration }.command(request_id);
            last_batch = registry.lock().batcher.push_as(&author, &deregister);
            registry.forward.notify_one();
        }
        after = clients.last().filter(|_| more).map(|(namespace, client)| (*namespace, client.name.clone()));
    }
}

fn is_abandoned(client: &ClientInfo, now: Time) -> bool {
    !client.online && now.0.saturating_sub(client.last_seen.0) > REPLY_INBOX_TTL.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;
    use restante_proto::messaging::internal::reply_name;

    use super::*;

    #[test]
    fn only_idle_reply_inboxes_are_abandoned() {
        let bob = Name::new("bob").expect("a name");
        let client = |name: &Name, online| ClientInfo {
            name: name.clone(),
            registration: Id(1),
            server: bob.clone(),
            online,
            last_seen: Time(1000),
            backlog: 0,
            backlog_bytes: 0,
            producers: 0,
        };
        let reply_to = reply_name(&bob, 7).expect("a name");
        let [soon, late] = [1000, 1001].map(|more| Time(REPLY_INBOX_TTL.as_millis() as u64 + more));
        assert!(is_abandoned(&client(&reply_to, false), late));
        assert!(!is_abandoned(&client(&reply_to, false), soon));
        assert!(!is_abandoned(&client(&reply_to, true), late));
    }
}
