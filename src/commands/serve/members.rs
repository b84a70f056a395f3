//! Records a server's addresses in its data directory, and reports a `--cluster` list that differs from the membership.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use restante_broker::{Broker, Settings};
use restante_proto::ServerAddress;
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_storage::Addresses;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Keeps the [`Addresses`] of a running server up to date.
pub struct Recorder {
    disk: Arc<dyn Disk>,
    recorded: Option<Addresses>,
}

impl Recorder {
    pub fn new(disk: Arc<dyn Disk>, recorded: Option<Addresses>) -> Self {
        Self { disk, recorded }
    }

    /// Records this server's own settings, and the other servers of `cluster`.
    pub async fn record(&mut self, settings: &Settings, cluster: &[ServerAddress]) -> io::Result<()> {
        let name = settings.name.clone();
        let listen = settings.listen.clone();
        let own = ServerAddress { name: name.clone(), address: settings.address().to_owned() };
        let cluster = cluster.iter().filter(|server| server.name != name).cloned().chain([own]).collect();
        let addresses = Addresses { name, listen, uses_tls: settings.client_tls().is_some(), cluster };
        if self.recorded.as_ref() != Some(&addresses) {
            let disk = self.disk.clone();
            self.recorded = Some(runtime::blocking(move || addresses.write(&*disk).map(|()| addresses)).await?);
        }
        Ok(())
    }

    /// Follows the membership. If `is_listed`, it also warns of each difference from the configured list.
    pub async fn run(mut self, broker: &Broker, is_listed: bool) -> Infallible {
        let settings = broker.settings();
        let mut cluster = settings.servers();
        let mut reported = Vec::new();
        loop {
            // Until the data has been loaded, it may turn out to be unusable, and must then stay untouched.
            if let Some(members) = broker.members() {
                // Without a leader, the members that this server knows may be older than its flags.
                if broker.serving().is_ok() {
                    cluster = members;
                    let found = if is_listed { differences(settings, &cluster) } else { Vec::new() };
                    for difference in found.iter().filter(|difference| !reported.contains(*difference)) {
                        tracing::warn!("--cluster differs from the cluster's membership, which applies: {difference}");
                    }
                    reported = found;
                }
                if let Err(error) = self.record(settings, &cluster).await {
                    tracing::warn!(%error, "cannot record the cluster's addresses; a restart may need --cluster");
                    runtime::sleep(RETRY_DELAY).await;
                }
            }
            runtime::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Describes how the configured list differs from `members`. This server announces its own address, so that is left out.
fn differences(settings: &Settings, members: &[ServerAddress]) -> Vec<String> {
    let mut found = Vec::new();
    for ServerAddress { name, address } in settings.cluster.iter().filter(|server| server.name != settings.name) {
        match members.iter().find(|member| member.name == *name) {
            None => found.push(format!(
                "{name} is not a member; add it with `restante server add {name}={address}`, or take it off the list"
            )),
            Some(member) if member.address != *address => {
                found.push(format!("{name} is at {}, not at {address}; update the list", member.address));
            }
            Some(_) => {}
        }
    }
    let unlisted = members.iter().filter(|member| settings.cluster.iter().all(|server| server.name != member.name));
    found.extend(unlisted.map(|ServerAddress { name, address }| format!("{name}={address} is missing from the list")));
    found
}

#[cfg(test)]
mod tests {
    use restante_proto::Name;

    use super::*;
    use crate::common::values::ClusterList;

    #[test]
    fn each_difference_from_the_membership_is_named() {
        let list = |text: &str| text.parse::<ClusterList>().unwrap().0;
        let settings = Settings::new(Name::new("a").unwrap(), "h:1", list("a=h:1,b=h:2,c=h:3"));
        assert!(differences(&settings, &list("a=old:1,b=h:2,c=h:3")).is_empty());
        let found = differences(&settings, &list("a=h:1,b=i:2,d=h:4"));
        let starts = ["b is at i:2, not at h:2", "c is not a member", "d=h:4 is missing"];
        assert!(found.len() == 3 && found.iter().zip(starts).all(|(text, start)| text.starts_with(start)), "{found:?}");
    }
}
