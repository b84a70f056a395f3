//! Runs a program for one message, for `work` and `reply --exec`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use restante_client::Delivery;
use restante_proto::{Name, Timestamp, limits};
use restante_runtime as runtime;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use tokio::sync::SetOnce;

use crate::common::failure::{Exit, Failure};
use crate::common::output::{self, human_duration, human_size};
use crate::common::{secrets, values};
use crate::local::parent::die_with_this_process;
use crate::local::process::describe_exit;
use crate::local::subprocesses::Groups;

/// The exit code by which a program dead-letters its message at once. It is `EX_DATAERR` of `sysexits.h`.
const DEAD_LETTER_CODE: i32 = 65;
/// The exit code by which a program postpones its message without spending an attempt. It is `EX_TEMPFAIL`.
const POSTPONE_CODE: i32 = 75;
/// The exit code by which a program leaves its job to another worker. It is the first after those of `sysexits.h`, which
/// programs already use for failures that should be retried.
const DECLINE_CODE: i32 = 79;
/// How long a message is postponed unless the program prints a duration.
pub const POSTPONE_DEFAULT: Duration = Duration::from_secs(10);

/// The variables that describe the message to a program.
pub const VARIABLES: [&str; 15] = [
    "RESTANTE_QUEUE",
    "RESTANTE_JOB_ID",
    "RESTANTE_MESSAGE_ID",
    "RESTANTE_OFFSET",
    "RESTANTE_FROM",
    "RESTANTE_TOPIC",
    "RESTANTE_KEY",
    "RESTANTE_GROUP",
    "RESTANTE_PRIORITY",
    "RESTANTE_TIMESTAMP",
    "RESTANTE_ATTEMPT",
    "RESTANTE_DELIVERY_COUNT",
    "RESTANTE_HEADERS",
    "RESTANTE_TASK",
    "RESTANTE_DEPENDENCIES",
];

/// A program and its arguments.
#[derive(Debug, Default)]
pub struct Program {
    /// A path, or a name to find in `PATH`.
    pub path: OsString,
    pub arguments: Vec<OsString>,
    /// A run that takes longer is terminated, and counts as a failed attempt.
    pub timeout: Option<Duration>,
    /// The time between SIGTERM and SIGKILL.
    pub kill_after: Duration,
    /// Once this is set, runs that are being terminated are killed at once.
    pub kills_at_once: SetOnce<()>,
}

/// The message that a program is run for.
#[derive(Debug, Clone, Copy)]
pub struct Input<'a> {
    pub message: &'a Delivery,
    /// The queue that the message comes from, if any.
    pub queue: Option<&'a Name>,
    /// The file with the job's dependencies, if the program gets one.
    pub dependencies: Option<&'a Path>,
    pub stdout: Stdout,
    /// Receives the program's process id once it has started.
    pub pid: Option<&'a Cell<Option<u32>>>,
}

/// What becomes of a program's stdout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stdout {
    /// It becomes a message, so the run fails if it exceeds the maximum payload size.
    Payload,
    /// It is copied to the stdout of this process, and may have any size. Its end is kept: all of it, or else more than
    /// [`limits::JOB_RESULT_BYTES_MAX`].
    Printed,
}

/// What a run means for its message.
#[derive(Debug, PartialEq, Eq)]
pub enum Exited {
    /// The program succeeded, with this stdout.
    Succeeded(Vec<u8>),
    /// The attempt failed with this error.
    Failed(String),
    /// The program exited with [`DEAD_LETTER_CODE`].
    DeadLetter(String),
    /// The program exited with [`POSTPONE_CODE`].
    Postponed(Duration),
    /// The program exited with [`DECLINE_CODE`].
    Declined(String),
    /// The program was terminated at the caller's request.
    Terminated,
}

