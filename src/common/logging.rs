//! Log filtering and formatting.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, ValueEnum};
use parking_lot::Mutex;
use restante_broker::AUDIT_TARGET;
use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, Registry, fmt, reload};

use crate::common::failure::{Exit, Failure};
use crate::common::files;

/// Logging flags. Logs are written to stderr.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Logging")]
pub struct Logging {
    /// Log filter: a level (error, warn, info, debug, trace), or a list of TARGET=LEVEL
    ///
    /// The default is `info` for servers and `error` for other commands. Example: --log
    /// info,restante_broker::raft=debug. The Raft library logs only if the filter names it, as in openraft=info
    #[arg(long, value_name = "FILTER", env = "RESTANTE_LOG", global = true)]
    pub log: Option<String>,
    /// Log output format
    #[arg(long, value_name = "FORMAT", env = "RESTANTE_LOG_FORMAT", default_value = "human", global = true)]
    pub log_format: Format,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One line of text per event
    Human,
    /// One JSON object per line
    Json,
}

impl Format {
    /// Returns the corresponding `--log-format` value.
    pub fn as_argument(self) -> &'static str {
        match self {
            Self::Human => "human",
            Self::Json => "json",
        }
    }
}

/// Every log target starts with one of these.
const TARGETS: [&str; 3] = ["restante", "openraft", AUDIT_TARGET];

/// The logs of this process.
pub struct Logs {
    filter: reload::Handle<Targets, Registry>,
    audit: Option<Arc<AuditLog>>,
}

impl Logs {
    /// Replaces the filter by one from [`Logging::filter`].
    pub fn set_filter(&self, filter: Targets) {
        // This fails only if the subscriber is gone, and the global one never is.
        let _ = self.filter.reload(without_audit(filter, self.audit.is_some()));
    }

    /// Opens the audit log's path again, which creates a new file if the old one was moved away.
    pub fn reopen_audit_log(&self) -> Result<(), Failure> {
        if let Some(audit) = &self.audit {
            *audit.file.lock() = files::open_private_log(&audit.path)?;
        }
        Ok(())
    }
}

struct AuditLog {
    path: PathBuf,
    file: Mutex<File>,
}

impl Write for &AuditLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.lock().write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Keeps audit events out of the log if they have their own file.
fn without_audit(filter: Targets, has_file: bool) -> Targets {
    if has_file { filter.with_target(AUDIT_TARGET, LevelFilter::OFF) } else { filter }
}

impl Logging {
    /// Parses the filter.
    pub fn filter(&self, is_server: bool) -> Result<Targets, Failure> {
        let filter = self.log.as_deref().unwrap_or(if is_server { "info" } else { "error" });
        let invalid = |problem: String| {
            Failure::new(Exit::Usage, format!("invalid log filter {filter:?}: {problem}"))
                .hint("Use a level (error, warn, info, debug, trace) or a list like info,restante_broker::raft=debug.")
        };
        // A misspelled level would count as a target, and turn off everything else.
        let is_misspelled = |word: &&str| {
            !word.contains('=')
                && word.parse::<LevelFilter>().is_err()
                && !TARGETS.iter().any(|target| word.starts_with(target))
        };
        let directives: Vec<&str> = filter.split(',').map(str::trim).filter(|word| !word.is_empty()).collect();
        if let Some(word) = directives.iter().copied().find(is_misspelled) {
            return Err(invalid(format!("{word:?} is not a level")));
        }
        if let Some(word) = directives.iter().find(|word| word.starts_with('=') || word.contains('[')) {
            return Err(invalid(format!("{word:?} is not TARGET=LEVEL")));
        }
        let targets = directives.join(",").parse::<Targets>().map_err(|error| invalid(error.to_string()))?;
        // openraft warns of every message that a stopped server does not get, and logs errors as it shuts down. The server
        // reports what matters of that itself.
        let names_openraft = targets.iter().any(|(target, _)| target == "openraft");
        Ok(if names_openraft { targets } else { targets.with_target("openraft", LevelFilter::OFF) })
    }

    /// Installs the global subscriber. Audit events go to `audit_log`, whatever the filter, or else to the log. Fails if
    /// the filter is invalid or the file cannot be opened.
    pub fn start(&self, is_server: bool, audit_log: Option<&Path>) -> Result<Logs, Failure> {
        let (filter, handle) = reload::Layer::new(without_audit(self.filter(is_server)?, audit_log.is_some()));
        let open = |path: &Path| {
            files::open_private_log(path)
                .map(|file| Arc::new(AuditLog { path: path.to_owned(), file: Mutex::new(file) }))
        };
        let logs = Logs { filter: handle, audit: audit_log.map(open).transpose()? };
        let audit = logs.audit.clone().map(|file| {
            let layer = fmt::layer().json().flatten_event(true).with_current_span(false).with_span_list(false);
            let layer = layer.with_target(false).with_writer(file).log_internal_errors(false);
            layer.with_filter(Targets::new().with_target(AUDIT_TARGET, Level::INFO))
        });
        // The layer reports write errors with `eprintln!`, which would panic in the logging task if stderr is closed.
        let log = fmt::layer().with_writer(std::io::stderr).log_internal_errors(false);
        let log = match self.log_format {
            Format::Human => log.with_ansi(console::colors_enabled_stderr()).with_target(false).boxed(),
            Format::Json => log.json().flatten_event(true).boxed(),
        };
        let layers: Vec<_> =
            [log.with_filter(filter).boxed()].into_iter().chain(audit.map(|layer| layer.boxed())).collect();
        let started = tracing_subscriber::registry().with(layers).try_init();
        started.map_err(|error| Failure::new(Exit::Failed, format!("cannot initialize logging: {error}")))?;
        Ok(logs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openraft_logs_only_if_it_is_named() {
        let logs = |text: &str| {
            let filter = Logging { log: Some(text.to_owned()), log_format: Format::Human }.filter(true);
            filter.is_ok_and(|it| it.would_enable("openraft::core", &Level::WARN))
        };
        assert_eq!(
            ["warn", "debug", "info,openraft=warn", "openraft::core=info"].map(logs),
            [false, false, true, true]
        );
    }

    #[test]
    fn filter_that_would_silence_the_log_is_rejected() {
        let filter = |text: &str| Logging { log: Some(text.to_owned()), log_format: Format::Human }.filter(true);
        for bad in ["inof", "=info", "restante[x", "restante[a]=debug", "restante=loud"] {
            assert!(filter(bad).is_err(), "{bad}");
        }
        assert!(filter("warn, restante=debug,").is_ok_and(|it| it.would_enable("restante_http", &Level::DEBUG)));
    }
}
