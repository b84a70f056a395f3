//! The flags that name a server and say where it is, and the defaults that its data directory supplies.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use restante_proto::{Name, ServerAddress};
use restante_runtime::RealDisk;
use restante_storage::{Addresses, DataDirectory};

use crate::common::failure::{Exit, Failure};
use crate::common::output::joined;
use crate::common::values::{self, ClusterList};

/// The data directory of a server that is given none.
pub const DEFAULT_DATA: &str = "restante-server-data";
const DEFAULT_NAME: &str = "a";
const DEFAULT_ADDRESS: &str = "127.0.0.1:8080";

#[derive(Debug, Args)]
pub struct Location {
    /// Data directory; created if missing
    #[arg(long, value_name = "DIR", env = "RESTANTE_DATA", default_value = DEFAULT_DATA)]
    pub data: PathBuf,
    /// Name of this server [default: the one in the data directory, or `a` for a new single server]
    #[arg(long, env = "RESTANTE_NAME", value_parser = Name::server)]
    name: Option<Name>,
    /// Address to listen on, as HOST:PORT [default: --advertise]
    #[arg(long, value_name = "ADDRESS", env = "RESTANTE_LISTEN", value_parser = values::address)]
    pub listen: Option<String>,
    /// Address at which clients and other servers reach this one [default: its address in --cluster, --listen, the one
    /// in the data directory, or 127.0.0.1:8080]
    #[arg(long, value_name = "ADDRESS", env = "RESTANTE_ADVERTISE", value_parser = advertised)]
    advertise: Option<String>,
    /// All servers of the cluster, as NAME=HOST:PORT,… [default: those in the data directory, or only this server]
    #[arg(long, value_name = "SERVERS", env = "RESTANTE_CLUSTER")]
    pub cluster: Option<ClusterList>,
}

/// What a data directory says about its server. It is read without the lock.
#[derive(Debug, Default)]
pub struct Stored {
    pub addresses: Option<Addresses>,
    /// The server that the data belongs to.
    owner: Option<Name>,
    pub has_cluster_data: bool,
}

impl Stored {
    /// Reads the directory. Blocks.
    pub fn read(disk: &RealDisk) -> Self {
        Self {
            addresses: Addresses::read(disk),
            owner: DataDirectory::peek_identity(disk).map(|identity| identity.name),
            has_cluster_data: DataDirectory::has_cluster_data(disk).unwrap_or(true),
        }
    }
}

/// A server's name and addresses, with all defaults applied.
#[derive(Debug)]
pub struct Resolved {
    pub name: Name,
    pub listen: String,
    pub cluster: Vec<ServerAddress>,
}

fn usage(text: String) -> Failure {
    Failure::new(Exit::Usage, text)
}

/// Returns the port of an address that stands for all interfaces, such as `0.0.0.0:8080`.
fn wildcard_port(address: &str) -> Option<u16> {
    address.parse::<SocketAddr>().ok().filter(|address| address.ip().is_unspecified()).map(|address| address.port())
}

/// Returns an address at which this machine reaches a server that listens on `listen`.
pub fn local_address(listen: &str) -> String {
    wildcard_port(listen).map_or_else(|| listen.to_owned(), |port| format!("127.0.0.1:{port}"))
}

fn advertised(text: &str) -> Result<String, String> {
    match wildcard_port(text) {
        Some(_) => Err(format!("{text} is for --listen; give the address that other machines connect to")),
        None => values::address(text),
    }
}

impl Location {
    /// The server that has last used the directory `data`.
    pub fn of_data(data: PathBuf) -> Self {
        Self { data, name: None, listen: None, advertise: None, cluster: None }
    }

    /// Reads the data directory. One that is unreadable counts as empty here, and is reported when it is opened.
    pub fn stored(&self) -> Stored {
        RealDisk::read_only(&self.data).map_or_else(|_| Stored::default(), |disk| Stored::read(&disk))
    }

    /// Combines the flags with what is `stored`. Flags take precedence.
    pub fn resolve(&self, stored: &Stored) -> Result<Resolved, Failure> {
        let name = self.name(stored)?;
        let (cluster, address) = match &self.cluster {
            Some(ClusterList(cluster)) => (cluster.clone(), self.listed_address(&name, cluster)?),
            None => {
                let last = stored.addresses.as_ref().filter(|last| last.name == name);
                // A guessed address would be announced to the cluster. Another server's data gets its own error later.
                if last.is_none() && stored.has_cluster_data && stored.owner.as_ref().is_none_or(|owner| *owner == name)
                {
                    return Err(usage(format!("{} does not record the servers of its cluster", self.data.display()))
                        .hint("Start the server with --cluster once. It records them from then on."));
                }
                let address = self.unlisted_address(last);
                let others = last.iter().flat_map(|last| &last.cluster).filter(|server| server.name != name);
                let own = ServerAddress { name: name.clone(), address: address.clone() };
                (others.cloned().chain([own]).collect(), address)
            }
        };
        Ok(Resolved { name, listen: self.listen.clone().unwrap_or(address), cluster })
    }

    /// Whether `--advertise` or `--cluster` gives this server an address.
    pub fn has_address(&self) -> bool {
        self.advertise.is_some() || self.cluster.is_some()
    }

    /// Takes the first server of `--cluster` if nothing says which one this is, as in a config file that all share.
    pub fn assume_name(&mut self) {
        if self.name(&self.stored()).is_err() {
            self.name = self.cluster.as_ref().and_then(|cluster| cluster.0.first()).map(|first| first.name.clone());
        }
    }

