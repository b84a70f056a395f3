//! `restante prepare`, and the check with which a server refuses a directory that is not prepared.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use restante_proto::Name;
use restante_runtime::RealDisk;
use restante_storage::{Addresses, Intent, OpenError, PREPARED_FILE, Preparation};

use crate::commands::serve::location::DEFAULT_DATA;
use crate::common::failure::{Exit, Failure};
use crate::common::{files, output};

/// Prepare an empty data directory for a server.
///
/// An empty directory may be a new disk, or a mount point whose volume is missing. So a server with --require-prepared
/// starts only on a directory that has data, or that this command has marked for it. Run it once for each new disk, on the
/// server's machine and with the volume mounted. Never run it automatically before a start.
///
/// It changes no directory that has data. A server that is waiting to bootstrap or join may keep running.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante prepare --config /etc/restante/restante.toml
  restante prepare --name b --data /var/lib/restante
  kubectl exec restante-0 -- restante prepare --new-cluster")]
pub struct Prepare {
    /// Data directory; created if missing
    #[arg(long, value_name = "DIR", env = "RESTANTE_DATA", default_value = DEFAULT_DATA)]
    data: PathBuf,
    /// Name of this server [default: the one in the data directory]
    #[arg(long, env = "RESTANTE_NAME", value_parser = Name::server)]
    name: Option<Name>,
    /// Allow a new, empty cluster although the object store holds an earlier one. Needed on the first server by name
    #[arg(long)]
    new_cluster: bool,
}

impl Prepare {
    pub fn run(&self) -> Result<(), Failure> {
        let data = self.data.display();
        let recorded = || Some(Addresses::read(&RealDisk::read_only(&self.data).ok()?)?.name);
        let Some(server) = self.name.clone().or_else(recorded) else {
            return Err(Failure::new(Exit::Usage, format!("--name is needed to tell which server {data} is for")));
        };
        if !is_empty(&RealDisk::new(&self.data).map_err(failed)?)? {
            return Err(Failure::new(Exit::DirectoryInUse, format!("{data} has data, so it needs no preparation"))
                .hint("Nothing was changed. To replace the data, stop the server and move the data away first."));
        }
        let intent = if self.new_cluster { Intent::NewCluster } else { Intent::NewDisk };
        files::prepare_data(&self.data, &Preparation { server: server.clone(), intent })?;
        let mut text = format!("Prepared {data} for the server {server}.\n");
        // A mark under a mount point would later pass a missing volume for a new disk.
        if files::mount_point_of(&self.data).is_some_and(|it| it == Path::new("/")) {
            text.push_str(&format!(
                "It is on the root file system. If it belongs on a volume, delete {data}/{PREPARED_FILE}, mount the volume, \
                 and run this again.\n"
            ));
        }
        output::print(&text)
    }
}

fn failed(error: io::Error) -> Failure {
    Failure::new(Exit::Failed, error.to_string())
}

/// Whether the directory has no data. Fails if it is another program's.
fn is_empty(disk: &RealDisk) -> Result<bool, Failure> {
    Preparation::is_needed(disk).map_err(|error| match error {
        OpenError::Io(error) => failed(error),
        other => Failure::new(Exit::DirectoryInUse, other.to_string()),
    })
}

/// Opens the directory `data`, if it has data or was prepared for the server `name`. Otherwise it changes nothing.
///
/// `configured` is the directory in the config file, which `--data` may have overridden.
pub fn open_prepared(data: &Path, name: &Name, configured: Option<&Path>) -> Result<RealDisk, Failure> {
    use_first_start(configured.unwrap_or(data), data, name)?;
    let refuse = |reason: String| {
        let data = data.display();
        Failure::new(Exit::DirectoryInUse, format!("the data directory {data} {reason}")).hint(format!(
            "If {name} has run before, its volume is probably not mounted: mount it, or correct --data.\n\
             Only if the server or its disk is new, run `restante prepare --name {name} --data {data}`."
        ))
    };
    let disk = match RealDisk::existing(data) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(refuse("does not exist".to_owned()));
        }
        opened => opened.map_err(failed)?,
    };
    if !is_empty(&disk)? {
        return Ok(disk);
    }
    match Preparation::read(&disk).map_err(failed)? {
        Some(Preparation { server, .. }) if server == *name => Ok(disk),
        Some(Preparation { server, .. }) => {
            Err(refuse(format!("was prepared for the server {server}, not for {name}")))
        }
        None => Err(refuse("is empty, and was not prepared".to_owned())),
    }
}

/// Marks the directory `data` if this is the first start of a folder from `restante init` or `restante cert issue server`, whose
/// config file names the directory `configured`.
///
/// The folder's preparation is used up even if `data` needs none, or it would later pass an empty mount point.
fn use_first_start(configured: &Path, data: &Path, name: &Name) -> Result<(), Failure> {
    let Some(preparation) = files::take_first_start(configured, name) else { return Ok(()) };
    files::create_for_data(data)?;
    let disk = RealDisk::existing(data).map_err(failed)?;
    if is_empty(&disk)? && Preparation::read(&disk).map_err(failed)?.is_none() {
        files::prepare_data(data, &preparation)?;
    }
    Ok(())
}
