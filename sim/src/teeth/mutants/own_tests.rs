//! What the changed code's own tests notice: those of its module, and for the post office those against the model.

use std::io::Read as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use serde::Deserialize;

use super::super::SWITCH;
use super::super::scratch::Scratch;

/// Tests that take longer than this hang.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Runs a program that may have 4 GB: a loop that does not end may well fill the machine.
const LIMITED: &str = "ulimit -v 4000000 && exec \"$0\" \"$@\"";
/// The module that the post office's model is about, and the program of tests against it.
const MODEL: (&str, &str) = ("post_office", "post_office_model");

/// The programs of tests that a scratch copy has.
pub(super) struct OwnTests {
    library: PathBuf,
    model: PathBuf,
}

/// A line of what cargo prints with `--message-format=json`, as far as it matters here.
#[derive(Deserialize)]
struct Built {
    target: Target,
    executable: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

impl OwnTests {
    /// Builds them.
    pub(super) fn build(scratch: &Scratch) -> Result<Self, String> {
        let mut command = scratch.cargo("test");
        command.args(["--no-run", "--package", "restante", "--lib", "--test", MODEL.1, "--message-format=json"]);
        let built = command.stderr(Stdio::inherit()).output().map_err(|e| format!("cargo cannot be started: {e}"))?;
        let lines = String::from_utf8_lossy(&built.stdout);
        let built: Vec<Built> = lines.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        // The command has the library's name.
        let program = |name: &str| {
            let is_it = |target: &Target| target.name == name && !target.kind.iter().any(|kind| kind == "bin");
            let mut programs = built.iter().filter(|built| is_it(&built.target));
            programs
                .find_map(|built| built.executable.clone())
                .ok_or_else(|| format!("the tests of {name} do not build"))
        };
        Ok(Self { library: program("restante")?, model: program(MODEL.1)? })
    }

    /// Whether the tests of a file's module fail with that mutant on, or do not end.
    pub(super) fn notice(&self, file: &str, number: Option<u32>) -> Result<bool, String> {
        let module = file.split('/').nth(1).unwrap_or_default().trim_end_matches(".rs");
        let run = |program: &PathBuf, filter: &str| {
            let failed = |error: std::io::Error| format!("{}: {error}", program.display());
            let mut command = Command::new("sh");
            command
                .args(["-c", LIMITED])
                .arg(program)
                .arg(filter)
                .env_remove(SWITCH)
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::null());
            if let Some(number) = number {
                command.env(SWITCH, format!("#{number}"));
            }
            let mut child = command.spawn().map_err(failed)?;
            let Some(mut out) = child.stdout.take() else { return Err("a child without output".to_owned()) };
            let (sender, ended) = mpsc::channel::<()>();
            let reading = std::thread::Builder::new().spawn(move || {
                let _ = out.read_to_end(&mut Vec::new());
                drop(sender);
            });
            let reading = reading.map_err(failed)?;
            let hangs = ended.recv_timeout(TIMEOUT) == Err(RecvTimeoutError::Timeout);
            if hangs {
                child.kill().map_err(failed)?;
            }
            let status = child.wait().map_err(failed)?;
            let _ = reading.join();
            Ok(hangs || !status.success())
        };
        Ok(run(&self.library, &format!("{module}::"))? || (module == MODEL.0 && run(&self.model, "")?))
    }
}
