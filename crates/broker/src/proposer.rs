//! The leader's one proposer: makes log entries of the batches that wait, and stamps them with the cluster's time.
//!
//! While a few entries are on their way to disk and peers, the batches that arrive wait and form the next one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesOrdered;
use openraft::impls::OneshotResponder;
use openraft_rt::Instant as _;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::follow;
use super::node::Node;
use crate::raft::EntryBody;
use restante_proto::Origin;
use restante_proto::batch::{self, Batch};
use restante_proto::limits;
use restante_runtime as runtime;
use restante_runtime::{Event, WatchReceiver, WatchSender, watch};

/// Entries on their way at once.
const IN_FLIGHT: usize = 4;
/// How long the proposer rests after a loss.
const REST: Duration = Duration::from_millis(20);
/// How often it looks whether this server is cut off while it waits for those that are on their way.
const LOOK: Duration = Duration::from_secs(1);
/// Batches that wait for the proposer; those that do not fit wait in their connections.
const WAITING: usize = 64;

/// The proposer's door.
pub(super) struct Proposer {
    batches: mpsc::Sender<Batch>,
    inbox: Mutex<Option<mpsc::Receiver<Batch>>>,
    lost: WatchSender<u64>,
    losses: WatchReceiver<u64>,
}

impl Proposer {
    pub fn new() -> Self {
        let (batches, inbox) = mpsc::channel(WAITING);
        let (lost, losses) = watch(0);
        Self { batches, inbox: Mutex::new(Some(inbox)), lost, losses }
    }

    /// Takes a batch; waits when too many wait already.
    pub async fn propose(&self, batch: Batch) {
        // The receiver lives as long as the node does.
        let _ = self.batches.send(batch).await;
    }

    /// Changes when entries were lost: whoever forwarded batches forwards them again.
    pub fn lost(&self) -> WatchReceiver<u64> {
        let mut losses = self.losses.clone();
        // What was lost before is no concern of whoever asks only now.
        drop(openraft_rt::watch::WatchReceiver::borrow_and_update(&mut losses));
        losses
    }
}

/// Proposes for ever.
pub(super) async fn propose(node: Arc<Node>) {
    let Some(mut inbox) = node.proposer.inbox.lock().take() else { return };
    let mut under_way = FuturesOrdered::new();
    // The batches of each entry that is under way, and its bytes.
    let mut proposed = VecDeque::new();
    let mut left_over: Option<Batch> = None;
    let mut losses = 0;
    loop {
        // Results first: after a loss nothing that waits is of use.
        let first = tokio::select! {
            biased;
            Some(is_committed) = under_way.next(), if !under_way.is_empty() => {
                proposed.pop_front();
                let is_committed: bool = is_committed;
                if !is_committed {
                    left_over = None;
                    forget(&node, &mut losses, &mut inbox).await;
                }
                continue;
            }
            batch = next(&mut left_over, &mut inbox), if under_way.len() < IN_FLIGHT => match batch {
                Some(batch) => batch,
                None => return,
            },
            // While this server is cut off, what is on its way comes to no end. Homes try again all the while, and each attempt would stay
            // here with its connection.
            () = runtime::sleep(LOOK), if under_way.len() >= IN_FLIGHT => {
                if is_cut_off(&node) {
                    left_over = None;
                    forget(&node, &mut losses, &mut inbox).await;
                }
                continue;
            }
        };
        let mut bytes = first.frames.len();
        let mut commands = first.header.commands as usize;
        let mut batches = vec![first];
        while let Ok(batch) = inbox.try_recv() {
            bytes += batch.frames.len() + 64;
            commands += batch.header.commands as usize;
            if bytes > limits::ENTRY_BYTES_MAX - 1024 || commands > limits::ENTRY_COMMANDS_MAX {
                left_over = Some(batch);
                break;
            }
            batches.push(batch);
        }
        leave_out_repeats(&node, &proposed, &mut batches);
        if batches.is_empty() {
            continue;
        }
        // Raft would refuse them again and again.
        if is_cut_off(&node) {
            left_over = None;
            forget(&node, &mut losses, &mut inbox).await;
            continue;
        }
        // They were let in while there was room; what came before them may have taken it. One entry that finds none ends the log. What
        // does not fit is forwarded again by its homes, with all that came behind it.
        let mut bytes = size(&batches);
        let held_back = !node.takes(bytes + proposed.iter().map(|(_, bytes)| bytes).sum::<u64>());
        if held_back {
            runtime::probe("a full disk held an entry back");
            let mut all_committed = true;
            while !under_way.is_empty() && !is_cut_off(&node) {
                if let Ok(Some(is_committed)) = runtime::timeout(LOOK, under_way.next()).await {
                    proposed.pop_front();
                    all_committed = all_committed && is_committed;
                }
            }
            if !all_committed || !under_way.is_empty() {
                batches.clear();
            }
            while !batches.is_empty() && !node.takes(bytes) {
                batches.pop();
                bytes = size(&batches);
            }
            left_over = None;
            if batches.is_empty() {
                forget(&node, &mut losses, &mut inbox).await;
                continue;
            }
        }
        follow::proposed(&batches);
        let term = own_term(&node);
        let time = node.clock.stamp(term);
        runtime::observe(|| Event { kind: "stamped", who: None, detail: format!("time={} term={term}", time.0) });
        let entry = batch::encode_entry(time, &batches);
        let (responder, result) = OneshotResponder::new_pair();
        if node.raft.client_write_ff(EntryBody(entry), Some(responder)).await.is_err() {
            // Raft has stopped; the node notices and ends.
            return;
        }
        proposed.push_back((batches.iter().map(id).collect(), bytes));
        under_way.push_back(async move { matches!(result.await, Ok(Ok(_))) });
        if held_back {
            forget(&node, &mut losses, &mut inbox).await;
        }
    }
}

