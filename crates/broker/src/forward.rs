//! From a home server to the leader: batches in order, again whenever what was under way may be lost.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;

use super::node::Node;
use crate::raft::link::{Link, LinkError, transit};
use restante_proto::Incarnation;
use restante_proto::batch::Batch;
use restante_proto::frame;
use restante_proto::peer::{self, Purpose};
use restante_runtime as runtime;
use restante_runtime::Instant;

/// A batch that is not applied so long after it was forwarded is forwarded again; large ones have more time, by their
/// bytes. Batches are applied once, so this costs a little traffic at worst.
const AGAIN: Duration = Duration::from_secs(1);
/// How long to wait after the leader could not be reached.
const PAUSE: Duration = Duration::from_millis(20);

/// Forwards for ever.
pub(super) async fn forward(node: Arc<Node>) {
    let mut leader = node.leader();
    let mut link: Option<(Incarnation, Link)> = None;
    // The oldest batch that was forwarded, and since when it is the oldest. Kept over the turns of the loop, which
    // other traffic may wake at any time.
    let mut oldest: Option<(u64, Instant)> = None;
    loop {
        let (forwarded, bytes) = node.hub.forwarded();
        let patience = AGAIN + transit(bytes as u64);
        oldest = match (forwarded, oldest) {
            (Some(sequence), Some((known, since))) if sequence == known => Some((known, since)),
            (Some(sequence), _) => Some((sequence, runtime::now())),
            (None, _) => None,
        };
        if let Some((sequence, since)) = oldest
            && runtime::now() >= since + patience
        {
            runtime::probe("batches forwarded again for lack of news");
            tracing::debug!(sequence, "a batch was not applied in time: forwarding again");
            oldest = None;
            link = None;
            node.hub.rewind();
        }
        if leader.refresh() {
            link = None;
            if node.hub.forwarded().0.is_some() {
                runtime::probe("batches forwarded again to a new leader");
            }
            node.hub.rewind();
        }
        let current = leader.current();
        if current.is_none() || link.as_ref().is_some_and(|(to, _)| Some(*to) != current) {
            link = None;
        }
        let looked = runtime::now();
        let step = match current {
            None => Step::Wait,
            Some(to) if to == node.me.incarnation => local(&node).await,
            Some(to) => remote(&node, to, &mut link).await,
        };
        // A home that hears the leader, and finds no way to it, is of no use to its clients.
        let in_reach = link.is_some() || current.is_none_or(|to| to == node.me.incarnation);
        node.heard.set_in_reach(in_reach);
        match step {
            Step::Again => continue,
            Step::Pause => {
                node.hub.rewind();
                runtime::sleep(PAUSE).await;
                continue;
            }
            Step::Wait => {}
        }
        let answer = async {
            match &mut link {
                Some((_, link)) => drop(link.reader.next().await),
                None => std::future::pending().await,
            }
        };
        // What could have gone when it was looked for waits for something else: for a leader, or until fewer are on their way. What has
        // come due since goes in the next turn.
        let held = node.hub.held_until().filter(|until| *until > looked);
        tokio::select! {
            biased;
            changed = leader.changed() => {
                if !changed {
                    return;
                }
                // What was under way may have died with the old leader.
                link = None;
                node.hub.rewind();
            }
            () = node.hub.forward.notified() => {}
            // The leader says something only when it takes no more.
            () = answer => {
                link = None;
                node.hub.rewind();
                runtime::sleep(PAUSE).await;
            }
            () = runtime::sleep_until(oldest.map_or_else(runtime::now, |(_, since)| since + patience)), if oldest.is_some() => {}
            // What lay there in the hope of company goes alone.
            () = runtime::sleep_until(held.unwrap_or_else(runtime::now)), if held.is_some() => {}
        }
    }
}

enum Step {
    /// There may be more.
    Again,
    /// It failed: try everything again in a moment.
    Pause,
    /// Nothing to do now.
    Wait,
}

async fn local(node: &Arc<Node>) -> Step {
    match node.hub.next_batch(runtime::now()) {
        // It stays in the books until there is room again, or another server leads.
        Some(batch) if !node.log.takes(batch.frames.len() as u64) => Step::Pause,
        Some(batch) => {
            node.metrics.batch_begun(batch.header.sequence, runtime::now());
            node.proposer.propose(batch).await;
            Step::Again
        }
        None => Step::Wait,
    }
}

async fn remote(node: &Arc<Node>, to: Incarnation, link: &mut Option<(Incarnation, Link)>) -> Step {
    if link.is_none() {
        match open(node, to).await {
            Ok(opened) => {
                // A new connection starts with what was not applied: the old one's fate is not known.
                node.hub.rewind();
                *link = Some((to, opened));
            }
            Err(error) => {
                tracing::debug!(%error, "cannot reach the leader");
                return Step::Pause;
            }
        }
    }
    let Some(batch) = node.hub.next_batch(runtime::now()) else { return Step::Wait };
    node.metrics.batch_begun(batch.header.sequence, runtime::now());
    let Some((_, open)) = link else { return Step::Again };
    match send(open, &batch).await {
        Ok(()) => Step::Again,
        Err(_) => {
            *link = None;
            Step::Pause
        }
    }
}

async fn open(node: &Arc<Node>, to: Incarnation) -> Result<Link, LinkError> {
    let Some(member) = node.member(to) else {
        return Err(LinkError::Protocol(format!("the leader's incarnation {to} is not in the membership")));
    };
    let hello = node.me.hello(to, Purpose::Forward);
    node.reachability.addresses.dial(&*node.host.network, &member, &hello, node.reachability.connect).await
}

async fn send(link: &mut Link, batch: &Batch) -> std::io::Result<()> {
    let mut head = BytesMut::with_capacity(64);
    frame::put_head(&mut head, peer::FORWARD, &batch.header, batch.frames.len());
    link.writer.send_with(&mut head, std::slice::from_ref(&batch.frames), AGAIN).await
}
