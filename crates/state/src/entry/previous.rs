//! What `apply` still does at the feature levels of earlier releases.
//!
//! At a release's level, this build must reach the same state as that release and store nothing that it cannot read. Every rule
//! that differs has a method here, and no other module compares feature levels.
//!
//! No client is served below level 4. The rules of 0.2 and 0.3 stay because a WAL or a continuous backup may have entries of those
//! levels to replay, and only `tests/corpus` checks them.

use restante_proto::FeatureLevel;

/// The rules of one feature level, as far as they differ from the newest.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    is_0_2: bool,
    is_before_0_4: bool,
    is_before_0_5: bool,
}

impl Rules {
    pub fn at(level: FeatureLevel) -> Self {
        Self {
            is_0_2: level < FeatureLevel::V0_3,
            is_before_0_4: level < FeatureLevel::V0_4,
            is_before_0_5: level < FeatureLevel::V0_5,
        }
    }

    /// 0.2 cannot pause, so a state at `level` needs this one in order to be restored paused.
    pub fn level_for_pause(level: FeatureLevel) -> FeatureLevel {
        level.max(FeatureLevel::V0_3)
    }

    /// 0.2 has no effect hash, and no record for it.
    pub fn hashes_effects(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 has a limit for each kind of work, which namespaces do not share in turns. It continues the oldest work first,
    /// removes all subscriptions of a session at once, and does not say when a deletion of objects began.
    pub fn shares_work_budget(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 leases, moves and delivers messages that unfinished work is about to remove.
    pub fn withholds_removed_messages(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 makes a job a suspect at its first death, gives one suspect to every idle consumer, and can start the job of a queue
    /// with a single attempt twice.
    pub fn isolates_by_halving(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 records neither the senders, the tasks, the arguments nor the attempts of jobs, and its new queues show all jobs to everyone.
    pub fn describes_jobs(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 remembers that an operation was rejected as busy, so every retry gets that rejection too.
    pub fn remembers_busy(self) -> bool {
        self.is_0_2
    }

    /// 0.2 charges the last values that a subscription starts with, skips those that do not fit, and forgets an unfinished
    /// replay with its connection.
    pub fn replays_without_charge(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 publishes a will whatever its topic has received since its server failed.
    pub fn watches_wills(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 publishes a will under `$SYS` like any other.
    pub fn discards_reserved_wills(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 allows fewer roles per namespace.
    pub fn roles_max(self) -> u64 {
        if self.is_0_2 { 10_000 } else { restante_proto::limits::ROLES_MAX }
    }

    /// 0.2 refunds the rate of a queue's latest lease only.
    pub fn refunds_every_lease(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 does not record which queue a dead letter counts against, so those that it has stored never block one.
    pub fn limits_dead_letters(self) -> bool {
        !self.is_0_2
    }

    /// 0.2 ends the deletion of an account's delayed messages whenever it has none, even while its last one is being
    /// rescheduled, and at no other time.
    pub fn ends_cancellation_with_sweep(self) -> bool {
        !self.is_0_2
    }

    /// 0.3 keeps topics and `amq.topic` apart, so crossing is off in the namespaces that it creates.
    pub fn crosses_topics(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 stores the publishes of an MQTT connection that follow a rejected one.
    pub fn holds_rejected_sessions(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 lets every binding make publishers wait, and counts nothing that the target of a binding misses.
    pub fn isolates_targets(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 compares a message with every binding of a headers exchange. It does not charge the search by which it decides whether
    /// messages to an exchange can be stored together.
    pub fn indexes_header_bindings(self) -> bool {
        !self.is_before_0_4
    }

    /// In 0.3 a queue has at most 65,536 leases, and those of an AMQP consumer are in one record and return in one entry.
    pub fn allows_many_leases(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 treats a quorum queue like a classic one. A queue that it has declared stays so.
    pub fn gives_quorum_defaults(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 keeps all contents of a run until its last message is released.
    pub fn compacts_runs(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 routes a dead letter to all of its targets or to none, and polls while it waits.
    pub fn parks_dead_letters(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 does not check again that the owner of a dead-letter exchange may consume, lets an override act for the queue's creator,
    /// and follows `CC` and `BCC` to any queue that the owner of a route may send to.
    pub fn checks_route_authors(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 gives a subscription, a schedule and a dead-letter queue's route to the last user who has stated it.
    pub fn adds_owners(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 lets every caller without a connection change an exclusive queue.
    pub fn locks_exclusive_queues(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 releases the dependents of a job at its ack, even if it has continued, and counts the delay and the TTL of a waiting job
    /// from its send.
    pub fn follows_continuations(self) -> bool {
        !self.is_before_0_4
    }

    /// Whether unique keys are enforced through retries, redrives and continuations. Release 0.3 checks a key only when
    /// a job is sent. It also does not raise the priority of a job when a duplicate is merged into it, and requires the
    /// `manage` permission to replace a debounced job that a worker has sent.
    pub fn holds_unique_keys(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 counts neither merged jobs, nor unroutable messages outside their exchange, nor the dead letters that are discarded with
    /// their queue.
    pub fn counts_all_endings(self) -> bool {
        !self.is_before_0_4
    }

    /// In 0.3, a leased job loses its expiry timer if UTC passes the end of its TTL and is then stepped back.
    pub fn restores_expiry_timers(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.3 treats the [control headers](restante_proto::job::headers) like any others.
    pub fn reads_control_headers(self) -> bool {
        !self.is_before_0_4
    }

    /// Release 0.3 discards a cancelled job at once, so it cannot be retried.
    pub fn keeps_cancelled_jobs(self) -> bool {
        !self.is_before_0_4
    }

    /// Release 0.3 does not check who owns a job that is cancelled, because its servers accept a cancel only from a
    /// user with `manage`.
    pub fn checks_job_owners(self) -> bool {
        !self.is_before_0_4
    }

    /// Release 0.3 lets any client have the name of a bridge's end.
    pub fn has_bridges(self) -> bool {
        !self.is_before_0_4
    }

    /// 0.4 applies the TTL of a policy to the messages that a queue already holds.
    pub fn spares_backlog(self) -> bool {
        !self.is_before_0_5
    }

    /// In 0.4, the cluster's quotas remove the oldest messages of a retained topic, and shrink whatever drops its oldest messages.
    pub fn drops_for_quotas(self) -> bool {
        self.is_before_0_5
    }

    /// 0.4 cancels the delayed messages of a user that is deleted.
    pub fn keeps_messages_of_deleted_users(self) -> bool {
        !self.is_before_0_5
    }

    /// 0.4 deletes the last owner of subscriptions, bindings and schedules without being asked to end those.
    pub fn protects_last_owners(self) -> bool {
        !self.is_before_0_5
    }

    /// In 0.4, a full queue misses publishes unless it has asked to reject them. So does every target whose route has an owner who is
    /// disabled or expired, or that is too costly to match. A parked dead letter ends with its target.
    pub fn keeps_routed_copies(self) -> bool {
        !self.is_before_0_5
    }

    /// 0.4 only counts the publishes that an inbox or a queue has missed, and does not tell its reader.
    pub fn reports_gaps(self) -> bool {
        !self.is_before_0_5
    }

    /// 0.4 has a fixed limit for each offline session by default, and ends no session to make room.
    pub fn shares_offline_quota(self) -> bool {
        !self.is_before_0_5
    }
}