impl Program {
    /// Runs the program with the payload on stdin and the metadata in its environment. Its stderr is copied to that of
    /// this process.
    ///
    /// Once `stop` completes or the timeout ends, it and its subprocesses get SIGTERM, and SIGKILL after
    /// [`Self::kill_after`]. This returns only when they are gone. Dropping the future kills its process group at once.
    ///
    /// # Errors
    /// If the program cannot be started, which would happen with any other message too.
    pub async fn run(&self, input: Input<'_>, stop: impl Future) -> Result<Exited, Failure> {
        let cannot_start = |error| Failure::new(Exit::Failed, format!("cannot start {}: {error}", self.path.display()));
        let mut running = Running(self.command(input).spawn().map_err(cannot_start)?);
        if let Some(pid) = input.pid {
            pid.set(running.0.id());
        }
        let mut groups = Groups::new(running.group());
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let ended = {
            let mut finishing = pin!(running.finish(input, &mut stdout, &mut stderr));
            let timeout = async {
                let Some(limit) = self.timeout else { return std::future::pending().await };
                runtime::sleep(limit).await;
                format!("timed out after {}", human_duration(limit))
            };
            let ended = tokio::select! {
                biased;
                finished = &mut finishing => Ok(finished),
                _ = stop => Err(None),
                error = timeout => Err(Some(error)),
            };
            if ended.is_err() {
                groups.signal(Signal::TERM).await;
                tokio::select! {
                    biased;
                    _ = self.kills_at_once.wait() => {}
                    _ = runtime::timeout(self.kill_after, finishing) => {}
                }
            }
            ended
        };
        if !matches!(ended, Ok(Ok(_))) {
            // The program may be reaped already, but its id is not reused while a process that it started is in its group.
            drop(futures::join!(groups.kill(), running.0.wait()));
        }
        Ok(match ended {
            Ok(Ok(status)) => match status.code() {
                Some(0) => Exited::Succeeded(stdout),
                Some(POSTPONE_CODE) => Exited::Postponed(requested_delay(&stdout).unwrap_or(POSTPONE_DEFAULT)),
                Some(DEAD_LETTER_CODE) => Exited::DeadLetter(error_text(&describe_exit(status), &stderr)),
                Some(DECLINE_CODE) => {
                    Exited::Declined(decline_reason(&stderr).unwrap_or_else(|| describe_exit(status)))
                }
                _ => Exited::Failed(error_text(&describe_exit(status), &stderr)),
            },
            Ok(Err(what)) | Err(Some(what)) => Exited::Failed(error_text(&what, &stderr)),
            Err(None) => Exited::Terminated,
        })
    }

