//! The object store that the servers of a run share.
//!
//! A change waits in the store until its time has come, so it takes effect even if its server has given up or died.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;
use restante_runtime::{BoxFuture, ObjectInfo, ObjectStore};

use super::context;
use crate::plan::{Fault, Plan, StoreFault};
use crate::trace::Event;

/// A failed request may take effect up to this many milliseconds after its failure.
const LATE_EFFECT_MS: u64 = 1000;

/// The objects by their names.
pub type Objects = BTreeMap<String, Arc<[u8]>>;

/// A handle of the store. Outside a simulation, it answers at once and never fails.
#[derive(Debug, Clone, Default)]
pub struct SimObjectStore {
    state: Arc<Mutex<State>>,
    server: String,
    is_directory: bool,
    /// See [`Mix::lax_store`](crate::plan::Mix::lax_store).
    is_lax: bool,
}

#[derive(Debug, Default)]
struct State {
    objects: Objects,
    /// What each server sees instead while the store is unmounted.
    mount_points: BTreeMap<String, Objects>,
    is_unmounted: bool,
    requests: u64,
    faults: Vec<StoreFault>,
    /// The changes that have yet to take effect, by their time and their number, each with the server whose mount point
    /// it goes to. A path is resolved when its request starts, so a later mount or unmount does not redirect it.
    pending: BTreeMap<(Duration, u64), (Option<String>, Change)>,
    /// Whether each change that has taken effect has succeeded, until its request has seen that.
    results: BTreeMap<u64, bool>,
    changes: u64,
    deleted: Vec<String>,
}

impl State {
    fn mount_point_of(&self, server: &str) -> Option<String> {
        self.is_unmounted.then(|| server.to_owned())
    }

    fn objects_in(&mut self, mount_point: Option<String>) -> &mut Objects {
        let foreign = || Objects::from([(format!("{:032}/servers/{:020}-{:020}", 1, 1, 1), Arc::default())]);
        match mount_point {
            Some(server) => self.mount_points.entry(server).or_insert_with(foreign),
            None => &mut self.objects,
        }
    }
}

#[derive(Debug)]
enum Change {
    Replace(String, Arc<[u8]>),
    Create(String, Arc<[u8]>),
    Delete(String),
}

/// What happens to one request.
#[derive(Default)]
struct Treatment {
    delay: Duration,
    fails: bool,
    /// How long after its answer it takes effect, if it does.
    effect_after: Option<Duration>,
}

impl SimObjectStore {
    /// A store that has `objects`.
    pub fn with(objects: Objects) -> Self {
        Self { state: Arc::new(Mutex::new(State { objects, ..State::default() })), ..Self::default() }
    }

    /// The handle through which `server` uses the store.
    pub(crate) fn for_server(&self, server: &str, plan: &Plan) -> Self {
        let is_directory = plan.faults.iter().any(|it| it.fault == Fault::Store(StoreFault::Unmounted));
        Self { state: self.state.clone(), server: server.to_owned(), is_directory, is_lax: plan.mix.lax_store == 1 }
    }

    /// Returns the number of requests since the last call.
    pub(crate) fn take_requests(&self) -> u64 {
        std::mem::take(&mut self.state.lock().requests)
    }

    /// A copy of the objects.
    pub fn objects(&self) -> Objects {
        self.state.lock().objects.clone()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.state.lock().objects.contains_key(name)
    }

    pub(crate) fn set_faults(&self, faults: Vec<StoreFault>) {
        let mut state = self.state.lock();
        let is_used = state.objects.keys().any(|name| !name.contains("/servers/"));
        state.is_unmounted = is_used && faults.contains(&StoreFault::Unmounted);
        state.faults = faults;
    }