    fn name(&self, stored: &Stored) -> Result<Name, Failure> {
        if let Some(name) = self.name.as_ref().or(stored.owner.as_ref()) {
            return Ok(name.clone());
        }
        let last = stored.addresses.as_ref().map(|last| &last.name);
        let Some(ClusterList(cluster)) = &self.cluster else {
            return last.cloned().map_or_else(|| Name::server(DEFAULT_NAME).map_err(|e| usage(e.to_string())), Ok);
        };
        let address = self.advertise.as_ref().or(self.listen.as_ref());
        let own = (cluster.iter().find(|server| cluster.len() == 1 || Some(&server.address) == address))
            .or_else(|| cluster.iter().find(|server| Some(&server.name) == last));
        own.map(|own| own.name.clone())
            .ok_or_else(|| usage(format!("--name is needed to tell which of {} this server is", names(cluster))))
    }

    fn listed_address(&self, name: &Name, cluster: &[ServerAddress]) -> Result<String, Failure> {
        let Some(own) = cluster.iter().find(|server| server.name == *name) else {
            return Err(usage(format!("{name} is not in --cluster, which lists {}", names(cluster))));
        };
        match &self.advertise {
            Some(other) if *other != own.address => {
                Err(usage(format!("--advertise is {other}, but --cluster lists {name} at {}", own.address)))
            }
            _ => Ok(own.address.clone()),
        }
    }

    fn unlisted_address(&self, last: Option<&Addresses>) -> String {
        let last = last.and_then(|last| {
            let own = last.cluster.iter().find(|server| server.name == last.name)?;
            Some((own.address.as_str(), last.listen.as_str()))
        });
        match (&self.advertise, &self.listen, last) {
            (Some(advertise), ..) => advertise.clone(),
            (None, None, last) => last.map_or(DEFAULT_ADDRESS, |(address, _)| address).to_owned(),
            // An address that is not derived from the listen address, such as a DNS name, outlasts a change of that.
            (None, Some(listen), Some((address, last_listen)))
                if !values::is_loopback(address) && (address != last_listen || wildcard_port(listen).is_some()) =>
            {
                address.to_owned()
            }
            (None, Some(listen), _) => local_address(listen),
        }
    }
}

fn names(cluster: &[ServerAddress]) -> String {
    joined(&cluster.iter().map(|server| &server.name).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    /// Returns `NAME LISTEN CLUSTER`, or the error.
    fn resolve(flags: &str, stored: &Stored) -> String {
        #[derive(Parser)]
        struct Flags {
            #[command(flatten)]
            location: Location,
        }
        let flags = Flags::try_parse_from(format!("serve {flags}").split_whitespace()).unwrap();
        flags.location.resolve(stored).map_or_else(
            |failure| failure.text,
            |Resolved { name, listen, cluster }| {
                let cluster: Vec<_> = cluster.iter().map(|s| format!("{}={}", s.name, s.address)).collect();
                format!("{name} {listen} {}", cluster.join(","))
            },
        )
    }

    fn member(listen: &str, cluster: &str) -> Stored {
        let name = Name::new("b").unwrap();
        let ClusterList(cluster) = cluster.parse().unwrap();
        let addresses = Addresses { name: name.clone(), listen: listen.to_owned(), uses_tls: false, cluster };
        Stored { addresses: Some(addresses), owner: Some(name), has_cluster_data: true }
    }

    #[test]
    fn new_server_takes_defaults_from_the_other_flags() {
        for (flags, expected) in [
            ("", "a 127.0.0.1:8080 a=127.0.0.1:8080"),
            ("--listen h:1", "a h:1 a=h:1"),
            ("--listen 0.0.0.0:1", "a 0.0.0.0:1 a=127.0.0.1:1"),
            ("--name n --listen [::]:1 --advertise h:2", "n [::]:1 n=h:2"),
            ("--cluster x=h:1", "x h:1 x=h:1"),
            ("--cluster x=h:1,y=i:1 --listen i:1", "y i:1 x=h:1,y=i:1"),
            ("--cluster x=h:1,y=i:1", "--name is needed to tell which of x, y this server is"),
            ("--cluster x=h:1 --advertise i:1", "--advertise is i:1, but --cluster lists x at h:1"),
        ] {
            assert_eq!(resolve(flags, &Stored::default()), expected, "{flags}");
        }
    }

    #[test]
    fn restart_takes_defaults_from_the_data_directory() {
        let local = member("127.0.0.1:1", "b=127.0.0.1:1");
        let plain = member("h:1", "a=g:1,b=h:1");
        let named = member("10.0.0.2:1", "a=g:1,b=h:1");
        for (stored, flags, expected) in [
            (&local, "", "b 127.0.0.1:1 b=127.0.0.1:1"),
            (&local, "--listen 10.0.0.2:1", "b 10.0.0.2:1 b=10.0.0.2:1"),
            (&plain, "", "b h:1 a=g:1,b=h:1"),
            (&plain, "--listen i:1", "b i:1 a=g:1,b=i:1"),
            (&plain, "--listen 0.0.0.0:1", "b 0.0.0.0:1 a=g:1,b=h:1"),
            (&named, "--listen 10.0.0.3:1", "b 10.0.0.3:1 a=g:1,b=h:1"),
            (&named, "--advertise i:1", "b i:1 a=g:1,b=i:1"),
            (&named, "--cluster b=i:1,c=j:1", "b i:1 b=i:1,c=j:1"),
            (&named, "--cluster c=j:1", "b is not in --cluster, which lists c"),
        ] {
            assert_eq!(resolve(flags, stored), expected, "{flags}");
        }
        assert!(resolve("", &Stored { addresses: None, ..plain }).contains("does not record the servers"));
        assert_eq!(resolve("", &Stored { owner: None, ..named }), "b h:1 a=g:1,b=h:1", "after a quarantine");
    }
}
