//! The targets that routes have matched, and what happens at one that is full.

use std::sync::Arc;

use restante_proto::Name;
use restante_proto::limits::usage::{LimitScope, ShareExceeded};
use restante_proto::routing::Binding;
use restante_proto::routing::RouteKind;
use restante_proto::routing::dry_run::DryRunStatus;
use restante_proto::routing::headers;
use rustc_hash::FxHashSet;

use super::policy::{Handling, Policy};
use crate::catalog::accounting::shares::Budget;
use crate::catalog::amqp::lengths::Admission;
use crate::catalog::destination::counted_bytes;
use crate::catalog::objects::Catalog;
use crate::entry::actor::Principal;
use crate::index::log::LogId;

/// A route that has matched. It may be recorded several times, for example once for each owner, and the least status then applies.
pub(crate) enum Traced {
    Subscription { filter: Arc<str>, subscriber: LogId, status: DryRunStatus },
    Binding { binding: Arc<Binding>, status: DryRunStatus },
    Alternate { of: Name, to: Box<str>, status: DryRunStatus },
}

/// An inbox or a queue that a route leads to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    pub key: u32,
    /// The kind of the route whose policy applies.
    pub kind: RouteKind,
    /// `None` if no owner of a route to it has the permission.
    pub policy: Option<Policy>,
    /// Whether the length limit of a bound queue counts like its quota, because a topic's publisher cannot be sent a nack.
    pub waits_at_length: bool,
}

/// How much one message counts against the size limits of an inbox or a queue that it is routed to.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Load {
    /// What it counts against quotas without the fixed overhead, in bytes.
    pub bytes: u64,
    /// What it counts against the length limit of a declared queue, in bytes.
    pub payload_bytes: u64,
    /// The slots and bytes that its command takes in the target besides the message.
    pub extra: (u64, u64),
    /// Whether it takes the place of a message that its command acks.
    pub replaces: bool,
    /// Whether it is a dead letter that has been in the target before.
    pub returns: bool,
}

impl Load {
    /// The load of one message, whose topic counts `topic_bytes` bytes.
    pub fn of(content: &[u8], topic_bytes: u64) -> Self {
        let payload_bytes = content.len().saturating_sub(headers::head(content).len()) as u64;
        Self { bytes: content.len() as u64 + topic_bytes, payload_bytes, ..Self::default() }
    }

    /// Whether the destination at `key` cannot take it, even by dropping older messages.
    #[inline]
    pub fn overfills(self, catalog: &Catalog, key: u32) -> bool {
        !self.replaces && catalog.is_full(key, self.bytes + self.extra.1, self.extra.0)
    }
}

/// What happens to the copy for one target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Deliver,
    /// The target is at its length limit, and passes the copy on to its dead-letter exchange.
    DeadLetter,
    /// The target is full, and misses the copy.
    Skip,
    /// The target misses the copy, because no owner of a route to it has the permission.
    Suspended,
    /// The target is full, and the message must wait for it.
    Wait,
    /// The copy is stored, but enters the target only when an owner of its route returns.
    Hold,
}

impl Target {
    /// The target of a binding or of a dead-letter route.
    pub fn queue(key: u32, kind: RouteKind, handling: Option<Handling>) -> Self {
        Self { key, kind, policy: handling.map(Policy::from), waits_at_length: false }
    }

    /// Whether publishers wait while it is full.
    pub fn holds_up_publishers(self) -> bool {
        self.handling() == Some(Handling::Wait)
    }

    pub fn handling(self) -> Option<Handling> {
        self.policy.map(|policy| policy.handling)
    }

