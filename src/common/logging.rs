//! Log filtering and formatting.

use clap::{Args, ValueEnum};
use tracing_subscriber::EnvFilter;

use crate::common::failure::{Exit, Failure};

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
    /// Installs the global subscriber. Fails if the filter is invalid.
    pub fn start(&self, is_server: bool) -> Result<(), Failure> {
        // openraft logs every heartbeat at `info`.
        let filter = self.log.as_deref().unwrap_or(if is_server { "info,openraft=off" } else { "error" });
        let filter = EnvFilter::try_new(filter).map_err(|error| {
            Failure::new(Exit::Usage, format!("invalid log filter {filter:?}: {error}")).hint(
                "Use a level (error, warn, info, debug, trace) or a list like \
                     info,restante_broker::raft=debug.",
            )
        })?;
        let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
        // The subscriber reports write errors with `eprintln!`, which would panic in the logging task if stderr is
        // closed.
        let builder = builder.log_internal_errors(false);
        let started = match self.log_format {
            Format::Human => builder.with_ansi(console::colors_enabled_stderr()).with_target(false).try_init(),
            Format::Json => builder.json().flatten_event(true).try_init(),
        };
        started.map_err(|error| Failure::new(Exit::Failed, format!("cannot initialize logging: {error}")))
    }
}
