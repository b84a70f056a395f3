//! One module per fuzz target, plus generators of damage to files and of server replies.

mod amqp;
mod backup;
mod checkpoint;
mod credentials;
mod damage;
mod http;
mod jwt;
mod model;
mod mqtt;
mod object;
mod peer;
mod plan;
mod records;
mod replies;
mod segments;
mod session;
mod snapshot;
mod sorted;
mod state_machine;
mod wal;
mod wire;

pub use self::amqp::amqp;
pub use self::backup::backup;
pub use self::checkpoint::checkpoint;
pub use self::credentials::credentials;
pub use self::http::http;
pub use self::jwt::jwt;
pub use self::model::model;
pub use self::mqtt::mqtt;
pub use self::object::object;
pub use self::peer::peer;
pub use self::plan::plan;
pub use self::records::records;
pub use self::segments::segments;
pub use self::session::session;
pub use self::snapshot::snapshot;
pub use self::sorted::sorted;
pub use self::state_machine::state_machine;
pub use self::wal::wal;
pub use self::wire::wire;

/// A target's name and entry point.
pub type Target = (&'static str, fn(&[u8]));

/// Every fuzz target.
pub const TARGETS: [Target; 19] = [
    ("wire", wire),
    ("peer", peer),
    ("state_machine", state_machine),
    ("model", model),
    ("records", records),
    ("checkpoint", checkpoint),
    ("segments", segments),
    ("sorted", sorted),
    ("snapshot", snapshot),
    ("backup", backup),
    ("object", object),
    ("wal", wal),
    ("session", session),
    ("plan", plan),
    ("http", http),
    ("credentials", credentials),
    ("jwt", jwt),
    ("mqtt", mqtt),
    ("amqp", amqp),
];
