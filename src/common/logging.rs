//! Log filtering and formatting.

use std::path::Path;

use clap::{Args, ValueEnum};
use restante_broker::AUDIT_TARGET;
use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, fmt};

use crate::common::failure::{Exit, Failure};
use crate::common::files;

/// Logging flags. Logs are written to stderr.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Logging")]
pub struct Logging {
    /// Log filter: a level (error, warn, info, debug, trace), or a list of TARGET=LEVEL
    ///
    /// The default is `info` for servers and `error` for other commands. Example: --log
    /// info,restante_broker::raft=debug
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

impl Logging {
    /// Installs the global subscriber. Audit events go to `audit_log`, whatever the filter, or else to the log. Fails if
    /// the filter is invalid or the file cannot be opened.
    pub fn start(&self, is_server: bool, audit_log: Option<&Path>) -> Result<(), Failure> {
        // openraft logs every heartbeat at `info`.
        let filter = self.log.as_deref().unwrap_or(if is_server { "info,openraft=off" } else { "error" });
        let mut filter = EnvFilter::try_new(filter).map_err(|error| {
            Failure::new(Exit::Usage, format!("invalid log filter {filter:?}: {error}")).hint(
                "Use a level (error, warn, info, debug, trace) or a list like \
                     info,restante_broker::raft=debug.",
            )
        })?;
        let audit = audit_log.map(files::open_private_log).transpose()?.map(|file| {
            let layer = fmt::layer().json().flatten_event(true).with_current_span(false).with_span_list(false);
            let layer = layer.with_target(false).with_writer(file).log_internal_errors(false);
            layer.with_filter(Targets::new().with_target(AUDIT_TARGET, Level::INFO))
        });
        if audit.is_some()
            && let Ok(directive) = format!("{AUDIT_TARGET}={}", LevelFilter::OFF).parse()
        {
            filter = filter.add_directive(directive);
        }
        // The layer reports write errors with `eprintln!`, which would panic in the logging task if stderr is closed.
        let log = fmt::layer().with_writer(std::io::stderr).log_internal_errors(false);
        let log = match self.log_format {
            Format::Human => log.with_ansi(console::colors_enabled_stderr()).with_target(false).boxed(),
            Format::Json => log.json().flatten_event(true).boxed(),
        };
        let layers: Vec<_> =
            [log.with_filter(filter).boxed()].into_iter().chain(audit.map(|layer| layer.boxed())).collect();
        let started = tracing_subscriber::registry().with(layers).try_init();
        started.map_err(|error| Failure::new(Exit::Failed, format!("cannot initialize logging: {error}")))
    }
}
