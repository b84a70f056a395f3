//! Coverage probes.

/// Defines [`Probe`] together with the list of its variants, so that the two cannot diverge.
macro_rules! probes {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A code path that simulations should exercise.
        ///
        /// Production code marks the path with [`probe`](crate::probe()). The simulator counts the hits, and its test
        /// suite fails if a probe is never hit.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Probe {
            $($(#[$doc])* $name,)*
        }

        impl Probe {
            /// All probes, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The variant's name, as used in traces and plan files.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }
        }
    };
}

probes! {
    /// A new cluster was bootstrapped.
    ClusterBootstrapped,
    /// A new cluster was bootstrapped from a restored backup.
    ClusterRestored,
    /// A backup was taken.
    BackupCompleted,
    /// A backup was aborted because its client read too slowly.
    BackupTooSlow,
    /// A server with an empty disk joined an existing cluster.
    ReplicaJoined,
    /// The state machine assigned a replica id.
    ReplicaIdAssigned,
    /// This server became leader.
    LeaderElected,
    /// A restarted leader started an election without waiting for the timeout.
    FormerLeaderCampaigned,
    /// A follower suspected the leader because its port refused a connection.
    LeaderRefusedConnection,
    /// A follower suspected the leader because it sends heartbeats but does not answer.
    LeaderUnreachable,
    /// A server found that the leader cannot commit or replicate.
    LeaderStalled,
    /// This server stopped being leader.
    LeaderSteppedDown,
    /// A joint membership was applied.
    JointMembership,
    /// A server without a vote learned that it was removed.
    NonVoterLearnedOfRemoval,
    /// Uncommitted entries were truncated.
    LogTruncated,
    /// Recovery read a further piece of the tail of a WAL segment.
    WalScanContinued,
    /// The entries to apply were read in several pieces.
    LogReadContinued,
    /// Effects of an entry were routed before it had been applied in full.
    EffectsRoutedInParts,
    /// Records were written to a file before its last one was appended.
    RecordsWrittenInParts,
    /// A sorted file was written with several index blocks.
    SortedIndexHasSeveralBlocks,
    /// A sorted file was written with several filter pages.
    SortedFilterHasSeveralPages,
    /// A merge of sorted files needs a further step.
    MergeContinued,
    /// A merge kept a tombstone because of a level below its inputs.
    TombstoneKeptForOlderLevel,
    /// A rewrite of the catalog filled a transaction.
    CatalogRewriteContinued,
    /// A snapshot for a peer had a further chunk.
    SnapshotContinued,
    /// A backup had a further block of records.
    BackupContinued,
    /// The records of a snapshot were uploaded in several parts.
    BackupSnapshotContinued,
    /// The runs of one object were read under several holds of the state's lock.
    TieredReadContinued,
    /// A scan for an overview or for metrics needed a further step.
    ScanContinued,
    /// A scan read a large payload between two steps, while the state was not locked.
    ScanReadUnlocked,
    /// A response had only the first of the presence events after its cursor.
    PresenceEventsPaged,
    /// The journal of presence events was full, and dropped its oldest.
    PresenceEventEvicted,
    /// Recovery removed a partially written WAL tail.
    TornTailTruncated,
    /// A WAL segment was created in the file of an obsolete one.
    WalSegmentReused,
    /// On a full disk, a WAL segment was created by zeroing the file of an obsolete one.
    WalSegmentRecycled,
    /// A WAL segment was made large enough for several writes that outgrow the configured size.
    WalSegmentEnlarged,
    /// A checkpoint was written.
    CheckpointWritten,
    /// A checkpoint was triggered to shorten the next restart.
    CheckpointForFastRestart,
    /// The checkpoint file was compacted.
    CheckpointCompacted,
    /// Compaction moved live contents out of a message segment.
    MessageSegmentCompacted,
    /// A message segment was removed because nothing refers to it.
    MessageSegmentRemoved,
    /// Contents were read from a message segment.
    MessageSegmentRead,
    /// A block or a filter page was read from a sorted file.
    SortedBlockRead,
    /// A step of a merge of sorted files was committed.
    SortedFilesMerged,
    /// A sorted file was replaced with a copy of its live entries, because the disk was nearly full.
    SortedFilePruned,
    /// A sorted file was dropped because all of its values have expired.
    ExpiredFileDropped,
    /// A checkpoint was postponed.
    CheckpointDeferred,
    /// The ballast gave up space for a write.
    BallastUsed,
    /// Entries covered by a checkpoint were purged from the log.
    LogPurged,
    /// A purge was delayed for a replica that is catching up.
    LogRetainedForLaggingReplica,
    /// A snapshot was sent to a peer.
    SnapshotSent,
    /// A snapshot transfer was abandoned because of a later term or transfer.
    SnapshotSuperseded,
    /// A received snapshot was installed.
    SnapshotInstalled,
    /// A snapshot did not fit on the disk.
    SnapshotOutOfSpace,
    /// Payloads were read from the checkpoint for delivery.
    PayloadsLoaded,
    /// A message left its inbox while its payload was being read.
    LoadedPayloadObsolete,
    /// Payloads could not be read from the checkpoint.
    PayloadReadFailed,
    /// A WAL write failed.
    WalWriteFailed,
    /// The WAL ran out of disk space.
    DiskFull,
    /// A native send was rejected because the disk is full.
    DiskFullRejectedSend,
    /// An HTTP send was rejected because the disk is full.
    DiskFullRejectedHttpSend,
    /// The leader delayed an entry because its disk is full.
    DiskFullDelayedEntry,
    /// A leader with a full disk transferred leadership.
    DiskFullLeadershipTransfer,
    /// A server with a full disk redirected its clients to servers with space.
    DiskFullRedirectedClients,
    /// A leader that was removed from the cluster transferred leadership.
    RemovedLeaderTransferred,
    /// Damaged data was quarantined.
    DataQuarantined,
    /// A data directory was found damaged at startup and quarantined.
    DirectoryQuarantined,
    /// A running server read a damaged checkpoint.
    CheckpointDamageFoundOnRead,
    /// Raft requested a snapshot of an unreadable checkpoint.
    SnapshotOfUnreadableCheckpoint,
    /// The leader dropped a duplicate batch before proposing it.
    DuplicateBatchNotProposed,
    /// The state machine skipped a duplicate batch.
    DuplicateBatchApplied,
    /// The state machine skipped a batch whose predecessor is missing.
    BatchGap,
    /// Pending batches were forwarded to a new leader.
    BatchesResentToNewLeader,
    /// Pending batches were forwarded again after a timeout.
    BatchesResentAfterTimeout,
    /// A resent message got its original outcome.
    SendDeduplicated,
    /// An entry reached a limit on its work, and left the rest to later entries or commands.
    WorkSpansEntries,
    /// A send was rejected because its recipient is not registered.
    SendToUnknownClient,
    /// A send skipped a sequence.
    SendSequenceGap,
    /// A send used a closed producer.
    SendOnClosedProducer,
    /// A send was repeated after its publish ack was confirmed.
    SendAlreadyConfirmed,
    /// A send exceeded its producer's in-flight limit.
    SendOverInFlightLimit,
    /// A send was rejected because the inbox is full.
    SendToFullInbox,
    /// A registration was rejected by the quota of clients.
    ClientQuotaReached,
    /// Opening a producer was rejected by the quota of producers per client.
    ProducerQuotaReached,
    /// The state machine rejected a request for another reason.
    RequestRejected,
    /// A fan-out reached all of its recipients.
    FanoutAccepted,
    /// A fan-out skipped a full inbox.
    FanoutSkippedFullInbox,
    /// A send to several clients was rejected because of some of them.
    FanoutRecipientsRejected,
    /// A delivery receipt was issued.
    DeliveryReceiptIssued,
    /// A message's TTL ran out.
    MessageExpired,
    /// A delayed message was accepted.
    MessageDelayed,
    /// A full inbox dropped its oldest message.
    OldestMessageDropped,
    /// A requester discarded a reply to an earlier request.
    StaleReplySkipped,
    /// An abandoned reply inbox was deregistered.
    AbandonedReplyInboxRemoved,
    /// A producer was closed.
    ProducerClosed,
    /// A consumer was fenced by a newer one.
    ConsumerFenced,
    /// A consumer detached.
    ConsumerDetached,
    /// A consumer's registration ended.
    ConsumerDeregistered,
    /// A server detached a consumer that has no connection to it.
    StaleConsumerDetached,
    /// A server stopped serving clients because its state may be stale or damaged.
    LeaderContactLost,
    /// A server resumed serving clients.
    ServiceResumed,
    /// A server stopped serving clients because it is drained.
    ServerDrained,
    /// A drained server serves clients because no other server can.
    DrainedLeaderServes,
    /// The clients of an unreachable server were reassigned.
    ClientsReassignedFromDownServer,
    /// The clients of a drained server were reassigned.
    ClientsReassignedFromDrainedServer,
    /// A server replaced a pooled producer that had been closed.
    PooledProducerReopened,
    /// A client was sent a keepalive while its reads were paused.
    ClientBackpressured,
    /// Apply paused, and so slowed down sends, because checkpoints could not keep up.
    SendsThrottled,
    /// A large send that had been applied before was proposed without its contents.
    ResendShortened,
    /// A slow client was evicted because others waited for its memory.
    SlowTransferEvicted,
    /// An inbox was opened over a WebSocket.
    InboxWebSocketOpened,
    /// An inbox was opened as server-sent events.
    InboxEventStreamOpened,
    /// Capacity ran out in the middle of an HTTP batch.
    HttpBatchOutOfCapacity,
    /// The remainder of an HTTP batch was submitted again.
    HttpBatchRemainderResent,
    /// A server without a cluster reached a peer at the address that the peer had announced.
    AnnouncedAddressAnswered,
    /// A server did not adopt a bootstrap record, because its sender had lost its disk since.
    OutdatedBootstrapRecordIgnored,
    /// A peer's status had an address that the replicated state does not list.
    MovedPeerReportedItself,
    /// A referral had an address that the replicated state does not list.
    MovedPeerReferred,
    /// The stream on a connection to a peer ended, and the connection was kept for the next one.
    PeerLinkKept,
    /// A connection to a peer was dropped because an append got no reply.
    AppendTimedOut,
    /// Entries or a commit index were sent to a follower after a delay, because nothing waited for them.
    AppendDeferred,
    /// A server could not confirm a read, because no quorum accepted it as the leader.
    ReadNotConfirmed,
    /// A follower could not open its connection for ReadIndex.
    ReadIndexDialFailed,
    /// A follower could not open the connection for a request to the leader.
    LeaderRequestDialFailed,
    /// Raft did not answer the controller in time, because it waits for the disk.
    RaftBlocked,
    /// A server wrote to its idle WAL to learn whether the disk is still slow.
    SlowDiskProbed,
    /// A timeout was extended, because disks or links are slow.
    TimeoutExtended,
    /// A stopping server gave up waiting for Raft.
    RaftShutdownTimedOut,
    /// A voter that seemed caught up did not count for a quarantine, because it lacks entries.
    QuarantineAwaitedCatchUp,
    /// openraft cancelled a snapshot transfer, for example because its leader was deposed.
    SnapshotCancelled,
    /// The stream of a snapshot ended before its last frame.
    SnapshotCutShort,
    /// Neither a reply nor a keepalive followed a snapshot that was sent in full.
    SnapshotReplyTimedOut,
    /// A received snapshot ended before this server's log does.
    SnapshotEndedBeforeLog,
    /// A log that ended before a received snapshot, but in a later term, was truncated.
    LaterTailTruncated,
    /// A starting server purged a log that ended before its checkpoint.
    LogEndedBeforeCheckpoint,
    /// The clients of a server that is up, but does not serve, were reassigned.
    ClientsReassignedFromUnservingServer,
    /// A server that has not been added to the cluster sent a client elsewhere.
    OutrankedOutsideCluster,
    /// A CONNECT was not held, because its client is better off at another server.
    MqttConnectTurnedAway,
    /// A client that was waiting for its CONNACK sent a ping, and found its socket closed.
    MqttPingFoundConnectLost,
    /// A takeover stopped waiting for publishes of the old connection that a quota or a work budget holds back.
    TakeoverSkippedDeferredPublishes,
    /// A takeover lost to a concurrent one, and tried again without waiting for that connection.
    TakeoverRetriedAtOnce,
    /// A server received publishes that another had relayed outside the log.
    RelayReceived,
    /// Deliveries waited until a session's link had taken the earlier ones.
    DeliveriesPaced,
    /// A worker was sent the cancellation of a job that it had not received on this connection.
    CancellationReplacedDelivery,
    /// A starting server applied the entry that should tell it the time too late, and proposed another.
    ClockSynchronizationRepeated,
    /// A server renewed leases, because a large message or result was on its way.
    LeasesRenewedInTransit,
    /// A registration found its client, which was then deregistered before the lookup.
    RegistrationRaced,
    /// A server ended a queue's WebSocket whose attach had no answer yet.
    QueueSocketAttachInterrupted,
    /// A revocation interrupted the handshake of a stream that attaches a consumer.
    AttachingHandshakeRevoked,
    /// The consumer of a reply inbox failed after its request was stored.
    ReplyWaitFailed,
    /// A server that cannot serve had no cursor for a new watcher of presence.
    PresenceCursorUnavailable,
    /// A command overtook the sends of its connection that wait under backpressure.
    CommandOvertookSends,
    /// Messages were read from disk without the rest of the run (the stored batch) that contains them.
    RunReadInPart,
    /// The ack of a job stayed in the open batch, because nothing waits for it.
    QueueAckLingered,
    /// A receive that waits for a job was woken, or has reached its deadline.
    ReceiveWoken,
    /// The local state had no room for the message of a blocked publisher, so it was not logged again.
    BlockedPublisherKeptWaiting,
    /// The local state had room for the message of a blocked publisher.
    BlockedPublisherResumed,
    /// An AMQP connection announced that acks wait behind its blocked publishes.
    AcksAnnounced,
    /// A password was verified again, because it had been set while it was being hashed.
    PasswordSetDuringLogin,
    /// A request timed out before its publish ack.
    RequestTimedOutWithoutAck,
    /// A watcher's listing of all clients was continued after a cancellation.
    PresenceListingResumed,
    /// The leader uploaded messages of a retained topic.
    MessagesUploaded,
    /// A read was answered from the object store.
    TieredMessagesRead,
    /// The leader deleted an object of a topic that retention has removed.
    ExpiredObjectDeleted,
    /// The leader deleted an object of a topic that was uploaded but never recorded.
    OrphanObjectDeleted,
    /// The continuous backup skipped entries that the WAL no longer had.
    BackupGap,
    /// The leader deleted a snapshot that was beyond the retention of the continuous backup.
    BackupSnapshotExpired,
    /// The leader deleted a snapshot that an earlier leader had not finished.
    BackupSnapshotAbandoned,
    /// The cluster's feature level rose.
    FeatureLevelRaised,
    /// A command was rejected because the cluster's feature level is too low for it.
    CommandAboveFeatureLevel,
    /// A majority of the voters had the same effect hash as a server.
    EffectHashVerified,
}
