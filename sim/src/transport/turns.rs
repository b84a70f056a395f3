//! Exclusive access in the order in which it was asked for, whatever the order in which futures are polled.

use tokio::sync::oneshot;

use crate::history::Failure;

/// A value that calls pass on to each other. A call that does not pass it on ends it for all later ones.
pub(super) struct Turns<T>(oneshot::Receiver<T>);

/// One place in the order.
pub(super) struct Turn<T>(oneshot::Receiver<T>, oneshot::Sender<T>);

impl<T> Turns<T> {
    pub fn new(value: T) -> Self {
        let (sender, receiver) = oneshot::channel();
        let _ = sender.send(value);
        Self(receiver)
    }

    /// Takes the next place.
    pub fn next(&mut self) -> Turn<T> {
        let (sender, receiver) = oneshot::channel();
        Turn(std::mem::replace(&mut self.0, receiver), sender)
    }
}

/// Waits for the value, and returns it with the channel that passes it on.
pub(super) async fn wait<T>(turn: Option<Turn<T>>) -> Result<(T, oneshot::Sender<T>), Failure> {
    let Turn(value, next) = turn.ok_or_else(super::closed)?;
    Ok((value.await.map_err(|_| super::closed())?, next))
}
