//! Events that servers and clients report to an observer.
//!
//! The real runtime ignores them without constructing them. The simulator writes them to its trace and feeds them to its
//! checkers. Fields are plain numbers and strings, so that this crate depends on no other.

use std::fmt;

use crate::Probe;

/// Something that happened in a server or client. See [`observe`](crate::observe).
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant's documentation covers its fields")]
pub enum Event {
    /// A coverage probe was hit.
    Probe(Probe),

    /// A server opened its data directory for the `boot`th time and is starting Raft.
    ReplicaStarted { replica_id: u64, boot: u64, cluster: u128 },
    /// A starting server loaded the state as of entry `index` from its checkpoint; 0 if it has none.
    StateLoaded { index: u64 },
    /// A replica started, or gained or lost its vote.
    MemberStatus { replica_id: u64, is_voter: bool },
    /// A server's term or role changed.
    Role { term: u64, is_leader: bool },
    /// The leader started a step of a membership change.
    MembershipChange(MembershipStep),

    /// Raft read its log and vote at startup.
    LogOpened(LogState),
    /// Entries were appended to the log, but not necessarily synced.
    LogAppended(Vec<EntryRun>),
    /// A membership entry was appended. A joint membership has two voter sets.
    MembershipAppended { index: u64, term: u64, voters: Vec<Vec<u64>> },
    /// The log is synced up to index `last`.
    LogSynced { last: u64 },
    /// The entries after index `after` are about to be removed.
    LogTruncating { after: u64 },
    /// The entries after index `after` were removed.
    LogTruncated { after: u64 },
    /// The entries up to index `up_to` were marked as purged.
    LogPurged { up_to: u64 },
    /// A vote was synced.
    Voted(Vote),

    /// The leader stamped an entry with this elapsed time and UTC.
    EntryStamped { elapsed_ms: u64, utc_ms: u64 },
    /// The state reached entry `index`, by applying it or by installing a snapshot. `digest` is the state's digest after a
    /// snapshot, and after an entry if [`wants_digest`](crate::wants_digest) asks for it.
    Applied { index: u64, term: u64, digest: Option<u64> },
    /// The content and effects of an applied entry. Reported only if [`wants_entry`](crate::wants_entry) asks for it.
    EntryEffects(Box<EntryEffects>),
    /// Entry `index` was only partly applied. Its effects so far may reach clients, but are not reported.
    ApplyFailed { index: u64 },
    /// A membership entry is about to be applied to a state at index `applied` with this id base. `settings` are the
    /// encoded initial settings, and `members` holds each replica's id, name and address.
    MembershipApplying { applied: u64, id_base: u64, settings: Option<Vec<u8>>, members: Vec<(u64, String, String)> },
    /// The servers of the cluster as of entry `index`. Reported after a change and after a snapshot.
    Servers { index: u64, servers: ServerSet },
    /// A snapshot up to entry `index` is being received.
    SnapshotReceiving { index: u64 },
    /// A snapshot up to entry `index` replaced the state.
    SnapshotInstalled { index: u64, term: u64 },

    /// A linearizable read arrived. `id` is unique within the server process.
    ReadBarrierStarted { id: u64 },
    /// The read with this `id` is about to be served.
    ReadBarrierPassed { id: u64 },

    /// The server started or stopped considering its disk stalled.
    DiskStall { stalled: bool },
    /// A scrub pass finished.
    ScrubFinished { bytes: u64 },
    /// A running server found damaged data.
    DamageFound { reason: String },
    /// The server's effect hash differs from that of another.
    StatesDiffer { reason: String },
    /// A server that kept running with damaged data decided that the cluster can spare it.
    QuarantineDecided,
    /// A server is quarantining its data and has no replica id until it rejoins.
    Quarantining { reason: String },

    /// A connection was accepted. `counted` is the server's connection count, including the new one.
    ConnectionAccepted { counted: usize },
    /// A connection closed. The counts are what the server still holds: all connections, the HTTP connections among
    /// them, the SSE and WebSocket connections among those, the AMQP connections, and the bytes of buffered HTTP bodies
    /// and of answers to `basic.get`.
    ConnectionClosed { connections: usize, http: usize, push: usize, amqp: usize, body_bytes: usize },
    /// The gate has made a `decision` about the client at `remote`. It is an encoded `restante_broker::Decision`.
    Gate { remote: String, decision: Vec<u8> },
    /// The connection from `remote` must give its place in a namespace's quota to the one from `by`.
    Evicted { remote: String, by: String },
    /// A server proposes a command with `request_id` for a request of the client at `remote`.
    Proposed { remote: String, request_id: u128 },
    /// The size of the commands that are not yet applied, and its limit. Reported periodically.
    PendingBytes { bytes: usize, limit: usize },
    /// The units of work that one step of a scan has spent, how many of them on its last item, and its budget.
    ScanStep { spent: u64, last_item: u64, budget: u64 },
    /// What the server holds on behalf of clients. Reported periodically.
    Resources(Resources),
    /// The ids of the producers in the pool for sessionless senders. Reported periodically.
    PooledProducers(Vec<u64>),

