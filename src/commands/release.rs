//! `restante release`: shows which release of an application decides its queue settings and schedules, and rolls back.

use clap::{Args, Subcommand};
use restante_client::{Client, ErrorCode, ReleaseInfo};
use restante_http::json;
use restante_proto::Name;
use serde_json::json;

use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::Output;
use crate::common::table::{Align, render};

/// List application releases, and roll their declarations back.
///
/// Task workers declare queue settings and schedules for their release, and an older release does not undo those of a newer
/// one. It takes effect again when it has run for 2 minutes without a newer one, or when it is activated.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante release list
  restante release activate 1.4.0 --application shop")]
pub struct Release {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List application releases, oldest first
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Make a release the newest of its application. Its workers then declare its queue settings and schedules again
    Activate(Target),
    /// Forget a release. What it has declared stays, and it counts as new when one of its workers starts
    Delete(Target),
}

#[derive(Debug, Args)]
struct Target {
    /// The release's name or id
    release: Name,
    /// The application, if several have a release of that name
    #[arg(long, value_name = "NAME")]
    application: Option<Name>,
    #[command(flatten)]
    output: Output,
}

impl Release {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        let all = client.releases().await.context("cannot list the releases")?;
        match self {
            Self::List { output } => {
                let releases = all.iter().cloned().map(Into::into).collect();
                output.print(&json::Releases { releases, more: false }, |_| list(&all))
            }
            Self::Activate(target) => {
                let ReleaseInfo { id, name, .. } = target.find(&all)?;
                client.release(*id).activate().await.context(format!("cannot activate {name}"))?;
                target.output.print(&json!({ "action": "activated", "release": name.release, "id": id }), |_| {
                    format!("activated {name}; its workers declare it within 10 seconds, or when they start")
                })
            }
            Self::Delete(target) => {
                let ReleaseInfo { id, name, .. } = target.find(&all)?;
                client.release(*id).delete().await.context(format!("cannot delete {name}"))?;
                let deleted = json!({ "action": "deleted", "release": name.release, "id": id });
                target.output.print(&deleted, |_| format!("deleted {name}"))
            }
        }
    }
}

impl Target {
    fn find<'a>(&self, all: &'a [ReleaseInfo]) -> Result<&'a ReleaseInfo, Failure> {
        let Self { release, application, .. } = self;
        let named = all.iter().filter(|it| it.name.release == *release || it.id.to_string() == release.as_str());
        match Vec::from_iter(named.filter(|it| application.is_none() || it.name.application == *application))[..] {
            [one] => Ok(one),
            [] => Err(restante_client::Error::from(ErrorCode::NoSuchRelease))
                .context(format!("cannot find release {release}")),
            _ => Err(Failure::new(Exit::Usage, format!("several releases are named {release}"))
                .hint("Pass --application, or an id from `restante release list`.")),
        }
    }
}

fn list(releases: &[ReleaseInfo]) -> String {
    if releases.is_empty() {
        return "no releases; task workers announce theirs when they start\n".to_owned();
    }
    let row = |ReleaseInfo { id, name, created_at, superseded_by, pending, .. }: &ReleaseInfo| {
        let state = match superseded_by {
            Some(newer) => format!("superseded by {newer}"),
            None if *pending => "waiting for a worker to declare it".to_owned(),
            None => "in effect".to_owned(),
        };
        let application = name.application.as_deref().unwrap_or("-").to_owned();
        [application, name.release.to_string(), id.to_string(), created_at.to_string(), state]
    };
    let columns = ["APPLICATION", "RELEASE", "ID", "FIRST SEEN", "STATE"].map(|title| (title, Align::Left));
    render(columns, &releases.iter().map(row).collect::<Vec<_>>())
}
