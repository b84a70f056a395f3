//! A member of a cluster: what runs once there is an incarnation.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::errors::Fatal;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::sync::oneshot::error::RecvError;

use super::backup_export::Backups;
use super::clock::Clock;
use super::disk_watch::DiskHealth;
use super::ear::Ear;
use super::ending::{self, Ended, StartError};
use super::hub::Hub;
use super::proposer::Proposer;
use super::status::DiskLook;
use super::stored::{self, Stored};
use super::{
    Server, ServerError, Settings, asking, delivery, forward, membership, moving, proposer, scrub, status, upkeep,
};
use crate::metrics::Metrics;
use crate::raft::{
    self, Heard, LogStore, Me, Member, NetworkFactory, Office, Raft, Reachability, StateMachine, TypeConfig,
};
use restante_proto::command::Command;
use restante_proto::limits;
use restante_proto::peer::{BootstrapReply, Founding, FoundingMember, Hello, PeerRefusal};
use restante_proto::{Incarnation, Name, Nonce, Origin, Refusal};
use restante_runtime as runtime;
use restante_runtime::{Disk, Event, Host, Instant, WatchReceiver};
use restante_state::Answer;
use restante_storage::{DataDirectory, Identity, Log};

/// How long whoever waits for [`Node::catch_up`] does so.
pub(super) const BARRIER: Duration = Duration::from_secs(4);

/// How long handing leadership over may take.
const HAND_OVER: Duration = Duration::from_secs(1);
/// How long clients have to take their last frames when a server stops.
const FAREWELL: Duration = Duration::from_millis(500);
/// How long allocating an incarnation may take.
const ENROLL: Duration = Duration::from_secs(4);

/// See the module.
pub(super) struct Node {
    pub settings: Settings,
    pub host: Host,
    pub me: Me,
    /// The founding record, where this disk was told of it.
    pub founding: Option<Founding>,
    pub raft: Raft,
    pub office: Arc<Office>,
    pub log: Log,
    pub hub: Arc<Hub>,
    /// A permit for each byte of large frames that sessions may still have in hand.
    pub frames: Semaphore,
    pub clock: Arc<Clock>,
    pub heard: Arc<Heard>,
    pub reachability: Arc<Reachability>,
    pub proposer: Proposer,
    pub disk: Arc<dyn Disk>,
    /// What the data directory was made with.
    pub disk_id: Nonce,
    /// What its server counts.
    pub metrics: Arc<Metrics>,
    /// Damaged data was set aside on this disk once.
    pub set_aside: bool,
    /// What is known of the disk.
    pub health: DiskHealth,
    /// Backups that are made here.
    pub backups: Backups,
    /// Since when it leads, if it does.
    pub led_since: Mutex<Option<Instant>>,
    /// What a status says of it.
    pub look: DiskLook,
    /// How often something was to be read as of now.
    looks: AtomicU64,
    failure: Mutex<Option<Ended>>,
    /// It is about to have one: nobody is to count on this server.
    leaves: AtomicBool,
    failed: tokio::sync::Notify,
    fetches: tokio::sync::mpsc::UnboundedSender<delivery::Fetch>,
    fetching: Mutex<Option<tokio::sync::mpsc::UnboundedReceiver<delivery::Fetch>>>,
}

/// Makes an empty log, before the identity that promises one.
///
/// # Errors
/// What is there already is damaged; the disk's.
pub(super) async fn create_log(server: &Server) -> Result<(), StartError> {
    Log::open(server.disk.clone(), stored::log_settings(&server.settings)).await?;
    Ok(())
}

/// The least time between two looks at whether Raft is well.
const REST: Duration = Duration::from_millis(10);