    /// A client connected to `server`, or lost its connection if it is `None`.
    ClientConnection { server: Option<String> },
    /// A client dropped its connection because the server sent something invalid.
    ClientProtocolViolation { reason: String },
    /// The application made a request in the current task. `request_id` is `None` if the client gave it none yet.
    ClientRequest { request_id: Option<u128> },
    /// A client queued a message of `bytes` payload bytes.
    ClientSend { client: String, sequence: u64, to: String, bytes: usize },
    /// A client got a send's outcome. `offset` is set if the message was stored in a single inbox.
    ClientPublishAck { sequence: u64, offset: Option<u64> },
    /// A consumer handed a message to the application.
    ClientDelivery { inbox: String, offset: u64, from: String, producer: u64, sequence: u64 },
    /// The application acked `offset`, and everything before it if `cumulative` is set.
    ClientAck { inbox: String, offset: u64, cumulative: bool },
    /// The cluster confirmed acks up to offset `up_to`. `consumer` is the consumer's index within its client.
    ClientAckConfirmed { consumer: usize, up_to: u64 },
}

/// A step of a membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipStep {
    /// Adds a new replica as a learner.
    AddLearner,
    /// Makes a learner a voter.
    Promote,
    /// Removes a voter.
    RemoveVoter,
    /// Gives the vote of a lost voter to a non-voter.
    ReplaceLost,
    /// Moves a vote to a zone that has fewer.
    Spread,
    /// Makes the voters beyond the configured number non-voters.
    Demote,
    /// Completes a joint membership left by an earlier leader.
    FinishJoint,
    /// Removes learners whose disks were replaced or whose servers were removed.
    RemoveLearners,
}

/// A Raft vote. All fields are zero if the replica has never voted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Vote {
    /// The term of the vote.
    pub term: u64,
    /// The replica id voted for.
    pub candidate: u64,
    /// Whether the candidate is known to have won.
    pub elected: bool,
}

/// A Raft log as found at startup. Indexes and terms are zero where there is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogState {
    /// Index of the last entry.
    pub last_index: u64,
    /// Term of the last entry.
    pub last_term: u64,
    /// Index of the last purged entry.
    pub purged: u64,
    /// The stored vote.
    pub vote: Vote,
}

/// Consecutive log entries of one term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryRun {
    /// Index of the first entry.
    pub first: u64,
    /// Index of the last entry.
    pub last: u64,
    /// Term of the entries.
    pub term: u64,
}

/// The servers of a cluster, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerSet {
    /// Voters in the Raft membership.
    pub voters: Vec<String>,
    /// Learners in the Raft membership.
    pub learners: Vec<String>,
    /// Servers listed in the replicated state, which the Raft membership converges to.
    pub listed: Vec<String>,
    /// Whether the membership is joint.
    pub joint: bool,
    /// How many servers should vote.
    pub max_voters: usize,
    /// The zone of each listed server that has declared one.
    pub zones: std::collections::BTreeMap<String, String>,
    /// The listed servers that are drained.
    pub drained: Vec<String>,
    /// The cluster's feature level.
    pub feature_level: u16,
    /// The highest feature level that all listed servers have declared.
    pub common_level: u16,
}

/// An applied entry and its results.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EntryEffects {
    /// The entry's index.
    pub index: u64,
    /// Elapsed time after the entry.
    pub time_ms: u64,
    /// The encoded entry.
    pub entry: Vec<u8>,
    /// The `Debug` form of each effect, in order. The effect type belongs to a crate that depends on this one.
    pub effects: Vec<String>,
    /// The state's counters after the entry.
    pub counters: StateCounters,
    /// Elapsed time at which the next timer fires, if there is one.
    pub next_timer_ms: Option<u64>,
}

