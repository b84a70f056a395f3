//! A connection's received frames, and reading ahead of those that wait under backpressure.
//!
//! Consumers and producers share a connection. If reading simply paused while a send waits, an ack or a purge would wait
//! for every send before it, although it is what frees resources.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;

use bytes::Bytes;
use restante_broker::raft::link::FrameReader;
use restante_broker::{Overtake, Pipeline};
use restante_proto::request::command;
use restante_proto::wire::frame::Frame;

/// The frames of a connection, in order, without those that overtook.
pub(crate) struct Input {
    pub socket: FrameReader,
    /// Frames that were read ahead. They precede those in `socket`. Reading ahead stops at a command that blocks later
    /// ones, so only the last of them can still overtake or block.
    parked: VecDeque<Frame>,
    /// The memory that `parked` holds.
    parked_bytes: usize,
}

impl Input {
    pub fn new(socket: FrameReader) -> Self {
        Self { socket, parked: VecDeque::new(), parked_bytes: 0 }
    }

    /// Returns the next frame if it has been received completely.
    pub fn buffered(&mut self) -> io::Result<Option<Frame>> {
        match self.parked.pop_front() {
            Some(frame) => {
                self.parked_bytes -= memory_of(&frame);
                Ok(Some(frame))
            }
            None => {
                self.parked.shrink_to_fit();
                self.socket.buffered()
            }
        }
    }

    /// Removes and submits the commands that may overtake, from `run` and then from the parked frames that follow it.
    /// Returns whether later commands may overtake too.
    pub fn overtake(&mut self, pipeline: &Pipeline, run: &mut Vec<Bytes>) -> bool {
        let mut is_open = true;
        run.retain(|command| keeps_its_place(pipeline, command, &mut is_open));
        let overtakes =
            |frame: &mut Frame| frame.kind == command::KIND && !keeps_its_place(pipeline, &frame.payload, &mut is_open);
        if let Some(frame) = self.parked.pop_back_if(overtakes) {
            self.parked_bytes -= memory_of(&frame);
        }
        is_open
    }

    /// Reads on while `waiting_bytes` of earlier commands wait, submits the commands that may overtake, and parks the
    /// other frames. Cancel-safe. It stalls at the pipeline's read-ahead limit, and at an error or the end of the
    /// input, which the next regular read reports.
    pub async fn read_ahead(&mut self, pipeline: &Pipeline, waiting_bytes: usize) -> Infallible {
        let mut is_open = true;
        while is_open {
            match self.socket.buffered() {
                Ok(Some(frame)) => {
                    if frame.kind != command::KIND || keeps_its_place(pipeline, &frame.payload, &mut is_open) {
                        self.parked_bytes += memory_of(&frame);
                        self.parked.push_back(frame);
                    }
                }
                Ok(None) => {
                    let room = pipeline.read_ahead_bytes().saturating_sub(waiting_bytes + self.parked_bytes);
                    let length = self.socket.frame_len();
                    let buffered = self.socket.buffered_len();
                    is_open = length <= room
                        && buffered < room
                        && self.socket.read_more(room - buffered).await.is_ok_and(|is_more| is_more);
                    pipeline.input_received();
                }
                Err(_) => break,
            }
        }
        std::future::pending().await
    }
}

fn memory_of(frame: &Frame) -> usize {
    size_of::<Frame>() + frame.payload.len()
}

/// Lets `command` overtake if it may, and returns whether it did not. Clears `is_open` once no later command may.
fn keeps_its_place(pipeline: &Pipeline, command: &[u8], is_open: &mut bool) -> bool {
    let result = if *is_open { pipeline.overtake(command) } else { Overtake::Blocks };
    *is_open = result != Overtake::Blocks;
    result != Overtake::Submitted
}