impl Node {
    /// Opens the data and starts Raft.
    pub async fn start(
        server: &Arc<Server>,
        directory: &DataDirectory,
        identity: &Identity,
    ) -> Result<Arc<Self>, StartError> {
        let settings = server.settings.clone();
        let stored = Stored::open(server.disk.clone(), &settings, directory.seed(), identity.founding.clone()).await?;
        let Stored { log, boot, checkpoint, post_office } = stored;
        let origin = Origin { incarnation: identity.incarnation, boot };
        let detail = format!("incarnation={} boot={boot} cluster={}", identity.incarnation, identity.cluster);
        runtime::observe(|| Event { kind: "node", who: None, detail });
        let hub = Arc::new(Hub::new(
            origin,
            identity.name.clone(),
            settings.pending_bytes,
            settings.batch_commands,
            settings.portions,
        ));
        let clock = Arc::new(Clock::new(post_office.time()));
        let (fetches, fetching) = tokio::sync::mpsc::unbounded_channel();
        let metrics = server.metrics.clone();
        metrics.forget_batches();
        let ear = Ear::new(origin, hub.clone(), clock.clone(), fetches.clone(), metrics.clone());
        let body_memory = settings.body_memory_bytes;
        let office = Office::open(checkpoint, post_office, server.disk.clone(), Arc::new(ear), body_memory)?;
        let office = Arc::new(office);
        let me = Me { cluster: identity.cluster, name: identity.name.clone(), incarnation: identity.incarnation };
        let reachability = Arc::new(Reachability::new(settings.servers(), settings.connect()));
        let trouble = office.trouble.clone();
        let network = NetworkFactory::new(
            me.clone(),
            server.host.clone(),
            reachability.clone(),
            trouble.clone(),
            server.settings.snapshot_chunk_bytes,
        );
        let config = raft::config(settings.heartbeat, settings.election_timeout, settings.log_entries_kept)
            .map_err(|e| StartError::Other(io::Error::new(io::ErrorKind::InvalidInput, e).into()))?;
        let store = LogStore::new(log.clone(), trouble.clone())?;
        let state_machine = StateMachine(office.clone());
        let raft = Raft::new(identity.incarnation, config, network, store, state_machine).await;
        if raft.is_err() {
            // The directory may be about to belong to another log, as in [`Stored::open`].
            log.end().await;
        }
        let raft = raft.map_err(|fatal| StartError::from(Ended::by(&trouble, &fatal)))?;
        let node = Arc::new(Self {
            settings,
            host: server.host.clone(),
            me,
            founding: identity.founding.clone(),
            raft,
            office,
            log,
            hub,
            frames: Semaphore::new(limits::FRAMES_BYTES_MAX),
            clock,
            heard: Arc::new(Heard::default()),
            reachability,
            proposer: Proposer::new(),
            disk: server.disk.clone(),
            disk_id: directory.disk_id(),
            metrics,
            set_aside: directory.has_set_aside(),
            health: DiskHealth::default(),
            backups: Backups::default(),
            led_since: Mutex::new(None),
            look: DiskLook::default(),
            looks: AtomicU64::new(0),
            failure: Mutex::new(None),
            leaves: AtomicBool::new(false),
            failed: tokio::sync::Notify::new(),
            fetches,
            fetching: Mutex::new(Some(fetching)),
        });
        node.tell_servers();
        // Until it has heard of a leader, it does not know how far behind it is.
        node.hub.close_for(Some(Refusal::NoLeader));
        if let Err(error) = node.found().await {
            let failed = match node.office.trouble.met() {
                Some(_) => StartError::from(Ended::by(&node.office.trouble, &error)),
                None => StartError::Other(error),
            };
            // As above.
            node.office.checkpoint.end();
            node.log.end().await;
            return Err(failed);
        }
        Ok(node)
    }

