//! Relays MQTT publishes at QoS 0 that nothing stores, without a log entry.
//!
//! The recipients are chosen after a read barrier. So every subscription and every change of permissions that was acked before
//! the publish applies to it, and a server that is cut off relays nothing.
//!
//! This path rejects nothing. What it cannot relay at once is left to the log, which denies, throttles or stores it.

use std::collections::BTreeMap;

use bytes::BytesMut;
use restante_proto::messaging::sharing::{Recipients, SendOptions};
use restante_proto::wire::frame;
use restante_proto::wire::peer::{self, RelayRecipient, RelayRun};
use restante_proto::{ProducerId, ReplicaId, limits};
use restante_state::WorkBudget;

use crate::api::decision::Ruling;
use crate::api::session::RequestSession;
use crate::message::OutgoingMessage;

/// The recipients of a run at each server.
type Route = BTreeMap<ReplicaId, Vec<RelayRecipient>>;
/// Runs with their recipients at this server.
type LocalRuns = Vec<(RelayRun, Vec<RelayRecipient>)>;
/// The frames for each other server, and the number of deliveries that they stand for.
type RemoteRuns = BTreeMap<ReplicaId, (BytesMut, u64)>;

impl RequestSession {
    /// Makes a run of `messages`, which have the same destination, if the local state and the links allow relaying them.
    pub(in crate::api) fn route_relay(
        &self,
        producer: ProducerId,
        messages: &[OutgoingMessage],
        budget: &mut WorkBudget,
    ) -> Option<(RelayRun, Route)> {
        let Recipients::Topic(topic) = &messages.first()?.to else { return None };
        if messages.iter().any(|it| it.options != SendOptions { ttl_ms: it.options.ttl_ms, ..SendOptions::default() }) {
            return None;
        }
        let replica = &self.node.replica;
        let mut state = replica.store.state_machine.lock();
        let sender = state.producer(producer).filter(|it| it.principal == self.author().principal())?;
        let route = state.relay_recipients(sender.namespace, topic, budget)?;
        let index = state.applied();
        drop(state);
        let others = route.keys().copied().filter(|server| *server != replica.me.replica_id);
        if !self.node.relay_links.ensure_open(others) {
            return None;
        }
        let messages = messages.iter().map(|it| (it.options.ttl_ms, it.content.clone())).collect();
        Some((
            RelayRun { index, producer, after: sender.last, from: sender.name, topic: topic.clone(), messages },
            route,
        ))
    }

    /// See [`Pipeline::relay`](crate::Pipeline::relay).
    pub(in crate::api) async fn relay(&self, producer: ProducerId, messages: &[OutgoingMessage]) -> usize {
        if self.catch_up().await.is_err() {
            return 0;
        }
        let (relayed, remote) = self.relay_runs(producer, messages);
        let mut transfers = Vec::new();
        for (server, (frames, copies)) in remote {
            transfers.push((self.node.relay_links.send(server, frames), copies));
        }
        let mut count = 0;
        for (run, recipients) in relayed {
            count += run.messages.len();
            self.node.registry.deliver_relayed(run, &recipients, self.metrics());
        }
        self.metrics().accepted.inc_by(count as u64);
        self.metrics().mqtt.relayed.inc_by(count as u64);
        for (confirmed, copies) in transfers {
            if confirmed.await.is_err() {
                self.metrics().mqtt.relay_dropped.inc_by(copies);
            }
        }
        count
    }

    /// Routes and admits the leading runs of `messages`.
    fn relay_runs(&self, producer: ProducerId, messages: &[OutgoingMessage]) -> (LocalRuns, RemoteRuns) {
        let mut local = LocalRuns::new();
        let mut remote = RemoteRuns::new();
        let mut fanout = 0;
        let mut budget = WorkBudget::for_relay();
        for messages in messages.chunk_by(|one, next| one.to == next.to) {
            let Some((run, mut route)) = self.route_relay(producer, messages, &mut budget) else { break };
            // The log spreads a larger fan-out over several entries.
            fanout += route.values().map(Vec::len).sum::<usize>();
            if fanout > limits::FANOUT_MAX || !self.admit_relayed(producer, messages) {
                break;
            }
            self.caller.report(Some(&self.node), || Ruling::Relayed(run.clone()));
            if route.values().all(Vec::is_empty) {
                self.metrics().mqtt.relay_unroutable.inc_by(messages.len() as u64);
            }
            let own = route.remove(&self.node.replica.me.replica_id).unwrap_or_default();
            for (server, recipients) in route {
                let (frames, copies) = remote.entry(server).or_default();
                frame::put(frames, peer::RELAY, &(&run, &recipients), &[]);
                *copies += (messages.len() * recipients.len()) as u64;
            }
            local.push((run, own));
        }
        (local, remote)
    }
}
