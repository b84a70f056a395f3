//! Signals a program together with the processes that it has started.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use restante_runtime as runtime;
use rustix::process::{Pid, Signal, kill_process_group};

/// The longest pause between two looks at whether killed processes are gone.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The process group of a program, and on Linux those that its descendants have created, as `timeout` and `setsid` do.
pub struct Groups(BTreeSet<i32>);

struct Process {
    parent: i32,
    group: i32,
}

impl Groups {
    pub fn new(group: Option<Pid>) -> Self {
        Self(group.iter().map(|group| group.as_raw_pid()).collect())
    }

    /// Signals all groups. Those without a process that can be signalled are forgotten, because their ids may be reused.
    pub async fn signal(&mut self, signal: Signal) {
        let processes = runtime::blocking(running_processes).await;
        processes.iter().for_each(|processes| self.add_descendants(processes));
        self.0.retain(|group| {
            Pid::from_raw(*group).is_some_and(|group| kill_process_group(group, signal).is_ok())
                && processes.as_ref().is_none_or(|all| all.values().any(|process| process.group == *group))
        });
    }

    /// Kills all processes, and waits until they are gone.
    pub async fn kill(&mut self) {
        let mut pause = Duration::from_millis(2);
        self.signal(Signal::KILL).await;
        while !self.0.is_empty() {
            runtime::sleep(pause).await;
            pause = (pause * 2).min(POLL_INTERVAL_MAX);
            self.signal(Signal::KILL).await;
        }
    }

    fn add_descendants(&mut self, processes: &BTreeMap<i32, Process>) {
        let own = processes.get(&std::process::id().cast_signed()).map_or(0, |process| process.group);
        while let Some(child) = processes.values().find(|child| {
            let is_new = child.group > 1 && child.group != own && !self.0.contains(&child.group);
            is_new && processes.get(&child.parent).is_some_and(|parent| self.0.contains(&parent.group))
        }) {
            self.0.insert(child.group);
        }
    }
}

/// The processes by id, or `None` without Linux's `/proc`. Zombies are left out, because a container may never reap them.
#[expect(clippy::disallowed_methods, reason = "the simulator does not run the command line")]
fn running_processes() -> Option<BTreeMap<i32, Process>> {
    let read = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        // The program's name comes first, in parentheses, and may contain any byte.
        let mut fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?.split_whitespace();
        fields.next().filter(|state| *state != "Z")?;
        Some((pid, Process { parent: fields.next()?.parse().ok()?, group: fields.next()?.parse().ok()? }))
    };
    Some(BTreeMap::from_iter(std::fs::read_dir("/proc").ok()?.flatten().filter_map(read))).filter(|all| !all.is_empty())
}
