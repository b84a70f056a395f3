//! Admin operations: adding, removing, draining and restarting servers, and transferring leadership. The simulated
//! operator retries until the operation succeeds or its interval ends.

use restante_proto::cluster::VoterCount;

use super::super::parse::name;
use super::FaultFamily;

/// An admin operation scheduled by the plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipFault {
    /// Start the server and add it to the cluster. If it was removed earlier, it gets an empty disk.
    Add(String),
    /// Remove the server from the cluster.
    Remove(String),
    /// Transfer leadership to the server.
    Transfer(String),
    /// Drain the server until the interval ends.
    Drain(String),
    /// Gracefully restart each server in turn, all within the interval.
    RollingRestart,
    /// Set the number of voters.
    Voters(VoterCount),
}

impl FaultFamily for MembershipFault {
    fn kind(&self) -> &'static str {
        match self {
            Self::Add(_) => "add",
            Self::Remove(_) => "remove",
            Self::Transfer(_) => "transfer",
            Self::Drain(_) => "drain",
            Self::RollingRestart => "rolling-restart",
            Self::Voters(_) => "voters",
        }
    }

    fn args(&self) -> String {
        match self {
            Self::Add(server) | Self::Remove(server) | Self::Transfer(server) | Self::Drain(server) => server.clone(),
            Self::RollingRestart => String::new(),
            Self::Voters(count) => count.to_string(),
        }
    }

    fn parse(kind: &str, args: &str) -> Option<Result<Self, String>> {
        Some(match kind {
            "add" => name(args).map(Self::Add),
            "remove" => name(args).map(Self::Remove),
            "transfer" => name(args).map(Self::Transfer),
            "drain" => name(args).map(Self::Drain),
            "voters" => args.parse().map(Self::Voters),
            "rolling-restart" if args.is_empty() => Ok(Self::RollingRestart),
            "rolling-restart" => Err("`rolling-restart` affects all servers and takes no host".to_owned()),
            _ => return None,
        })
    }

    fn visit_names(&mut self, f: &mut dyn FnMut(&mut String)) {
        match self {
            Self::Add(server) | Self::Remove(server) | Self::Transfer(server) | Self::Drain(server) => f(server),
            Self::RollingRestart | Self::Voters(_) => {}
        }
    }
}
