//! Checks Raft, the cluster's membership and the order of reads.

pub(super) mod linearizable;
pub(super) mod membership;
pub(super) mod promotion;
pub(super) mod protocol;
pub(super) mod raft;
pub(crate) mod voters;