    /// Decides on its copy. If the quotas of offline sessions apply, the accounts must be measured.
    #[inline]
    pub fn verdict(self, catalog: &Catalog, load: Load) -> Verdict {
        let Self { key, kind, policy, waits_at_length } = self;
        let Some(Policy { is_offline, handling }) = policy else { return Verdict::Suspended };
        let exceeds_quota = is_offline && !catalog.fits_offline(key, counted_bytes(1, load.bytes), 0);
        let slots = load.extra.0;
        let bytes = load.bytes + load.extra.1;
        let is_at_quota = || {
            !load.replaces
                && catalog.is_at_quota(key, bytes, slots)
                && !(handling == Handling::Keep && catalog.keeps_beyond_limits(key, bytes, slots))
        };
        let admission = match kind {
            _ if handling == Handling::Hold => return if exceeds_quota { Verdict::Skip } else { Verdict::Hold },
            RouteKind::Subscription => {
                let is_too_long = || !load.replaces && catalog.refuses_by_length(key, (1 + slots, bytes));
                if exceeds_quota || is_at_quota() || is_too_long() { Admission::Full } else { Admission::Accept }
            }
            RouteKind::Binding => catalog.admission_by_length(key, load.payload_bytes, is_at_quota()),
            RouteKind::DeadLetter => {
                let is_full = catalog.is_full_for_letter(key, load.bytes, load.returns);
                catalog.admission_by_length(key, load.payload_bytes, is_full)
            }
        };
        match (admission, handling) {
            (Admission::Accept, _) => Verdict::Deliver,
            (Admission::DeadLetter, _) => Verdict::DeadLetter,
            // A length limit asks for a nack, as in RabbitMQ. A dead letter has no publisher who could get one.
            (Admission::Refuse, _) if kind != RouteKind::DeadLetter && !waits_at_length => Verdict::Skip,
            (Admission::Refuse | Admission::Full, Handling::Wait) => Verdict::Wait,
            (Admission::Refuse | Admission::Full, _) => Verdict::Skip,
        }
    }
}

/// The targets of one message.
#[derive(Default)]
pub(crate) struct Found {
    /// Each once, in the order of their ids.
    pub targets: Vec<Target>,
    /// The logs that retain the topic.
    pub logs: Vec<u32>,
    /// Whether a message from an exchange is also published to the topic that its routing key names.
    pub has_crossed: bool,
    /// Number of targets that are left out because of the limits on fan-out. A search that was cut short counts as one.
    pub omitted: usize,
    /// Whether the search of an exchange was cut short.
    pub is_incomplete: bool,
    /// Whether the result depends on other headers than the routing keys.
    pub reads_headers: bool,
    /// The work that it took to find them, which the caller must charge to its budget.
    pub units: u64,
    /// The same work as 0.2 counts it.
    pub lookups: usize,
    /// The routes that have matched. Only a dry run records them.
    pub trace: Vec<Traced>,
}

impl Found {
    /// Whether no log and no route that is in effect has matched.
    pub fn is_unroutable(&self) -> bool {
        self.logs.is_empty() && self.targets.iter().all(|target| target.policy.is_none())
    }

    /// Whether a route holds its copy, so that the accounts must be measured before the targets are judged.
    pub fn has_held(&self) -> bool {
        self.targets.iter().any(|target| target.handling() == Some(Handling::Hold))
    }

    /// Decides on all copies. `load` is given the key of each target. Returns `None` if the message must wait.
    pub fn plan(&self, catalog: &Catalog, load: impl Fn(u32) -> Load) -> Option<Route> {
        if self.full_logs(catalog, &load).next().is_some() {
            return None;
        }
        let mut route = Route::to_logs_of(self);
        for target in &self.targets {
            match target.verdict(catalog, load(target.key)) {
                Verdict::Wait => return None,
                verdict => route.add(*target, verdict),
            }
        }
        Some(route)
    }

    /// The keys of the targets and logs because of which there is no [plan](Self::plan).
    pub fn waits_for(&self, catalog: &Catalog, load: impl Fn(u32) -> Load + Copy) -> impl Iterator<Item = u32> {
        let waits = move |target: &&Target| matches!(target.verdict(catalog, load(target.key)), Verdict::Wait);
        self.targets.iter().filter(waits).map(|target| target.key).chain(self.full_logs(catalog, load))
    }

    /// The keys of the logs that are at a quota. They neither miss a message nor drop an older one, so the message must wait.
    pub fn full_logs(&self, catalog: &Catalog, load: impl Fn(u32) -> Load) -> impl Iterator<Item = u32> {
        self.logs.iter().copied().filter(move |key| {
            let Load { bytes, extra, .. } = load(*key);
            catalog.is_topic_full(*key, bytes + extra.1, extra.0)
        })
    }

    /// Whether a message with this `load` would have to wait however much were removed, because it alone exceeds a limit.
    pub fn never_fits(&self, catalog: &Catalog, load: Load) -> bool {
        let rejecting = self.targets.iter().filter(|it| it.holds_up_publishers()).map(|it| it.key);
        rejecting.chain(self.full_logs(catalog, |_| load)).any(|key| catalog.is_too_small(key, load.bytes))
    }
}