    /// Returns the names of the objects that were deleted since the last call.
    pub(crate) fn take_deleted(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().deleted)
    }

    /// Applies the changes that are due by `now`.
    pub(crate) fn advance(&self, now: Duration) {
        let mut state = self.state.lock();
        while let Some(((_, number), (mount_point, change))) =
            state.pending.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove_entry())
        {
            let is_mounted = mount_point.is_none();
            let objects = state.objects_in(mount_point);
            let (kind, name, is_done) = match change {
                Change::Create(name, _) if objects.contains_key(&name) => ("store.exists", name, false),
                Change::Create(name, bytes) | Change::Replace(name, bytes) => {
                    objects.insert(name.clone(), bytes);
                    ("store.create", name, true)
                }
                Change::Delete(name) => {
                    let removed = objects.remove_entry(&name).filter(|_| is_mounted);
                    state.deleted.extend(removed.map(|(name, _)| name));
                    ("store.delete", name, true)
                }
            };
            context::with(|context| context.trace_as("store", &Event::new(kind, &name, &[])));
            state.results.insert(number, is_done);
        }
    }

    fn draw_treatment(&self) -> Treatment {
        self.state.lock().requests += 1;
        let faults = self.state.lock().faults.clone();
        let mut treatment = Treatment { effect_after: Some(Duration::ZERO), ..Treatment::default() };
        context::with(|context| {
            context.draw(|rng| {
                treatment.delay = Duration::from_millis(rng.random_range(0..=2));
                for fault in &faults {
                    match fault {
                        StoreFault::Slow(most) => {
                            treatment.delay += Duration::from_millis(rng.random_range(0..=most.0))
                        }
                        StoreFault::Errors(rate) if !treatment.fails && rng.random_bool(rate.probability()) => {
                            let late = Duration::from_millis(rng.random_range(0..=LATE_EFFECT_MS));
                            treatment.fails = true;
                            treatment.effect_after = rng.random_bool(0.5).then_some(late);
                        }
                        StoreFault::Down => {
                            treatment.fails = true;
                            treatment.effect_after = None;
                        }
                        StoreFault::Errors(_) | StoreFault::Full | StoreFault::Unmounted => {}
                    }
                }
            })
        });
        treatment
    }

    /// Waits until the simulation's time is `until`, which a host's own clock may not agree with.
    async fn wait(&self, until: Duration) {
        while let Some(left) = until.checked_sub(now()).filter(|left| !left.is_zero()) {
            restante_runtime::sleep(left).await;
        }
        self.advance(now());
    }

    async fn read<T>(&self, read: impl FnOnce(&Objects) -> io::Result<T>) -> io::Result<T> {
        let treatment = self.draw_treatment();
        let start = now();
        self.wait(start + treatment.delay / 2).await;
        let mount_point = self.state.lock().mount_point_of(&self.server);
        let result = if treatment.fails { Err(failure()) } else { read(self.state.lock().objects_in(mount_point)) };
        self.wait(start + treatment.delay).await;
        result
    }

    async fn put(&self, change: Change) -> io::Result<()> {
        if self.state.lock().faults.contains(&StoreFault::Full) {
            return self.read(|_| Err(io::ErrorKind::StorageFull.into())).await;
        }
        if self.change(vec![change]).await? { Ok(()) } else { Err(io::ErrorKind::AlreadyExists.into()) }
    }

    /// Makes changes, and returns whether all of them have succeeded.
    async fn change(&self, changes: Vec<Change>) -> io::Result<bool> {
        let treatment = self.draw_treatment();
        let mut numbers = Vec::new();
        let due = now() + treatment.delay;
        if let Some(after) = treatment.effect_after {
            let mut state = self.state.lock();
            for change in changes {
                state.changes += 1;
                let number = state.changes;
                let mount_point = state.mount_point_of(&self.server);
                state.pending.insert((due + after, number), (mount_point, change));
                numbers.push(number);
            }
        }
        self.wait(due).await;
        let mut state = self.state.lock();
        if treatment.fails {
            Err(failure())
        } else {
            Ok(numbers.iter().all(|number| state.results.remove(number) == Some(true)))
        }
    }
}

fn now() -> Duration {
    context::with(|context| context.elapsed()).unwrap_or_default()
}

fn failure() -> io::Error {
    io::Error::other("an injected fault of the object store")
}

impl ObjectStore for SimObjectStore {
    fn create(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        let change = if self.is_lax { Change::Replace } else { Change::Create };
        Box::pin(self.put(change(name.to_owned(), bytes.into())))
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.put(Change::Replace(name.to_owned(), bytes.into())))
    }

    fn contains(&self, name: &str) -> BoxFuture<'_, io::Result<bool>> {
        let name = name.to_owned();
        Box::pin(self.read(move |objects| Ok(objects.contains_key(&name))))
    }

    fn is_directory(&self) -> bool {
        self.is_directory
    }

    fn get(&self, name: &str) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        let name = name.to_owned();
        Box::pin(self.read(move |objects| Ok(objects.get(&name).ok_or(io::ErrorKind::NotFound)?.to_vec())))
    }

    fn list(&self, directory: &str, after: &str) -> BoxFuture<'_, io::Result<Vec<ObjectInfo>>> {
        let prefix = format!("{directory}/");
        let after = after.to_owned();
        Box::pin(self.read(move |objects| {
            let within = objects.range(prefix.clone()..).take_while(|(name, _)| name.starts_with(&prefix));
            let step = if self.is_lax && !after.is_empty() { 2 } else { 1 };
            let wanted = within.filter(|(name, _)| self.is_lax || **name > after).step_by(step);
            Ok(wanted.map(|(name, bytes)| ObjectInfo { name: name.clone(), bytes: bytes.len() as u64 }).collect())
        }))
    }

    fn directories(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        Box::pin(self.read(|objects| {
            let mut directories =
                Vec::from_iter(objects.keys().filter_map(|name| Some(name.split_once('/')?.0.to_owned())));
            directories.dedup();
            Ok(directories)
        }))
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { self.change(names.into_iter().map(Change::Delete).collect()).await.map(drop) })
    }

    fn describe(&self) -> String {
        "the simulated store".to_owned()
    }
}
