//! Runs a program for one message, for `work` and `reply --exec`.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::process::Stdio;
use std::time::Duration;

use restante_client::Delivery;
use restante_proto::{Timestamp, limits};
use restante_runtime as runtime;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};

use crate::common::failure::{Exit, Failure};
use crate::common::output::{self, human_duration, human_size};
use crate::common::secrets;
use crate::local::parent::die_with_this_process;
use crate::local::process::describe_exit;

/// The exit code by which a program dead-letters its message at once. It is `EX_DATAERR` of `sysexits.h`.
pub const DEAD_LETTER_CODE: i32 = 65;

/// The variables that describe the message to a program.
pub const VARIABLES: [&str; 11] = [
    "RESTANTE_QUEUE",
    "RESTANTE_MESSAGE_ID",
    "RESTANTE_OFFSET",
    "RESTANTE_FROM",
    "RESTANTE_TOPIC",
    "RESTANTE_KEY",
    "RESTANTE_PRIORITY",
    "RESTANTE_TIMESTAMP",
    "RESTANTE_ATTEMPT",
    "RESTANTE_DELIVERY_COUNT",
    "RESTANTE_HEADERS",
];

/// A program and its arguments.
#[derive(Debug)]
pub struct Program {
    /// A path, or a name to find in `PATH`.
    pub path: OsString,
    pub arguments: Vec<OsString>,
    /// A run that takes longer is killed, and counts as a failed attempt.
    pub timeout: Option<Duration>,
    /// The queue that the messages come from, if any.
    pub queue: Option<String>,
}

/// What a run means for its message.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The program succeeded. Holds its stdout if that was captured.
    Succeeded(Vec<u8>),
    /// The attempt failed with this error.
    Retry(String),
    /// The program exited with [`DEAD_LETTER_CODE`].
    DeadLetter(String),
}

impl Program {
    /// Runs the program with the payload on stdin and the metadata in its environment. Its stderr, and its stdout unless
    /// `capture` is set, go to those of this process. Dropping the future kills the program's process group.
    ///
    /// # Errors
    /// If the program cannot be started, which would happen with any other message too.
    pub async fn run(&self, message: &Delivery, capture: bool) -> Result<Verdict, Failure> {
        let mut running =
            Running(self.command(message, capture).spawn().map_err(|error| {
                Failure::new(Exit::Failed, format!("cannot start {}: {error}", self.path.display()))
            })?);
        let mut stderr = Vec::new();
        let finishing = running.finish(&message.payload, &mut stderr);
        let finished = match self.timeout {
            Some(limit) => runtime::timeout(limit, finishing)
                .await
                .unwrap_or_else(|_| Err(format!("timed out after {}", human_duration(limit)))),
            None => finishing.await,
        };
        Ok(match finished {
            Ok((status, stdout)) if status.success() => Verdict::Succeeded(stdout),
            Ok((status, _)) if status.code() == Some(DEAD_LETTER_CODE) => {
                Verdict::DeadLetter(error_text(&describe_exit(status), &stderr))
            }
            Ok((status, _)) => Verdict::Retry(error_text(&describe_exit(status), &stderr)),
            Err(what) => Verdict::Retry(error_text(&what, &stderr)),
        })
    }

