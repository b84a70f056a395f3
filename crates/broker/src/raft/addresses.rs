//! Where the other servers are.
//!
//! A server may be started again at another address. It says so, and everybody learns it through the log; but that takes a leader, and
//! there is none if most have moved. So each of them is looked for where the cluster lists it, where it was last heard to be, where the
//! membership has it, and where this server's own settings have it, in turn until one of these is right. What answers there has to be that very disk of
//! that very cluster, or the connection is none.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::link::{Link, LinkError};
use super::types::Member;
use restante_proto::peer::Hello;
use restante_proto::{Name, ServerAddress};
use restante_runtime as runtime;
use restante_runtime::Network;

/// See the module.
#[derive(Debug, Default)]
pub struct Addresses(Mutex<BTreeMap<Name, Known>>);

#[derive(Debug, Default)]
struct Known {
    configured: Option<String>,
    listed: Option<String>,
    heard: Option<String>,
    /// Which of them is next.
    turn: usize,
}

impl Known {
    fn next<'a>(&'a self, member: &'a Member) -> &'a str {
        let all =
            [self.listed.as_deref(), self.heard.as_deref(), Some(member.address.as_str()), self.configured.as_deref()];
        let mut different: Vec<&str> = Vec::with_capacity(all.len());
        for address in all.into_iter().flatten() {
            if !different.contains(&address) {
                different.push(address);
            }
        }
        different[self.turn % different.len()]
    }
}

impl Addresses {
    /// As this server's settings have them.
    pub fn new(configured: Vec<ServerAddress>) -> Self {
        let known =
            |server: ServerAddress| (server.name, Known { configured: Some(server.address), ..Known::default() });
        Self(Mutex::new(configured.into_iter().map(known).collect()))
    }

    /// As the cluster lists them by now.
    pub fn list(&self, servers: &[ServerAddress]) {
        let mut known = self.0.lock();
        for server in servers {
            let known = known.entry(server.name.clone()).or_default();
            if known.listed.as_ref() != Some(&server.address) {
                (known.listed, known.turn) = (Some(server.address.clone()), 0);
            }
        }
    }

    /// A server said where it is.
    pub fn heard(&self, server: &ServerAddress) {
        let mut known = self.0.lock();
        if let Some(known) = known.get_mut(&server.name).filter(|known| known.heard.as_ref() != Some(&server.address)) {
            (known.heard, known.turn) = (Some(server.address.clone()), 0);
        }
    }

    /// Where a member is to be looked for next.
    pub fn of(&self, member: &Member) -> String {
        self.0.lock().entry(member.name.clone()).or_default().next(member).to_owned()
    }

    /// It was not there.
    fn missed(&self, member: &Member, address: &str) {
        let mut known = self.0.lock();
        let known = known.entry(member.name.clone()).or_default();
        // Others may have found that out before.
        if known.next(member) == address {
            known.turn = known.turn.wrapping_add(1);
        }
    }

    /// Connects to a member.
    ///
    /// # Errors
    /// It was not where it was looked for; the next attempt may find it elsewhere.
    pub async fn dial(
        &self,
        network: &dyn Network,
        member: &Member,
        hello: &Hello,
        patience: Duration,
    ) -> Result<Link, LinkError> {
        let (address, begun) = (self.of(member), runtime::now());
        let opened = runtime::timeout(patience, Link::open(network, &member.name, &address, hello)).await;
        let opened = opened.unwrap_or_else(|_| {
            let text = format!("{} at {address} does not answer", member.name);
            Err(LinkError::Io(std::io::Error::new(std::io::ErrorKind::TimedOut, text)))
        });
        if opened.is_err() {
            self.missed(member, &address);
        }
        // No more than that, though this process may have stood still meanwhile: heartbeats are waited for by it.
        let opened_in = runtime::now().saturating_duration_since(begun).min(patience);
        opened.map(|link| Link { opened_in, ..link })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_looked_for_wherever_it_may_be() {
        let server = |address: &str| ServerAddress { name: Name::new("a").unwrap(), address: address.to_owned() };
        let member = Member { name: Name::new("a").unwrap(), address: "old:1".to_owned(), quotas: None };
        let addresses = Addresses::new(vec![server("new:1")]);
        addresses.list(&[server("old:1")]);
        assert_eq!(addresses.of(&member), "old:1");
        addresses.missed(&member, "old:1");
        assert_eq!(addresses.of(&member), "new:1");
        addresses.missed(&member, "old:1");
        assert_eq!(addresses.of(&member), "new:1", "somebody else was late to find that out");
        addresses.missed(&member, "new:1");
        assert_eq!(addresses.of(&member), "old:1");
        addresses.heard(&server("heard:1"));
        addresses.missed(&member, "old:1");
        assert_eq!(addresses.of(&member), "heard:1");
        addresses.list(&[server("newer:1")]);
        assert_eq!(addresses.of(&member), "newer:1");
        let stranger = Member { name: Name::new("b").unwrap(), address: "b:1".to_owned(), quotas: None };
        addresses.missed(&stranger, "b:1");
        assert_eq!(addresses.of(&stranger), "b:1", "there is no other");
    }
}
