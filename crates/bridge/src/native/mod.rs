//! The sources and the destination in a Restante cluster, which is the bridge's own or its remote.

mod buffer;
mod dead_letters;
mod destination;
mod end;
mod retained;

pub(crate) use self::buffer::{Buffer, SizeEstimate};
pub(crate) use self::dead_letters::DeadLetters;
pub(crate) use self::destination::NativeDestination;
pub(crate) use self::end::End;
pub(crate) use self::retained::RetainedSource;