    fn command(&self, message: &Delivery, capture: bool) -> Command {
        let mut command = Command::new(&self.path);
        command.args(&self.arguments).stdin(Stdio::piped()).stderr(Stdio::piped());
        command.stdout(if capture { Stdio::piped() } else { Stdio::inherit() });
        for (name, value) in VARIABLES.into_iter().zip(self.environment(message)) {
            // A variable cannot hold NUL. Absent ones are removed, because this process may itself run under a worker.
            match value.filter(|value| !value.contains('\0')) {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        for name in secrets::VARIABLES {
            command.env_remove(name);
        }
        // In a group of its own, the program is not interrupted by a terminal's Ctrl-C, and can finish its message.
        command.process_group(0);
        // Otherwise the program could run alongside the next attempt at its message.
        die_with_this_process(&mut command);
        command
    }

    /// Returns the values of [`VARIABLES`].
    fn environment(&self, message: &Delivery) -> [Option<String>; VARIABLES.len()] {
        [
            self.queue.clone(),
            Some(message.message_id.to_string()),
            Some(message.offset.to_string()),
            Some(message.from.to_string()),
            message.topic.as_ref().map(ToString::to_string),
            message.key().map(str::to_owned),
            Some(message.priority.to_string()),
            Some(Timestamp::from(message.timestamp).to_string()),
            Some(message.attempt().to_string()),
            Some(message.delivery_count().to_string()),
            Some(output::json(&message.headers)),
        ]
    }
}

/// Tells the operator what has happened to an attempt at a message.
pub fn report(message: &Delivery, what: &str) {
    output::print_stderr(&format!(
        "offset {}, attempt {}: {}",
        message.offset,
        message.attempt(),
        output::printable(what)
    ));
}

/// A program whose process group is killed on drop, unless it has finished.
struct Running(Child);

impl Running {
    /// Feeds the program, and waits until it has closed its output and exited. Returns its status and captured stdout.
    async fn finish(
        &mut self,
        payload: &[u8],
        stderr_tail: &mut Vec<u8>,
    ) -> Result<(std::process::ExitStatus, Vec<u8>), String> {
        let (stdin, stdout, stderr) = (self.0.stdin.take(), self.0.stdout.take(), self.0.stderr.take());
        let feeding = async {
            if let Some(mut stdin) = stdin {
                // The program is free to ignore its stdin.
                drop(stdin.write_all(payload).await);
            }
            Ok(())
        };
        let ((), stdout, ()) = futures::try_join!(feeding, read_stdout(stdout), forward_stderr(stderr, stderr_tail))?;
        let status = self.0.wait().await.map_err(|error| format!("its exit status could not be read: {error}"))?;
        Ok((status, stdout))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The child has an id until it is reaped, and until then no other process group can have that id.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?))
            && let Err(error) = kill_process_group(group, Signal::KILL)
        {
            tracing::debug!(%error, "could not kill the program");
        }
    }
}

async fn read_stdout(stdout: Option<ChildStdout>) -> Result<Vec<u8>, String> {
    let mut captured = Vec::new();
    if let Some(stdout) = stdout {
        // The output may be endless, so read only one byte past the payload limit.
        let read = stdout.take(limits::PAYLOAD_BYTES_MAX as u64 + 1).read_to_end(&mut captured).await;
        read.map_err(|error| format!("its stdout could not be read: {error}"))?;
    }
    if captured.len() > limits::PAYLOAD_BYTES_MAX {
        let max = human_size(limits::PAYLOAD_BYTES_MAX as u64);
        return Err(format!("wrote more than {max}, the maximum payload size"));
    }
    Ok(captured)
}

/// Copies the program's stderr to that of this process, and keeps its end in `tail`.
async fn forward_stderr(stderr: Option<ChildStderr>, tail: &mut Vec<u8>) -> Result<(), String> {
    let Some(mut stderr) = stderr else { return Ok(()) };
    let mut buffer = vec![0; 8 << 10];
    loop {
        let read = stderr.read(&mut buffer).await.map_err(|error| format!("its stderr could not be read: {error}"))?;
        if read == 0 {
            return Ok(());
        }
        drop(io::stderr().write_all(&buffer[..read]));
        tail.extend_from_slice(&buffer[..read]);
        tail.drain(..tail.len().saturating_sub(2 * limits::ERROR_BYTES_MAX));
    }
}

/// Joins what happened with as much of the end of `stderr` as the cluster stores.
fn error_text(what: &str, stderr: &[u8]) -> String {
    let stderr = String::from_utf8_lossy(stderr);
    let stderr = stderr.trim();
    let room = limits::ERROR_BYTES_MAX.saturating_sub(what.len() + 2);
    match &stderr[stderr.ceil_char_boundary(stderr.len().saturating_sub(room))..] {
        "" => what.to_owned(),
        tail => format!("{what}: {tail}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_keeps_the_end_of_stderr_within_the_stored_size() {
        assert_eq!(error_text("failed", b" \n"), "failed");
        assert_eq!(error_text("failed", b"no such file\n"), "failed: no such file");
        let text = error_text("failed", format!("{}the cause", "€".repeat(200)).as_bytes());
        assert!(text.starts_with("failed: €") && text.ends_with("€the cause"), "{text}");
        assert!(text.len() <= limits::ERROR_BYTES_MAX);
    }
}
