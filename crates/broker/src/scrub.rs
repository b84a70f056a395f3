//! Reading everything that this server keeps, again and again, to find what has rotted before it is needed.
//!
//! A pass takes half the set period, in small slices with pauses between them, and the next one begins where it ended:
//! so whatever changes on the disk is found within the period. What is found is told at once. The data is set aside, and
//! the server joins anew with an empty disk, when the others can take it back: a majority of the servers has to answer
//! besides this one, or one bad sector could end the service of those that are left. Until then it goes on with what it
//! has: what it wrote itself it knows, and what it reads is verified each time. It takes its leave in the same way when it
//! needed something from the checkpoint and found that damaged. Until then it serves nobody and leads only if no other can,
//! as if it were drained ([`super::upkeep`]): what is in its memory and in its log may be what another server is to get well with.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::watch::WatchReceiver as _;

use super::ending::Ended;
use super::node::Node;
use super::{can_be_helped, draw_part, operator};
use crate::raft::Member;
use restante_proto::Incarnation;
use restante_proto::peer::{Purpose, Question};
use restante_runtime as runtime;
use restante_runtime::Event;
use restante_storage::{BLOCK_BYTES, DataDirectory, LogPlace, OpenError};

/// The least pause between two slices.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// What cannot be read is tried again so often.
const TRIES: u32 = 3;
/// How long to wait before reading again what could not be read, or asking the others again.
const AGAIN: Duration = Duration::from_secs(1);

/// Scrubs until it finds something.
pub(super) async fn scrub(node: Arc<Node>) {
    let pass = (node.settings.scrub_period / 2).max(PAUSE_MIN);
    // Servers that are started together are not to find at one moment what is wrong with their disks.
    runtime::sleep(pass.mul_f64(draw_part())).await;
    loop {
        let end = runtime::now() + pass;
        match one_pass(&node, pass).await {
            Ok(bytes) => {
                tracing::debug!(bytes, "everything on the disk is as it was written");
                runtime::observe(|| Event { kind: "scrub", who: None, detail: format!("bytes={bytes}") });
            }
            Err(error) => return leave(node, error.to_string()).await,
        }
        runtime::sleep_until(end).await;
    }
}

/// How far a pass has come.
#[derive(Debug, Clone, Copy)]
enum Place {
    /// The small files that say whose the directory is.
    Files,
    /// The log, from there.
    Log(LogPlace),
    /// The checkpoint, from this block.
    Checkpoint(u64),
}

/// Reads everything once. Gives how many bytes that were.
async fn one_pass(node: &Arc<Node>, pass: Duration) -> io::Result<u64> {
    let checkpoint = node.office.checkpoint.clone();
    let total = node.log.bytes_on_disk() + runtime::blocking(move || checkpoint.bytes_on_disk()).await?;
    let pause = pass.div_f64((total / node.settings.portions.scrub_bytes + 2) as f64).max(PAUSE_MIN);
    let mut place = Some(Place::Files);
    let (mut bytes, mut tries) = (0, 1);
    while let Some(from) = place {
        match read_on(node, from).await {
            Ok((next, read)) => {
                (place, bytes, tries) = (next, bytes + read, 1);
                runtime::sleep(pause).await;
            }
            // What cannot be read is in the end as good as damaged; unless it is not the disk's fault.
            Err(error) if error.kind() != io::ErrorKind::InvalidData && (tries < TRIES || can_be_helped(&error)) => {
                tracing::warn!(%error, "the disk cannot be read; trying again");
                tries += 1;
                runtime::sleep(AGAIN).await;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

/// Reads one slice.
async fn read_on(node: &Arc<Node>, from: Place) -> io::Result<(Option<Place>, u64)> {
    match from {
        Place::Files => {
            let disk = node.disk.clone();
            match runtime::blocking(move || DataDirectory::check(&*disk)).await {
                Ok(()) => Ok((Some(Place::Log(LogPlace::default())), 0)),
                Err(OpenError::Io(error)) => Err(error),
                Err(damage) => Err(io::Error::new(io::ErrorKind::InvalidData, damage)),
            }
        }
        Place::Log(from) => {
            let (next, read) = node.log.scrub(from, node.settings.portions.scrub_bytes).await?;
            Ok((Some(next.map_or(Place::Checkpoint(0), Place::Log)), read))
        }
        Place::Checkpoint(from) => {
            let (checkpoint, bytes) = (node.office.checkpoint.clone(), node.settings.portions.scrub_bytes);
            let (next, end) = runtime::blocking(move || {
                let next = checkpoint.scrub(from, bytes)?;
                Ok::<_, io::Error>((next, checkpoint.bytes_on_disk()? / BLOCK_BYTES))
            })
            .await?;
            let read = next.unwrap_or(end).saturating_sub(from) * BLOCK_BYTES;
            Ok((next.map(Place::Checkpoint), read))
        }
    }
}

/// Tells of the damage, and ends the node when the others can do without it.
pub(super) async fn leave(node: Arc<Node>, reason: String) {
    if !node.health.set_damage(&reason) {
        return;
    }
    tracing::error!(
        reason,
        "this server's data is damaged: it is set aside when the others can do without this server"
    );
    runtime::observe(|| Event { kind: "damage", who: None, detail: reason.clone() });
    loop {
        if others_go_on(&node).await {
            // Another one may just have found the same. Each says no from now on; who is told so steps back, for a while of its own.
            node.set_leaves(true);
            if others_go_on(&node).await {
                return node.fail(Ended::Damaged(reason));
            }
            node.set_leaves(false);
        }
        runtime::sleep(AGAIN.mul_f64(0.5 + draw_part())).await;
    }
}

/// Whether a majority of the voters has everything and answers, without this server. The leader knows who has everything, and only each
/// of them whether it is about to leave, too.
async fn others_go_on(node: &Arc<Node>) -> bool {
    let question = Question::MaySetAside { server: node.me.name.clone() };
    if operator::ask_leader(node, question).await.is_err() {
        return false;
    }
    let (voters, others) = {
        let metrics = node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let others = membership.voter_ids().filter(|id| *id != node.me.incarnation);
        let others: Vec<_> = others.filter_map(|id| Some((id, membership.get_node(&id)?.clone()))).collect();
        (membership.voter_ids().count(), others)
    };
    let asked = others.into_iter().map(|(id, member)| is_there(node.clone(), id, member));
    let answers = futures::future::join_all(asked).await.into_iter().filter(|there| *there).count();
    answers > voters / 2
}

/// Whether a voter answers, with the disk that votes: another one under its name may hold nothing yet. One that is about to leave
/// refuses, so that not two do it for each other's sake.
async fn is_there(node: Arc<Node>, id: Incarnation, member: Member) -> bool {
    let hello = node.me.hello(id, Purpose::Raft);
    let known = &node.reachability;
    known.addresses.dial(&*node.host.network, &member, &hello, known.connect).await.is_ok()
}