/// Object counts of the replicated state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StateCounters {
    /// Registered clients.
    pub clients: u64,
    /// Open producers.
    pub producers: u64,
    /// Topics.
    pub topics: u64,
    /// Unacked messages, summed over all inboxes.
    pub backlog: u64,
    /// Size of the backlog.
    pub backlog_bytes: u64,
    /// Stored messages. A fan-out counts once.
    pub messages: u64,
    /// Messages with an outstanding delivery receipt.
    pub tracked: u64,
    /// Delayed messages that are not yet due.
    pub delayed: u64,
    /// TTL timers.
    pub ttl_timers: u64,
    /// Retention timers.
    pub retention_timers: u64,
}

/// What a server holds on behalf of clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources {
    /// Open sessions and sessionless requests in progress.
    pub clients: usize,
    /// Backups in progress.
    pub backups: usize,
    /// Servers that are not in the cluster but still have clients assigned.
    pub removed_servers_with_clients: usize,
    /// Whether the server rejects clients because it cannot reach the leader.
    pub lost_leader_contact: bool,
    /// Stored messages. A fan-out counts once.
    pub messages: u64,
    /// Size of their contents, in bytes.
    pub content_bytes: u64,
    /// Estimated size of the whole state on disk, in bytes.
    pub stored_bytes: u64,
    /// Other named counters. All must return to zero once `clients` is zero.
    pub others: Vec<(&'static str, u64)>,
}

impl Event {
    /// A short name for the variant, used in traces.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Probe(_) => "probe",
            Self::ReplicaStarted { .. } => "replica_started",
            Self::StateLoaded { .. } => "state_loaded",
            Self::MemberStatus { .. } => "member_status",
            Self::Role { .. } => "role",
            Self::MembershipChange(_) => "membership",
            Self::LogOpened(_) => "log.opened",
            Self::LogAppended(_) => "log.append",
            Self::MembershipAppended { .. } => "log.membership",
            Self::LogSynced { .. } => "log.synced",
            Self::LogTruncating { .. } => "log.truncating",
            Self::LogTruncated { .. } => "log.truncated",
            Self::LogPurged { .. } => "log.purged",
            Self::Voted(_) => "vote",
            Self::EntryStamped { .. } => "entry.stamped",
            Self::Applied { .. } => "apply",
            Self::EntryEffects(_) => "entry.effects",
            Self::ApplyFailed { .. } => "apply.failed",
            Self::MembershipApplying { .. } => "entry.membership",
            Self::Servers { .. } => "servers",
            Self::SnapshotReceiving { .. } => "snapshot.receiving",
            Self::SnapshotInstalled { .. } => "snapshot.installed",
            Self::ReadBarrierStarted { .. } => "barrier.started",
            Self::ReadBarrierPassed { .. } => "barrier.passed",
            Self::DiskStall { .. } => "disk_stall",
            Self::ScrubFinished { .. } => "scrub",
            Self::DamageFound { .. } => "damage",
            Self::StatesDiffer { .. } => "states_differ",
            Self::QuarantineDecided => "quarantine.decided",
            Self::Quarantining { .. } => "quarantine",
            Self::ConnectionAccepted { .. } => "connection.accepted",
            Self::ConnectionClosed { .. } => "connection.closed",
            Self::Gate { .. } => "gate",
            Self::Evicted { .. } => "connection.evicted",
            Self::Proposed { .. } => "proposed",
            Self::PendingBytes { .. } => "usage.pending",
            Self::ScanStep { .. } => "usage.scan",
            Self::Resources(_) => "usage.resources",
            Self::PooledProducers(_) => "usage.producers",
            Self::ClientConnection { .. } => "client_connection",
            Self::ClientProtocolViolation { .. } => "client_protocol_violation",
            Self::ClientRequest { .. } => "client_request",
            Self::ClientSend { .. } => "client_send",
            Self::ClientPublishAck { .. } => "client_publish_ack",
            Self::ClientDelivery { .. } => "client_delivery",
            Self::ClientAck { .. } => "client_ack",
            Self::ClientAckConfirmed { .. } => "client_ack_confirmed",
        }
    }
}