    fn command(&self, input: Input<'_>) -> Command {
        let mut command = Command::new(&self.path);
        command.args(&self.arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        for (name, value) in VARIABLES.into_iter().zip(environment(input)) {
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
}

/// Returns the values of [`VARIABLES`].
fn environment(Input { message, queue, dependencies, .. }: Input<'_>) -> [Option<String>; VARIABLES.len()] {
    [
        queue.map(ToString::to_string),
        queue.map(|_| message.message_id.to_string()),
        Some(message.message_id.to_string()),
        Some(message.offset.to_string()),
        Some(message.from.to_string()),
        message.topic.as_ref().map(ToString::to_string),
        message.key().map(str::to_owned),
        message.group().map(str::to_owned),
        Some(message.priority.to_string()),
        Some(Timestamp::from(message.timestamp).to_string()),
        Some(message.attempt().to_string()),
        Some(message.delivery_count().to_string()),
        Some(output::json(&header_object(&message.headers))),
        message.task().map(str::to_owned),
        dependencies.map(|path| path.display().to_string()),
    ]
}

/// The headers as HTTP and `--json` show them: the values of a repeated name are separated by commas.
fn header_object(headers: &[(String, String)]) -> BTreeMap<&str, String> {
    let mut object = BTreeMap::<&str, String>::new();
    for (name, value) in headers {
        object.entry(name).and_modify(|values| values.extend([", ", value])).or_insert_with(|| value.clone());
    }
    object
}

/// The duration on the last line of `stdout`, if that is all that the line has.
fn requested_delay(stdout: &[u8]) -> Option<Duration> {
    values::duration(String::from_utf8_lossy(stdout).lines().next_back()?.trim()).ok()
}

/// The last line of `stderr`, because the cluster stores only the start of a decline's reason.
fn decline_reason(stderr: &[u8]) -> Option<String> {
    String::from_utf8_lossy(stderr).trim().lines().next_back().map(str::to_owned)
}

/// A program whose process group is killed on drop, unless it has finished.
struct Running(Child);

impl Running {
    /// The id of its process group, until the program is reaped.
    fn group(&self) -> Option<Pid> {
        Pid::from_raw(i32::try_from(self.0.id()?).ok()?)
    }

    /// Feeds the program, and waits until it has closed its output and exited.
    async fn finish(
        &mut self,
        input: Input<'_>,
        kept_stdout: &mut Vec<u8>,
        kept_stderr: &mut Vec<u8>,
    ) -> Result<ExitStatus, String> {
        let (Some(mut stdin), Some(stdout), Some(stderr)) =
            (self.0.stdin.take(), self.0.stdout.take(), self.0.stderr.take())
        else {
            unreachable!("all three are pipes")
        };
        let feeding = async move {
            // The program is free to ignore its stdin.
            drop(stdin.write_all(&input.message.payload).await);
            Ok(())
        };
        let reading = async {
            match input.stdout {
                Stdout::Payload => read_payload(stdout, kept_stdout).await,
                Stdout::Printed => {
                    forward(stdout, tokio::io::stdout(), kept_stdout, limits::JOB_RESULT_BYTES_MAX + 1).await
                }
            }
        };
        futures::try_join!(
            feeding,
            reading,
            forward(stderr, tokio::io::stderr(), kept_stderr, limits::ERROR_BYTES_MAX)
        )?;
        self.0.wait().await.map_err(|error| format!("its exit status could not be read: {error}"))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.group().map(|group| kill_process_group(group, Signal::KILL)) {
            tracing::debug!(%error, "could not kill the program");
        }
    }
}

async fn read_payload(stdout: impl AsyncRead + Unpin, payload: &mut Vec<u8>) -> Result<(), String> {
    // The output may be endless, so read only one byte past the payload limit.
    let read = stdout.take(limits::PAYLOAD_BYTES_MAX as u64 + 1).read_to_end(payload).await;
    if read.map_err(|error| format!("its output could not be read: {error}"))? > limits::PAYLOAD_BYTES_MAX {
        let max = human_size(limits::PAYLOAD_BYTES_MAX as u64);
        return Err(format!("wrote more than {max}, the maximum payload size"));
    }
    Ok(())
}

/// Copies an output of the program to one of this process, and keeps at least its last `kept_bytes` in `tail`.
///
/// The writes are asynchronous, so that a slow reader holds up only the program, and not the extension of leases.
async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    tail: &mut Vec<u8>,
    kept_bytes: usize,
) -> Result<(), String> {
    let mut buffer = vec![0; 16 << 10];
    loop {
        let read = from.read(&mut buffer).await.map_err(|error| format!("its output could not be read: {error}"))?;
        if read == 0 {
            return Ok(());
        }
        tail.extend_from_slice(&buffer[..read]);
        if tail.len() > 2 * kept_bytes {
            tail.drain(..tail.len() - kept_bytes);
        }
        // A job does not fail because nobody reads the worker's output.
        drop(to.write_all(&buffer[..read]).await);
        drop(to.flush().await);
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
    fn only_a_duration_on_the_last_line_is_a_delay() {
        assert_eq!(requested_delay(b"calling\n90s\n"), Some(Duration::from_secs(90)));
        assert!(
            [&b""[..], b"90s\ndone\n", b"retry in 90s", b"90"].into_iter().all(|text| requested_delay(text).is_none())
        );
    }

    #[test]
    fn error_keeps_the_end_of_stderr_within_the_stored_size() {
        assert_eq!(error_text("failed", b" \n"), "failed");
        assert_eq!(error_text("failed", b"no such file\n"), "failed: no such file");
        let text = error_text("failed", format!("{}the cause", "€".repeat(limits::ERROR_BYTES_MAX)).as_bytes());
        assert!(text.starts_with("failed: €") && text.ends_with("€the cause"), "{text}");
        assert!(text.len() <= limits::ERROR_BYTES_MAX);
    }
}
