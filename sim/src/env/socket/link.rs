//! The faults on the path from one host to another.

use std::collections::BTreeMap;

use crate::plan::{FilterAction, Millis, Selector};

/// The faulty links, by the indexes of the sending and the receiving host. Missing links are healthy.
pub(crate) type Links = BTreeMap<(usize, usize), NetworkLink>;

/// What happens to the packets that one host sends to another.
#[derive(Debug, Clone, Default)]
pub(crate) struct NetworkLink {
    /// All packets are dropped.
    pub(crate) is_cut: bool,
    /// All packets wait in a queue.
    pub(crate) is_held: bool,
    /// Minimum and maximum latency, if they differ from the plan's.
    pub(crate) delay: Option<(Millis, Millis)>,
    /// The probability that a transmission is lost.
    pub(crate) loss: f64,
    /// Segments with more bytes than this are dropped.
    pub(crate) mtu: Option<usize>,
    /// Firewall rules for the connections that the sending host opened.
    pub(crate) filters: Vec<(FilterAction, Selector)>,
}
