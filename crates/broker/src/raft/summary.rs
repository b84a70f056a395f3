//! Decodes Raft frames into plain summaries, for tools that observe peer traffic.

use bytes::Bytes;
use openraft::raft::{TransferLeaderRequest, VoteResponse};
use openraft::{EntryPayload, RaftTypeConfig};

use super::format::Encoded;
use super::messages::{self, AppendReply, BadMessage, SnapshotBegin, VoteRequest};
use super::types::{Membership, TypeConfig, Vote};
use restante_proto::ReplicaId;
use restante_proto::wire::frame::{self, Frame};
use restante_proto::wire::peer;

// Message encodings do not depend on the runtime, but openraft's types need a type configuration.
type Config = TypeConfig;

/// A summary of one Raft message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MessageSummary {
    /// An append request, or a heartbeat if it has no entries.
    Append {
        /// The leader's term.
        term: u64,
        /// The leader.
        leader: ReplicaId,
        /// The index of the entry before the first.
        previous: Option<u64>,
        /// The last committed index.
        committed: Option<u64>,
        /// The entries.
        entries: Vec<EntrySummary>,
    },
    /// The follower's log is durable up to this index.
    Appended(Option<u64>),
    /// The follower's log conflicts at this index.
    Conflict(u64),
    /// The follower has seen a higher vote.
    HigherVote {
        /// The term.
        term: u64,
    },
    /// A vote or pre-vote request.
    Vote {
        /// Whether this is a pre-vote.
        pre: bool,
        /// The candidate's term.
        term: u64,
        /// The candidate.
        candidate: ReplicaId,
        /// Term and index of the candidate's last entry.
        last: Option<(u64, u64)>,
    },
    /// A vote or pre-vote response.
    Voted {
        /// Whether the vote was granted.
        granted: bool,
        /// The voter's term.
        term: u64,
    },
    /// A leadership transfer request.
    Transfer {
        /// The intended new leader.
        to: ReplicaId,
    },
    /// The start of a snapshot transfer.
    Snapshot {
        /// The last log index in the snapshot.
        up_to: Option<u64>,
    },
}

/// An entry of a [`MessageSummary::Append`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntrySummary {
    /// The entry's term.
    pub term: u64,
    /// Its index.
    pub index: u64,
    /// The entry's content.
    pub content: EntryContent,
}

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryContent {
    /// The empty entry that starts a leader's term.
    Blank,
    /// Encoded command batches.
    Batches(Bytes),
    /// A membership change.
    Membership {
        /// Name and replica id of each voter. A joint membership lists the voters of both sets.
        voters: Vec<(String, ReplicaId)>,
        /// Name and replica id of each learner.
        learners: Vec<(String, ReplicaId)>,
    },
}

/// Summarizes `frame`, or returns `None` if it is not a Raft message.
///
/// # Errors
/// Returns a description if the frame cannot be decoded.
pub fn summarize(frame: &Frame) -> Result<Option<MessageSummary>, String> {
    read(frame).map_err(|error| error.to_string())
}

fn read(frame: &Frame) -> Result<Option<MessageSummary>, BadMessage> {
    let payload = &frame.payload;
    Ok(Some(match frame.kind {
        peer::APPEND | peer::COMMITTED => append(payload)?,
        peer::APPEND_REPLY => match frame::take::<AppendReply>(payload)?.0 {
            AppendReply::Appended(id) => MessageSummary::Appended(id.map(|id| id.index)),
            AppendReply::Conflict(id) => MessageSummary::Conflict(id.index),
            AppendReply::HigherVote(vote) => MessageSummary::HigherVote { term: vote.leader_id.term },
        },
        peer::VOTE | peer::PRE_VOTE => {
            let request: VoteRequest = frame::take(payload)?.0;
            let Vote { leader_id, .. } = request.vote;
            MessageSummary::Vote {
                pre: frame.kind == peer::PRE_VOTE,
                term: leader_id.term,
                candidate: leader_id.voted_for,
                last: request.last.map(|id| (id.leader_id.term, id.index)),
            }
        }
        peer::VOTE_REPLY => {
            let Encoded::<VoteResponse<Config>>(reply) = frame::take(payload)?.0;
            MessageSummary::Voted { granted: reply.vote_granted, term: reply.vote.leader_id.term }
        }
        peer::TRANSFER => {
            let Encoded::<TransferLeaderRequest<Config>>(request) = frame::take(payload)?.0;
            MessageSummary::Transfer { to: *request.to_node_id() }
        }
        peer::SNAPSHOT_BEGIN => {
            let begin: SnapshotBegin = frame::decode(payload)?.0;
            MessageSummary::Snapshot { up_to: begin.meta().last_log_id.map(|id| id.index) }
        }
        _ => return Ok(None),
    }))
}

fn append(payload: &Bytes) -> Result<MessageSummary, BadMessage> {
    let request = messages::take_append(payload)?;
    let entries = request.entries.into_iter().map(|entry: <Config as RaftTypeConfig>::Entry| EntrySummary {
        term: entry.log_id.leader_id.term,
        index: entry.log_id.index,
        content: match entry.payload {
            EntryPayload::Blank => EntryContent::Blank,
            EntryPayload::Normal(body) => EntryContent::Batches(body.0),
            EntryPayload::Membership(membership) => members(&membership),
        },
    });
    Ok(MessageSummary::Append {
        term: request.vote.leader_id.term,
        leader: request.vote.leader_id.voted_for,
        previous: request.prev_log_id.map(|id| id.index),
        committed: request.leader_commit.map(|id| id.index),
        entries: entries.collect(),
    })
}

fn members(membership: &Membership) -> EntryContent {
    let named = |id: ReplicaId| (membership.get_node(&id).map_or_else(String::new, |node| node.name.to_string()), id);
    EntryContent::Membership {
        voters: membership.voter_ids().map(named).collect(),
        learners: membership.non_write_voter_ids().map(named).collect(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    #[test]
    fn summarizes_vote_and_heartbeat() {
        let mut bytes = BytesMut::new();
        let vote = Vote::new(7, 2);
        frame::put(&mut bytes, peer::PRE_VOTE, &VoteRequest { vote, last: None, is_transfer: false }, &[]);
        let request = openraft::raft::AppendEntriesRequest::<Config> {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        messages::put_append(&mut bytes, peer::APPEND, &request);
        frame::put(
            &mut bytes,
            peer::HELLO_REPLY,
            &peer::HelloReply::Welcome { versions: restante_proto::PEER_VERSIONS },
            &[],
        );
        let mut next = || summarize(&frame::split(&mut bytes, 1 << 20).unwrap().unwrap());
        assert_eq!(next(), Ok(Some(MessageSummary::Vote { pre: true, term: 7, candidate: 2, last: None })));
        let heartbeat = MessageSummary::Append { term: 7, leader: 2, previous: None, committed: None, entries: vec![] };
        assert_eq!(next(), Ok(Some(heartbeat)));
        assert_eq!(next(), Ok(None), "a handshake is not a Raft message");
        let damaged = Frame { kind: peer::APPEND, payload: Bytes::from_static(&[0xff]) };
        assert!(summarize(&damaged).is_err());
    }
}
