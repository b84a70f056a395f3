//! Connection state that the simulated network shares with the faults that act on it.

mod buffer;

use std::io;
use std::sync::Arc;
use std::task::{Context as TaskContext, Waker};

use parking_lot::Mutex;

pub(crate) use self::buffer::SocketBuffers;

/// One host's end of a connection. Faults use it to reset the connection.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) label: Arc<str>,
    /// The host that owns this end.
    pub(crate) host: Arc<str>,
    /// The host at the other end.
    pub(crate) peer: String,
    /// Whether this end accepted the connection.
    pub(crate) accepted: bool,
    pub(crate) buffers: Arc<SocketBuffers>,
    pub(crate) state: Mutex<EndpointState>,
}

#[derive(Debug, Default)]
pub(crate) struct EndpointState {
    is_reset: bool,
    /// The wakers of the blocked reader and writer.
    wakers: [Option<Waker>; 2],
}

impl Endpoint {
    /// Makes all further reads and writes on this end fail with `ConnectionReset`.
    pub(crate) fn reset(&self) {
        let wakers = {
            let mut state = self.state.lock();
            state.is_reset = true;
            std::mem::take(&mut state.wakers)
        };
        wakers.into_iter().flatten().for_each(Waker::wake);
    }

    /// Index of the direction in which this end writes.
    pub(crate) fn direction(&self) -> usize {
        usize::from(self.accepted)
    }

    /// Fails if the connection was reset. Otherwise stores the task's waker, so that a reset wakes it.
    pub(crate) fn check(&self, half: usize, task: &TaskContext<'_>) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.is_reset {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        match &mut state.wakers[half] {
            Some(waker) if waker.will_wake(task.waker()) => {}
            waker => *waker = Some(task.waker().clone()),
        }
        Ok(())
    }
}
