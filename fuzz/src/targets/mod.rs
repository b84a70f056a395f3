//! One module per fuzz target, plus a generator of server replies for the session target.

mod backup;
mod checkpoint;
mod http;
mod log;
mod model;
mod peer;
mod plan;
mod post_office;
mod records;
mod session;
mod snapshot;
mod wild;
mod wire;

pub use self::backup::backup;
pub use self::checkpoint::checkpoint;
pub use self::http::http;
pub use self::log::log;
pub use self::model::model;
pub use self::peer::peer;
pub use self::plan::plan;
pub use self::post_office::state_machine;
pub use self::records::records;
pub use self::session::session;
pub use self::snapshot::snapshot;
pub use self::wire::wire;

/// A target's name and entry point.
pub type Target = (&'static str, fn(&[u8]));

/// Every fuzz target.
pub const TARGETS: [Target; 12] = [
    ("wire", wire),
    ("peer", peer),
    ("post_office", state_machine),
    ("model", model),
    ("records", records),
    ("checkpoint", checkpoint),
    ("snapshot", snapshot),
    ("backup", backup),
    ("log", log),
    ("session", session),
    ("plan", plan),
    ("http", http),
];
