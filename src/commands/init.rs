//! `restante init`: writes the certificates, config files and admin credential of a new cluster.

use std::path::PathBuf;

use clap::Args;
use restante_proto::ServerAddress;

use crate::commands::cert::{self, DEFAULT_DIRECTORY, ServerCertificateArgs};
use crate::common::cluster_directory::ClusterDirectory;
use crate::common::failure::{Exit, Failure};
use crate::common::output;
use crate::common::values::{self, ClusterList, Servers};

/// Create the certificates, config files and admin credential for a secure cluster.
///
/// Writes one CA for servers and one for clients, a folder for each server, admin.toml with the first admin token,
/// browser-ca.pem for browsers, and metrics.token for Prometheus. It starts nothing, and never overwrites a file.
///
/// Each server's folder is prepared for its first start. If you change `data` in a config file, run `restante prepare` once.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante init --servers a=mq1.example.com,b=mq2.example.com,c=mq3.example.com
  restante init --servers a=10.0.0.1:4000,b=10.0.0.2:4000,c=10.0.0.3:4000 --alt-name mq.example.com
  restante init --servers a=localhost,b=localhost,c=localhost --dir trial")]
pub struct Init {
    // This replaces the global flag of the same name, and clap requires both to have the same type.
    /// The servers, as NAME=HOST[:PORT],…; the default port is the first unused one from 8080 on that host
    #[arg(long, value_name = "SERVERS", value_parser = servers)]
    servers: Servers,
    /// Directory to write; must be absent or empty
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIRECTORY)]
    dir: PathBuf,
    /// Succeed, and change nothing, if an earlier run has completed the directory
    #[arg(long)]
    if_not_exists: bool,
    #[command(flatten)]
    certificate: ServerCertificateArgs,
}

/// Parses `NAME=HOST[:PORT],…` into items of the form `NAME=HOST:PORT`.
fn servers(text: &str) -> Result<Servers, String> {
    let mut taken: Vec<String> =
        text.split(',').filter_map(|part| values::server(part).ok()).map(|s| s.address).collect();
    let mut servers = Vec::new();
    for part in text.split(',') {
        let ServerAddress { name, address } = cert::server_with_port(part, &taken)?;
        servers.push(format!("{name}={address}"));
        taken.push(address);
    }
    Ok(Servers(servers))
}

impl Init {
    pub fn run(&self) -> Result<(), Failure> {
        let ClusterList(servers) = self.servers.0.join(",").parse().map_err(|text| Failure::new(Exit::Usage, text))?;
        if self.if_not_exists && ClusterDirectory::open(&self.dir).is_ok_and(|it| it.admin_context().exists()) {
            return output::print(&format!("{} has the files of a cluster already.\n", self.dir.display()));
        }
        let ServerCertificateArgs { alt_names, lifetime } = &self.certificate;
        let (directory, _) = ClusterDirectory::create(&self.dir, &servers, alt_names, lifetime.valid_for)?;
        let start = |ServerAddress { name, address }: &ServerAddress| {
            format!("     restante serve --config {}    # {address}\n", directory.server_config(name).display())
        };
        output::print(&format!(
            "Wrote the CAs, a folder for each server and an admin credential to {dir}.\n\
             \n\
             1. Copy each folder in {dir}/servers to its machine, and start the server there:\n\
             {}   \
             If its data belongs on another volume, set `data` in the file, and first run `restante prepare --config FILE`.\n\
             2. Use the cluster as its administrator:\n     \
             restante context import {}\n     \
             restante status\n   \
             For the console, import {} into your browser.\n\
             3. Keep {dir} off the servers, and back it up. Its CA keys and admin.toml give full access.\n\
             \n\
             The certificates expire in {}. Renew them with `restante cert issue server NAME`.\n",
            servers.iter().map(start).collect::<String>(),
            directory.admin_context().display(),
            directory.browser_ca().display(),
            lifetime.describe(),
            dir = self.dir.display(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_ports_do_not_collide() {
        let parsed = servers("a=h,b=h:8080,c=h,d=[::1],e=10.0.0.1").unwrap();
        assert_eq!(parsed.0, ["a=h:8081", "b=h:8080", "c=h:8082", "d=[::1]:8080", "e=10.0.0.1:8080"]);
        for wrong in ["h", "a=", "a=h:0", "a=::1", "a=0.0.0.0", "a=https://h", "a=*.example.com"] {
            assert!(servers(wrong).is_err(), "{wrong}");
        }
    }
}