/// The keys of the destinations that a send affects.
#[derive(Default)]
pub(crate) struct Route {
    /// The inboxes and queues that get a copy, in the order of their ids.
    pub recipients: Vec<u32>,
    /// The subscribers among them that would reject a publish instead of skipping it.
    pub rejecting: FxHashSet<u32>,
    /// The recipients to which the quotas of offline sessions apply.
    pub offline: Vec<u32>,
    /// The recipients whose copies are held.
    pub held: FxHashSet<u32>,
    /// The recipients that pass their copy on to their dead-letter exchange at once.
    pub dead_lettering: Vec<u32>,
    /// Those that get none because they are full, or their routes are suspended.
    pub skipped: Vec<u32>,
    /// Those among them whose routes are suspended.
    pub suspended: FxHashSet<u32>,
    /// Number of those that are suspended or offline. A publisher gets no nack for them, because sending again would not help.
    pub excused: usize,
    /// Number of further subscribers that get none because of the fan-out limit.
    pub omitted: usize,
    /// The logs that retain the topic. A publish ack has the offset in the last one.
    pub logs: Vec<u32>,
    /// See [`Found::reads_headers`].
    pub reads_headers: bool,
    /// Whether the router has found the recipients. The copies then follow those that are being released, and report gaps.
    pub is_routed: bool,
}

impl Route {
    /// A route without recipients so far.
    pub fn to_logs_of(found: &Found) -> Self {
        Self {
            logs: found.logs.clone(),
            omitted: found.omitted,
            reads_headers: found.reads_headers,
            is_routed: true,
            ..Self::default()
        }
    }

    /// Adds a target. [`Verdict::Wait`] makes it exceed its limits, for a message that can no longer be rejected.
    #[inline]
    pub fn add(&mut self, target: Target, verdict: Verdict) {
        let key = target.key;
        let is_offline = target.policy.is_some_and(|policy| policy.is_offline);
        if let Verdict::Skip | Verdict::Suspended = verdict {
            self.excused += usize::from(is_offline || verdict == Verdict::Suspended);
            self.suspended.extend((verdict == Verdict::Suspended).then_some(key));
            return self.skipped.push(key);
        }
        self.recipients.push(key);
        self.offline.extend(is_offline.then_some(key));
        self.held.extend((verdict == Verdict::Hold).then_some(key));
        self.rejecting.extend(target.holds_up_publishers().then_some(key));
        self.dead_lettering.extend((verdict == Verdict::DeadLetter).then_some(key));
    }

    /// Skips a destination that has been taken out of the recipients.
    pub fn skip(&mut self, key: u32) {
        self.dead_lettering.retain(|other| *other != key);
        self.excused += usize::from(self.held.remove(&key));
        self.skipped.push(key);
    }

    /// The recipients whose copies are not held, and so count against their limits.
    #[inline]
    pub fn entered(&self) -> impl Iterator<Item = &u32> + Clone {
        self.recipients.iter().filter(|key| self.held.is_empty() || !self.held.contains(key))
    }

    /// Claims `cost` bytes of storage for each copy, in a command of `caller`. With `may_skip`, a recipient that has used its
    /// share, or whose owner has, is skipped, unless it rejects publishes.
    pub fn claim(
        &mut self,
        catalog: &Catalog,
        budget: &mut Budget,
        caller: Principal,
        cost: u64,
        may_skip: bool,
    ) -> Result<(), ShareExceeded> {
        self.logs.iter().try_for_each(|key| budget.claim_in(catalog, caller, *key, cost))?;
        for key in std::mem::take(&mut self.recipients) {
            let may_skip = may_skip && !self.rejecting.contains(&key);
            if may_skip && budget.is_hoarding(catalog, key, cost) {
                self.skip(key);
                continue;
            }
            match budget.claim_in(catalog, caller, key, cost) {
                Ok(()) => self.recipients.push(key),
                Err(ShareExceeded { scope: LimitScope::User | LimitScope::Owner, .. }) if may_skip => self.skip(key),
                Err(exceeded) => return Err(exceeded),
            }
        }
        Ok(())
    }

    /// Whether no destination stores the message, or counts it as skipped.
    #[inline]
    pub fn is_unroutable(&self) -> bool {
        self.recipients.is_empty() && self.logs.is_empty() && self.missed() == 0
    }

    /// Number of subscribers that get no copy.
    pub fn missed(&self) -> u32 {
        u32::try_from(self.skipped.len() + self.omitted).unwrap_or(u32::MAX)
    }

    /// Number of full targets for which an AMQP publisher gets a nack.
    pub fn refused(&self) -> u32 {
        (self.skipped.len() - self.excused + self.dead_lettering.len()) as u32
    }
}
