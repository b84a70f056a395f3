//! Admin operations: adding, removing, draining and restarting servers, and transferring leadership. The simulated
//! operator retries until the operation succeeds or its interval ends.

use restante_proto::monitoring::cluster::VoterCount;

use super::syntax::family;

family! {
    /// An admin operation scheduled by the plan.
    MembershipFault {
        /// Start the server and add it to the cluster. If it was removed earlier, it gets an empty disk.
        "add" => Add(host: String),
        /// Remove the server from the cluster.
        "remove" => Remove(host: String),
        /// Transfer leadership to the server.
        "transfer" => Transfer(host: String),
        /// Drain the server until the interval ends.
        "drain" => Drain(host: String),
        /// Gracefully restart each server in turn, all within the interval.
        "rolling-restart" => RollingRestart,
        /// Set the number of voters.
        "voters" => Voters(count: VoterCount),
    }
}
