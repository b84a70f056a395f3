//! Compares the state machine with the model. The simulator, the tests and the fuzzer all use these checks.

mod counts;
mod effects;

use restante_proto::wire::frame;
use restante_proto::{Id, IdBase, Offset};

pub use self::counts::{Counts, check_counts};
pub use self::effects::{Mismatch, follow};
use crate::Model;
use crate::state::valid_name;

/// The model of a new cluster, from what a server reports: the encoded settings, and each member's replica id, name and
/// address.
///
/// # Panics
/// If the settings or a name are invalid.
pub fn bootstrap(id_base: u64, settings: Option<&[u8]>, members: &[(u64, String, String)]) -> Model {
    let mut model = Model::new(IdBase(id_base));
    let settings = settings.map(|bytes| frame::decode(bytes).expect("a server has encoded the settings").0);
    model.bootstrap(members.iter().map(|(id, name, address)| (*id, valid_name(name), address.clone())), settings);
    model
}

/// Checks a message that a server stores. `is_same` compares it with the content in the model, which must have applied
/// the same entries as the server.
///
/// # Errors
/// The model has no such message, or one with another content.
pub fn check_content(model: &Model, id: Id, offset: Offset, is_same: impl FnOnce(&[u8]) -> bool) -> Result<(), String> {
    let destination = model.destinations.get(&id).ok_or_else(|| format!("the model has no destination {id}"))?;
    let pending = destination.messages.get(&offset).map(|stored| &stored.message);
    match pending.or(destination.inbox.retained.get(&offset).map(|kept| &kept.message)) {
        Some(message) if is_same(&message.content) => Ok(()),
        Some(message) => Err(format!("offset {offset} of {} differs from {message}", destination.place())),
        None => Err(format!("the model has no message at offset {offset} of {}", destination.place())),
    }
}