    /// The founders give Raft its first membership, each the same one, which openraft allows: if only one did, its disk
    /// could be lost before the others have heard of it. Repeated after a crash in between; void once Raft has any state.
    async fn found(&self) -> Result<(), ServerError> {
        let stopped = |e: &dyn std::fmt::Display| ServerError::Stopped(e.to_string());
        let Some(founding) = &self.founding else { return Ok(()) };
        if self.raft.is_initialized().await.map_err(|e| stopped(&e))? {
            return Ok(());
        }
        let member = |f: &FoundingMember| Member {
            name: f.server.name.clone(),
            address: f.server.address.clone(),
            quotas: Some(founding.quotas),
        };
        let members: BTreeMap<Incarnation, Member> =
            founding.members.iter().map(|f| (f.incarnation, member(f))).collect();
        match self.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(error) if error.fatal().is_none() => Ok(()),
            Err(error) => Err(stopped(&error)),
        }
    }

    /// Waits until everything that anybody was told before now is applied here: what is read of the state then is as of now.
    ///
    /// # Errors
    /// Clients are sent elsewhere from now on, or the state was replaced by a snapshot.
    pub async fn catch_up(&self) -> Result<(), RecvError> {
        let look = self.looks.fetch_add(1, Ordering::Relaxed);
        runtime::observe(|| Event { kind: "look.asked", who: None, detail: look.to_string() });
        self.hub.barrier().await?;
        runtime::observe(|| Event { kind: "look.ready", who: None, detail: look.to_string() });
        Ok(())
    }

    /// Runs until it fails.
    pub async fn run(self: &Arc<Self>) -> Ended {
        let fetching = self.fetching.lock().take();
        let _tasks = [
            ending::spawn(self, forward::forward(self.clone())),
            ending::spawn(self, proposer::propose(self.clone())),
            ending::spawn(self, membership::reconcile(self.clone())),
            ending::spawn(self, moving::move_clients(self.clone())),
            ending::spawn(self, asking::clear_away(self.clone())),
            ending::spawn(self, upkeep::upkeep(self.clone())),
            ending::spawn(self, scrub::scrub(self.clone())),
            ending::spawn(self, delivery::fetch_all(self.clone(), fetching)),
        ];
        let mut metrics = self.raft.server_metrics();
        let mut states = self.raft.metrics();
        let mut role = None;
        let mut standing = None;
        let mut leaving = None;
        let mut is_gone = false;
        loop {
            self.tell_role(&mut role);
            self.tell_standing(&mut standing);
            // In a statement of its own: a guard in the condition would be held across the await below, where a task
            // that fails meanwhile waits for the lock.
            let failure = self.failure.lock().take();
            if let Some(ended) = failure {
                self.end(&ended).await;
                return ended;
            }
            let state = states.borrow_watched().running_state.clone();
            let fatal = state.err().or_else(|| is_gone.then_some(Fatal::Panicked));
            if let Some(ended) = self.storage_failure(fatal) {
                self.end(&ended).await;
                return ended;
            }
            if leaving.is_none()
                && let Some(reason) = self.office.damage()
            {
                runtime::probe("a damaged checkpoint when it was needed");
                leaving = Some(ending::spawn(self, scrub::leave(self.clone(), reason)));
            }
            if let Some(refusal) =
                self.reachability.retired().or_else(|| self.end_of(self.me.incarnation, &self.me.name))
            {
                self.shut_down().await;
                return Ended::Failed(ServerError::Retired(refusal));
            }
            tokio::select! {
                biased;
                () = self.failed.notified() => {}
                () = self.office.trouble.noted() => {}
                () = next_state(&mut states) => {}
                // An error says that Raft is gone. Its last metrics say why, unless it panicked.
                changed = metrics.changed() => is_gone = changed.is_err(),
                // A refusal is noted by whoever opens connections, which changes no metric.
                () = runtime::sleep(Duration::from_millis(500)) => {}
            }
        }
    }

    /// Tells whoever watches when this server begins or ceases to lead.
    fn tell_role(&self, before: &mut Option<(u64, bool)>) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let role = (metrics.current_term, metrics.state.is_leader());
        if *before != Some(role) {
            match (before.is_some_and(|(_, led)| led), role.1) {
                (false, true) => runtime::probe("a leader elected"),
                (true, false) => runtime::probe("a leader stepped down"),
                _ => {}
            }
            *before = Some(role);
            *self.led_since.lock() = role.1.then(runtime::now);
            let name = if role.1 { "leader" } else { "follower" };
            runtime::observe(|| Event { kind: "role", who: None, detail: format!("term={} role={name}", role.0) });
        }
    }

    /// Tells whoever watches which incarnation this server is and whether it votes.
    fn tell_standing(&self, before: &mut Option<bool>) {
        let votes = self.has_vote();
        if *before != Some(votes) {
            *before = Some(votes);
            let incarnation = self.me.incarnation;
            let detail = format!("incarnation={incarnation} votes={votes}");
            runtime::observe(|| Event { kind: "standing", who: None, detail });
        }
    }

    /// Whether this server has a vote, as far as it knows.
    pub fn has_vote(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.committed_membership_config.membership().voter_ids().any(|id| id == self.me.incarnation)
    }

    /// Why the node cannot go on, if its storage or, for that, Raft has failed.
    fn storage_failure(&self, fatal: Option<Fatal<TypeConfig>>) -> Option<Ended> {
        let trouble = &self.office.trouble;
        if let Some(error) = self.log.poisoned() {
            trouble.meet(&error);
        }
        if !trouble.is_final() && fatal.is_none() {
            return None;
        }
        let fatal = fatal.map_or_else(|| "its storage failed".to_owned(), |fatal| fatal.to_string());
        Some(Ended::by(trouble, &fatal))
    }

    /// Ends what runs. A server whose data is damaged comes back, so it takes its leave of the others and of its
    /// clients first.
    async fn end(&self, why: &Ended) {
        match why {
            Ended::Damaged(_) => self.stop().await,
            Ended::Failed(_) => self.shut_down().await,
        }
    }

    async fn shut_down(&self) {
        self.hub.close_for(Some(Refusal::Stopping));
        self.stop_raft().await;
    }

    /// Waits until Raft has stopped, for a moment: a disk that hangs must not keep the server from stopping.
    async fn stop_raft(&self) {
        let raft = self.raft.clone();
        // Nobody may give up what is waited for here: whoever asks Raft something after that would panic.
        let stopping = runtime::spawn(async move { raft.shutdown().await });
        // An error says that it is stopped already.
        let _ = runtime::timeout(HAND_OVER, stopping).await;
    }

    /// Whether so many bytes may be added to the log now. See [`Log::takes`]; what waits for a disk that hangs would
    /// only pile up.
    pub fn takes(&self, bytes: u64) -> bool {
        !self.health.hangs() && self.log.takes(bytes)
    }

    /// Whether a leader's entries, so many bytes, find room. If not, and some are committed, the cluster goes on without this
    /// server. While they are not, it lacks nothing: where no disk of a majority has room, nobody is ahead of anybody, and
    /// what is there can still be read everywhere.
    pub fn takes_entries(&self, bytes: u64, committed: bool) -> bool {
        let takes = self.takes(bytes);
        if takes || committed {
            self.health.set_refused((!takes).then(runtime::now));
        }
        takes
    }

    /// The voter that is to lead if this server is not to: the one that lacks least. A drained one only if none of the
    /// rest can be reached.
    fn successor(&self) -> Option<Incarnation> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let progress = metrics.replication.as_ref();
        let membership = metrics.membership_config.membership();
        let office = self.office.post_office.lock();
        let some_drained = office.servers().any(|(_, server)| server.drained);
        let preference = |v: &Incarnation| match membership.get_node(v) {
            Some(member) if some_drained && status::is_reached(self, *v) => {
                2 - u8::from(office.is_drained(&member.name))
            }
            _ => 0,
        };
        let others = membership.voter_ids().filter(|v| *v != self.me.incarnation);
        let matched = |v: &Incarnation| progress.and_then(|p| p.get(v)).cloned().flatten().map(|id| id.index);
        others.max_by_key(|v| (!office.is_retired(*v), preference(v), matched(v)))
    }

    /// As the leader: the other servers that could lead and serve in the place of this one, or of that server.
    pub fn ready_besides(&self, server: &Name) -> usize {
        let rows = status::servers_of(self);
        let others = rows.iter().filter(|row| row.server.name != *server && !row.drained);
        let able = others.filter(|row| row.voter && row.reachable);
        able.filter(|row| row.lag.is_some_and(|lag| lag <= membership::CAUGHT_UP)).count()
    }

    /// Asks another voter to lead, once. From now on this server proposes nothing and sends no heartbeats: if the one that is asked
    /// cannot lead, the others elect one as if this one were gone.
    pub async fn hand_over(&self) {
        if let Some(target) = self.successor() {
            // An error says that Raft has stopped, which the node notices by itself.
            let _ = self.raft.trigger().transfer_leader(target).await;
        }
    }

    /// Stops in good order: leadership is handed over, clients are told to move and take their last frames.
    pub async fn stop(&self) {
        let handing_over = async {
            let metrics = self.raft.metrics();
            loop {
                if metrics.borrow_watched().current_leader != Some(self.me.incarnation) || self.successor().is_none() {
                    break;
                }
                self.hand_over().await;
                // Asked again until it is so: the one asked may have fallen behind or died.
                runtime::sleep(self.settings.heartbeat).await;
            }
        };
        let _ = runtime::timeout(HAND_OVER, handing_over).await;
        self.hub.close_for(Some(Refusal::Stopping));
        let farewell = async {
            while self.hub.sessions() > 0 || self.hub.requests() > 0 {
                runtime::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = runtime::timeout(FAREWELL, farewell).await;
        self.stop_raft().await;
    }

    /// Says whether others are to do without this server.
    pub fn set_leaves(&self, leaves: bool) {
        self.leaves.store(leaves, Ordering::Relaxed);
    }

    /// Ends the node.
    pub fn fail(&self, why: Ended) {
        self.failure.lock().get_or_insert(why);
        self.failed.notify_one();
    }

    /// Gets what readers need, in the background.
    pub fn fetch(&self, fetches: Vec<delivery::Fetch>) {
        for fetch in fetches {
            let _ = self.fetches.send(fetch);
        }
    }

    /// Counts what was handed to readers.
    pub fn note_handed(&self, books: &mut super::hub::Books) {
        self.metrics.note_handed(&mut books.handed, self.clock.now());
    }

    /// Tells clients which servers there are.
    pub fn tell_servers(&self) {
        let rows = status::servers_of(self);
        // One that was added and not started yet is no use to them.
        let some_run = rows.iter().any(|row| row.incarnation.is_some());
        let servers = rows.into_iter().filter(|row| row.incarnation.is_some() || !some_run).map(|row| row.server);
        let servers: Vec<_> = servers.collect();
        self.reachability.addresses.list(&servers);
        self.hub.set_servers(servers);
    }

    /// A member's name and address.
    pub fn member(&self, incarnation: Incarnation) -> Option<Member> {
        self.raft.server_metrics().borrow_watched().membership_config.membership().get_node(&incarnation).cloned()
    }

    /// Who leads, and when that changes.
    pub fn leader(&self) -> LeaderWatch {
        let metrics = self.raft.server_metrics();
        let seen = LeaderWatch::read(&metrics);
        LeaderWatch { metrics, seen }
    }

    /// Why another server's hello is refused, if it is. Who was away for long may know none of the disks of now, and
    /// hears of its own end.
    pub fn refusal_of(&self, hello: &Hello) -> Option<PeerRefusal> {
        if self.leaves.load(Ordering::Relaxed) {
            return Some(PeerRefusal::NotReady);
        }
        if hello.cluster != Some(self.me.cluster) {
            return Some(PeerRefusal::WrongCluster { actual: self.me.cluster });
        }
        if hello.to != Some(self.me.incarnation) {
            let end = hello.from.and_then(|from| self.end_of(from, &hello.name));
            return end.or(Some(PeerRefusal::WrongIncarnation { actual: self.me.incarnation }));
        }
        self.end_of(hello.from?, &hello.name)
    }

    /// Why a disk has no part in the cluster any more, if so: it was replaced, or its server removed, and the members
    /// have agreed on going on without it. One that is only not known here yet is another matter.
    fn end_of(&self, incarnation: Incarnation, name: &Name) -> Option<PeerRefusal> {
        let by = {
            let office = self.office.post_office.lock();
            if !office.is_retired(incarnation) {
                return None;
            }
            office.server(name).and_then(|server| server.incarnation)
        };
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.committed_membership_config.membership().get_node(&incarnation).is_some() {
            return None;
        }
        Some(match by {
            Some(by) => PeerRefusal::Retired { incarnation, by },
            None => PeerRefusal::Removed { incarnation },
        })
    }

    /// Gives another server's new disk an incarnation, through the log.
    pub async fn enroll(&self, name: &Name, disk: Nonce, address: &str) -> BootstrapReply {
        let (retired, listed) = {
            let office = self.office.post_office.lock();
            (office.has_retired(disk), office.server(name).is_some())
        };
        if retired {
            return BootstrapReply::Retired;
        }
        // It asks again and again: what is not so yet is not put into the log each time.
        if !listed {
            return BootstrapReply::Refused(format!("{}: {name}", Refusal::NoSuchServer));
        }
        // Nor what cannot be committed for now: without a majority all of it would pile up.
        let no_leader = BootstrapReply::Refused("there is no leader that could take it in; ask again".to_owned());
        if self.hub.lock().closed_for == Some(Refusal::NoLeader) {
            return no_leader;
        }
        let answer = self.hub.ask(disk, &Command::Enroll { server: name, address, disk });
        match runtime::timeout(ENROLL, answer).await {
            Ok(Ok(Answer::Enrolled { incarnation })) => {
                BootstrapReply::Joined { cluster: self.me.cluster, incarnation }
            }
            Ok(Ok(Answer::Refused(Refusal::DiskRetired))) => BootstrapReply::Retired,
            Ok(Ok(Answer::Refused(refusal))) => BootstrapReply::Refused(refusal.to_string()),
            _ => no_leader,
        }
    }
}

/// Waits until Raft's metrics change, after a rest: they change several times an entry, and what is looked for in them,
/// that Raft has failed, can wait so long.
async fn next_state(states: &mut WatchReceiver<openraft::RaftMetrics<TypeConfig>>) {
    runtime::sleep(REST).await;
    // An error says that Raft has stopped, which the last metrics say, too.
    let _ = states.changed().await;
}

/// Watches who leads in which term. It looks at what it waits for: Raft's other metrics change several times an entry, are
/// published later, and would wake whoever watches each time.
pub(super) struct LeaderWatch {
    metrics: WatchReceiver<openraft::metrics::RaftServerMetrics<TypeConfig>>,
    seen: (Option<Incarnation>, u64),
}

impl LeaderWatch {
    fn read(metrics: &WatchReceiver<openraft::metrics::RaftServerMetrics<TypeConfig>>) -> (Option<Incarnation>, u64) {
        let metrics = metrics.borrow_watched();
        (metrics.current_leader, metrics.vote.leader_id.term)
    }

    /// Looks: whether leader or term are others than at the last look.
    pub fn refresh(&mut self) -> bool {
        let now = Self::read(&self.metrics);
        std::mem::replace(&mut self.seen, now) != now
    }

    /// The leader as of the last look.
    pub fn current(&self) -> Option<Incarnation> {
        self.seen.0
    }

    /// Waits until leader or term are others; false when Raft has stopped.
    pub async fn changed(&mut self) -> bool {
        loop {
            if self.refresh() {
                return true;
            }
            if self.metrics.changed().await.is_err() {
                return false;
            }
        }
    }
}
