//! Imports the bridges of a `mosquitto.conf`.
//!
//! Only the operator can add a remote, and a bridge needs one. So the first run prints the remotes, and a later one creates the bridges.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use restante_client::{Client, Error};
use restante_proto::Name;
use restante_proto::bridge::{Bridge, RemoteInfo, RemoteKind};
use serde::Serialize;

use super::connections::{Translation, translate};
use super::plan::Counts;
use super::{Problem, config};
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::files::{self, Access};

#[derive(Debug, Args)]
pub struct BridgeArgs {
    /// A mosquitto.conf, whose connections become bridges once the servers have the remotes that the import prints
    #[arg(long, value_name = "FILE", group = "input")]
    config_file: Option<PathBuf>,
    /// Import only this connection; can be repeated
    #[arg(long = "connection", value_name = "NAME", requires = "config_file")]
    connections: Vec<String>,
    /// Where to write the password of each connection, as REMOTE.password. The default is the current directory
    #[arg(long, value_name = "DIR", requires = "config_file")]
    secrets_dir: Option<PathBuf>,
}

/// A remote that the servers need.
#[derive(Serialize)]
pub struct NeededRemote {
    pub name: Name,
    /// The value of `--remote`.
    pub settings: String,
    /// Whether the connected server has a remote of this name.
    pub exists: bool,
}

#[derive(Default)]
pub struct Outcome {
    pub remotes: Vec<NeededRemote>,
    pub counts: Counts,
    pub problems: Vec<Problem>,
    pub notes: Vec<String>,
}

/// The flags that apply to the whole import.
#[derive(Clone, Copy)]
pub struct Mode {
    pub dry_run: bool,
    pub overwrite: bool,
}

impl BridgeArgs {
    /// Returns `None` without `--config-file`.
    pub async fn import(&self, connection: &Connection, mode: Mode) -> Result<Option<Outcome>, Failure> {
        let Some(file) = &self.config_file else { return Ok(None) };
        let mut outcome = Outcome::default();
        let mut sections = config::read(file, &mut outcome.problems)?;
        if let Some(name) = self.connections.iter().find(|name| !sections.iter().any(|it| it.start.value == **name)) {
            return Err(Failure::new(Exit::Usage, format!("{} has no connection {name}", file.display())));
        }
        sections.retain(|it| self.connections.is_empty() || self.connections.contains(&it.start.value));

        let mut names = BTreeSet::new();
        let mut translations = Vec::new();
        for section in &sections {
            match translate(section, self.secrets_dir.as_deref().unwrap_or(Path::new(""))) {
                Ok(it) if names.insert(it.remote.clone()) => translations.push(it),
                Ok(it) => outcome.problems.push(section.start.problem(format!(
                    "this connection is skipped: an earlier one also becomes the remote {}; rename it",
                    it.remote
                ))),
                Err(problem) => outcome.problems.push(problem),
            }
        }
        for translation in &mut translations {
            outcome.problems.append(&mut translation.problems);
            outcome.notes.append(&mut translation.notes);
            outcome.store_password(translation, mode)?;
        }
        let stopped = "the import of the bridges is incomplete, and continues if you run it again";
        connection
            .with_client(async |client| outcome.apply(client, &translations, mode).await.context(stopped))
            .await?;
        Ok(Some(outcome))
    }
}

/// Why the bridges of `wanted` cannot use the server's remote of that name.
fn obstacle(wanted: &Translation<'_>, remote: Option<&RemoteInfo>, mode: Mode) -> Option<&'static str> {
    match remote {
        None => Some("is missing; give every server its --remote, stop Mosquitto, and import again"),
        Some(remote) if remote.kind != RemoteKind::Mqtt => Some("is a Restante cluster; rename the connection"),
        Some(remote) if !mode.overwrite && !remote.addresses.iter().any(|it| wanted.addresses.contains(it)) => {
            Some("has other addresses; --overwrite uses it nevertheless")
        }
        Some(_) => None,
    }
}

impl Outcome {
    fn store_password(&mut self, translation: &Translation<'_>, mode: Mode) -> Result<(), Failure> {
        let Some((file, password)) = &translation.password else { return Ok(()) };
        match file.exists().then(|| files::read(file)).transpose()? {
            Some(stored) if stored.trim_ascii() == password.as_bytes() => {}
            Some(_) if !mode.overwrite => {
                let message = format!("{} exists with another password; --overwrite replaces it", file.display());
                self.problems.push(translation.section.start.problem(message));
            }
            _ if mode.dry_run => {}
            _ => files::replace(file, &format!("{password}\n"), Access::Owner)?,
        }
        Ok(())
    }

    async fn apply(&mut self, client: &Client, translations: &[Translation<'_>], mode: Mode) -> Result<(), Error> {
        let remotes = client.remotes().await?;
        let existing = client.bridges().await?;
        for wanted in translations {
            let Translation { remote: name, section, .. } = wanted;
            let remote = remotes.iter().find(|remote| remote.name == *name);
            self.remotes.push(NeededRemote {
                name: name.clone(),
                settings: wanted.settings.clone(),
                exists: remote.is_some(),
            });
            if let Some(why) = obstacle(wanted, remote, mode) {
                self.counts.skipped += wanted.bridges.len() as u64;
                self.problems.push(section.start.problem(format!("its bridges are skipped: the remote {name} {why}")));
                continue;
            }
            for (name, bridge) in &wanted.bridges {
                let current = existing.iter().find(|it| it.name.as_str() == name).and_then(|it| it.definition.as_ref());
                if let Some(why) = self.put(client, (name, bridge), current, mode).await? {
                    self.counts.skipped += 1;
                    self.problems.push(section.start.problem(format!("bridge {name} is skipped: {why}")));
                }
            }
        }
        Ok(())
    }

    /// Creates or updates a bridge, and counts that. Otherwise returns why it is skipped.
    async fn put(
        &mut self,
        client: &Client,
        (name, bridge): (&str, &Bridge),
        current: Option<&Bridge>,
        mode: Mode,
    ) -> Result<Option<String>, Error> {
        // Mosquitto's file says nothing about the buffer, so a choice that was made since stays.
        let buffer = current.unwrap_or(bridge);
        let bridge = Bridge { max_bytes: buffer.max_bytes, when_full: buffer.when_full, ..bridge.clone() };
        let count = match current {
            Some(current) if *current == bridge => {
                self.counts.unchanged += 1;
                return Ok(None);
            }
            Some(_) if !mode.overwrite => {
                return Ok(Some("it exists with another definition; --overwrite replaces that".to_owned()));
            }
            Some(_) => &mut self.counts.updated,
            None => &mut self.counts.created,
        };
        if !mode.dry_run {
            match client.bridge(name).put(bridge).await {
                Err(Error::Rejected(code)) => return Ok(Some(code.to_string())),
                result => _ = result?,
            }
        }
        *count += 1;
        Ok(None)
    }
}
