//! Tracks when the clients and the servers last advanced, and which clients have finished a stage.

use std::collections::BTreeMap;
use std::time::Duration;

use restante_runtime::{Event, Probe};

use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{CallId, Entry, Observation, Process, Stage, is_answer};
use crate::plan::Plan;

/// What a stage still waits for.
#[derive(Debug)]
pub(super) struct Pending {
    /// The failure of the run if the wait is too long.
    pub violation: Violation,
    /// When it last advanced, or will stop waiting of its own accord.
    pub advanced: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The last stage that each client has finished.
    finished: BTreeMap<String, Stage>,
    /// The calls that have not returned, each with the time until which it asked to wait.
    open: BTreeMap<CallId, (Process, Duration)>,
    /// The consumers that wait for a message.
    waiting: BTreeMap<CallId, Process>,
    clients_advanced: Duration,
    /// When a server last completed a step of joining, catching up or cleaning up.
    servers_advanced: Duration,
    /// The highest index that a server has applied. One that applies a lower index is catching up.
    committed: u64,
}

impl Progress {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            finished: plan.client_names().into_iter().map(|name| (name, Stage::Faults)).collect(),
            ..Self::default()
        }
    }

    pub(super) fn on_entry(&mut self, Entry { at, process, observation, .. }: &Entry) {
        match observation {
            Observation::Called(call) => drop(self.open.insert(call.id, (process.clone(), *at + call.action.wait()))),
            Observation::Returned(id, outcome) => {
                self.open.remove(id);
                if is_answer(outcome) {
                    self.clients_advanced = *at;
                }
            }
            Observation::Receiving(consumer) => drop(self.waiting.insert(*consumer, process.clone())),
            Observation::Received(consumer, _) => {
                self.waiting.remove(consumer);
                self.clients_advanced = *at;
            }
            Observation::Finished(stage) => {
                self.finished.insert(process.client.clone(), *stage);
                self.clients_advanced = *at;
            }
            Observation::Amqp(..) => self.clients_advanced = *at,
            Observation::Died => {
                self.open.retain(|_, (owner, _)| owner != process);
                self.waiting.retain(|_, owner| owner != process);
            }
            _ => {}
        }
    }

    pub(super) fn on_event(&mut self, event: &Event, now: Duration) {
        match *event {
            Event::Applied { index, .. } if index >= self.committed => self.committed = index,
            Event::Applied { .. }
            | Event::MemberStatus { .. }
            | Event::Servers { .. }
            | Event::Quarantining { .. }
            | Event::SnapshotInstalled { .. }
            | Event::Probe(Probe::MessageSegmentCompacted | Probe::MessageSegmentRemoved | Probe::SortedFilesMerged) => {
                self.servers_advanced = now
            }
            _ => {}
        }
    }

    /// Checks that every client has finished `stage`.
    pub(super) fn check_clients(&self, stage: Stage) -> Result<(), Pending> {
        let Some((client, _)) = self.finished.iter().rfind(|(_, finished)| **finished < stage) else { return Ok(()) };
        let violation = match self.open.first_key_value() {
            Some((id, (process, _))) => {
                Violation::new(Guarantee::Available, format!("a call does not return: {id} of {process}"))
                    .about(Subject::Call(id.0))
            }
            None => {
                let violation = Violation::new(Guarantee::Available, format!("a client does not catch up: {client}"));
                let own = self.waiting.iter().filter(|(_, process)| process.client == *client);
                Violation { subjects: own.map(|(id, _)| Subject::Call(id.0)).take(4).collect(), ..violation }
            }
        };
        let advanced = self.open.values().map(|(_, until)| *until).fold(self.clients_advanced, Duration::max);
        Err(Pending { violation, advanced })
    }

    /// A wait for the servers, which `text` describes.
    pub(super) fn for_servers(&self, text: String) -> Pending {
        Pending {
            violation: Violation::new(Guarantee::Available, text),
            advanced: self.servers_advanced.max(self.clients_advanced),
        }
    }
}
