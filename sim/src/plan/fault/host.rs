//! Process and machine faults.

use super::super::parse::name;
use super::{FaultFamily, LEADER};

/// A fault that stops a process or machine for the length of its interval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostFault {
    /// The machine loses power and unsynced data. Usually its peers are not notified.
    Crash(String),
    /// The process is killed. Written data stays in the page cache, and the OS closes its connections.
    Bounce(String),
    /// The server shuts down gracefully, and restarts when the fault ends.
    Stop(String),
    /// All servers lose power at once.
    PowerCut,
    /// The process is suspended and later resumes, as with SIGSTOP.
    Pause(String),
    /// The machine loses power as soon as any server receives a snapshot, truncates its log or changes the membership.
    /// If none of these happens in the interval, there is no effect. `leader` is resolved when the fault triggers.
    Ambush(String),
    /// A process that starts in the interval supports only the feature level of the previous release. The fault does not
    /// restart the server, so an upgrade or a rollback also needs one that does. It cannot name `leader`.
    OldRelease(String),
}

impl FaultFamily for HostFault {
    fn kind(&self) -> &'static str {
        match self {
            Self::Crash(_) => "crash",
            Self::Bounce(_) => "bounce",
            Self::Stop(_) => "stop",
            Self::PowerCut => "power-cut",
            Self::Pause(_) => "pause",
            Self::Ambush(_) => "ambush",
            Self::OldRelease(_) => "old-release",
        }
    }

    fn args(&self) -> String {
        match self {
            Self::Crash(host)
            | Self::Bounce(host)
            | Self::Stop(host)
            | Self::Pause(host)
            | Self::Ambush(host)
            | Self::OldRelease(host) => host.clone(),
            Self::PowerCut => String::new(),
        }
    }

    fn parse(kind: &str, args: &str) -> Option<Result<Self, String>> {
        Some(match kind {
            "crash" => name(args).map(Self::Crash),
            "bounce" => name(args).map(Self::Bounce),
            "stop" => name(args).map(Self::Stop),
            "pause" => name(args).map(Self::Pause),
            "ambush" => name(args).map(Self::Ambush),
            "old-release" if args == LEADER => Err("`old-release` needs the name of a server".to_owned()),
            "old-release" => name(args).map(Self::OldRelease),
            "power-cut" if args.is_empty() => Ok(Self::PowerCut),
            "power-cut" => Err("`power-cut` affects all servers and takes no host".to_owned()),
            _ => return None,
        })
    }

    fn visit_names(&mut self, f: &mut dyn FnMut(&mut String)) {
        match self {
            Self::Crash(host)
            | Self::Bounce(host)
            | Self::Stop(host)
            | Self::Pause(host)
            | Self::Ambush(host)
            | Self::OldRelease(host) => {
                f(host);
            }
            Self::PowerCut => {}
        }
    }
}