/// Whether this server leads, and no majority has answered it for so long that Raft takes no entry.
fn is_cut_off(node: &Node) -> bool {
    let led_since = *node.led_since.lock();
    let metrics = node.raft.metrics();
    let metrics = metrics.borrow_watched();
    let answered = metrics.last_quorum_acked.map(|at| runtime::now() - at.elapsed()).or(led_since);
    let patience = node.settings.patience();
    answered.is_some_and(|at| runtime::now().saturating_duration_since(at) > patience)
        && metrics.membership_config.membership().voter_ids().count() > 1
}

/// The term in which this server leads, or stands for election; 0 if it has voted for another one.
fn own_term(node: &Node) -> u64 {
    let leader = node.raft.server_metrics().borrow_watched().vote.leader_id;
    if leader.voted_for == node.me.incarnation { leader.term } else { 0 }
}

fn size(batches: &[Batch]) -> u64 {
    batches.iter().map(|batch| batch.frames.len() as u64 + 64).sum()
}

fn id(batch: &Batch) -> (Origin, u64) {
    (batch.header.origin, batch.header.sequence)
}

/// Homes that have no news for a while forward everything again. When that is for much being on its way, as much again in the
/// log would make it worse. Should one that is left out turn out to be lost, its home brings it once more.
fn leave_out_repeats(node: &Node, under_way: &VecDeque<(Vec<(Origin, u64)>, u64)>, batches: &mut Vec<Batch>) {
    let office = node.office.post_office.lock();
    let mut taken = Vec::with_capacity(batches.len());
    batches.retain(|batch| {
        let id = id(batch);
        let is_known = office.last_sequence(id.0) >= id.1
            || taken.contains(&id)
            || under_way.iter().any(|(entry, _)| entry.contains(&id));
        if is_known {
            runtime::probe("a batch that was known already left out");
        }
        taken.push(id);
        !is_known
    });
}

/// The next batch. Dropped while it waits, it has taken none.
async fn next(left_over: &mut Option<Batch>, inbox: &mut mpsc::Receiver<Batch>) -> Option<Batch> {
    match left_over.take() {
        Some(batch) => Some(batch),
        None => inbox.recv().await,
    }
}

/// An entry was lost, since this server does not lead, or has no lease now. What waits is forgotten, for every home
/// forwards its batches again; and it rests, or a leader that is cut off would spin on its own.
async fn forget(node: &Node, losses: &mut u64, inbox: &mut mpsc::Receiver<Batch>) {
    *losses += 1;
    let _ = openraft_rt::watch::WatchSender::send(&node.proposer.lost, *losses);
    while inbox.try_recv().is_ok() {}
    runtime::sleep(REST).await;
    node.hub.rewind();
}