/// Formats the event's fields for a trace line, without its [`kind`](Event::kind).
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Probe(probe) => f.write_str(probe.name()),
            Self::ReplicaStarted { replica_id, boot, cluster } => {
                write!(f, "replica_id={replica_id} boot={boot} cluster={cluster:032x}")
            }
            Self::StateLoaded { index } | Self::ApplyFailed { index } => write!(f, "index={index}"),
            Self::MemberStatus { replica_id, is_voter } => write!(f, "replica_id={replica_id} voter={is_voter}"),
            Self::Role { term, is_leader } => {
                write!(f, "term={term} role={}", if *is_leader { "leader" } else { "follower" })
            }
            Self::MembershipChange(step) => write!(f, "{step:?}"),
            Self::LogOpened(LogState { last_index, last_term, purged, vote }) => {
                write!(f, "last={last_index} last_term={last_term} purged={purged} {vote}")
            }
            Self::LogAppended(runs) => runs.iter().enumerate().try_for_each(|(n, EntryRun { first, last, term })| {
                write!(f, "{}{first}..{last}@{term}", if n == 0 { "" } else { " " })
            }),
            Self::MembershipAppended { index, term, voters } => write!(f, "index={index} term={term} {voters:?}"),
            Self::LogSynced { last } => write!(f, "last={last}"),
            Self::LogTruncating { after } | Self::LogTruncated { after } => write!(f, "after={after}"),
            Self::LogPurged { up_to } => write!(f, "up_to={up_to}"),
            Self::Voted(vote) => write!(f, "{vote}"),
            Self::EntryStamped { elapsed_ms, utc_ms } => write!(f, "elapsed_ms={elapsed_ms} utc_ms={utc_ms}"),
            Self::Applied { index, term, digest } => {
                write!(f, "index={index} term={term}")?;
                digest.map_or(Ok(()), |digest| write!(f, " digest={digest:016x}"))
            }
            Self::EntryEffects(entry) => write!(f, "index={} effects={}", entry.index, entry.effects.len()),
            Self::MembershipApplying { applied, members, .. } => write!(f, "applied={applied} {members:?}"),
            Self::Servers { index, servers } => write!(f, "index={index} {servers}"),
            Self::SnapshotReceiving { index } => write!(f, "index={index}"),
            Self::SnapshotInstalled { index, term } => write!(f, "index={index} term={term}"),
            Self::ReadBarrierStarted { id } | Self::ReadBarrierPassed { id } => write!(f, "id={id}"),
            Self::DiskStall { stalled } => write!(f, "stalled={stalled}"),
            Self::ScrubFinished { bytes } => write!(f, "bytes={bytes}"),
            Self::DamageFound { reason } | Self::StatesDiffer { reason } | Self::Quarantining { reason } => {
                f.write_str(reason)
            }
            Self::QuarantineDecided => Ok(()),
            Self::ConnectionAccepted { counted } => write!(f, "counted={counted}"),
            Self::ConnectionClosed { connections, http, push, amqp, body_bytes } => {
                write!(f, "connections={connections} http={http} push={push} amqp={amqp} body_bytes={body_bytes}")
            }
            Self::Gate { remote, .. } => f.write_str(remote),
            Self::Evicted { remote, by } => write!(f, "{remote} by={by}"),
            Self::Proposed { remote, request_id } => write!(f, "{remote} request_id={request_id}"),
            Self::PendingBytes { bytes, limit } => write!(f, "bytes={bytes} limit={limit}"),
            Self::ScanStep { spent, last_item, budget } => {
                write!(f, "spent={spent} last_item={last_item} budget={budget}")
            }
            Self::Resources(resources) => write!(f, "{resources:?}"),
            Self::PooledProducers(ids) => write!(f, "{ids:?}"),
            Self::ClientConnection { server } => f.write_str(server.as_deref().unwrap_or("(none)")),
            Self::ClientProtocolViolation { reason } => f.write_str(reason),
            Self::ClientRequest { request_id } => write!(f, "request_id={request_id:?}"),
            Self::ClientSend { client, sequence, to, bytes } => {
                write!(f, "{client} sequence={sequence} to={to} bytes={bytes}")
            }
            Self::ClientPublishAck { sequence, offset } => write!(f, "sequence={sequence} offset={offset:?}"),
            Self::ClientDelivery { inbox, offset, from, producer, sequence } => {
                write!(f, "{inbox} offset={offset} from={from} producer={producer} sequence={sequence}")
            }
            Self::ClientAck { inbox, offset, cumulative } => {
                write!(f, "{inbox} offset={offset} cumulative={cumulative}")
            }
            Self::ClientAckConfirmed { consumer, up_to } => write!(f, "consumer={consumer} up_to={up_to}"),
        }
    }
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "term={} for={} elected={}", self.term, self.candidate, self.elected)
    }
}

impl fmt::Display for ServerSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [voters, learners, listed] = [&self.voters, &self.learners, &self.listed].map(|names| names.join(","));
        write!(f, "voters={voters} learners={learners} listed={listed} joint={}", self.joint)
    }
}
