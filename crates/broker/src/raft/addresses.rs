//! Finds the current address of each peer.
//!
//! A server may restart at a new address, which the others learn from its status or from a referral. The addresses in
//! the unapplied log, the replicated state and the local configuration serve to make the first contact. The handshake
//! rejects any server with the wrong cluster or replica id.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use restante_proto::{Name, ServerAddress};

use super::types::Member;

/// The candidate addresses of every peer.
#[derive(Debug)]
pub struct AddressBook {
    known: Mutex<BTreeMap<Name, Candidates>>,
}

#[derive(Debug, Default)]
struct Candidates {
    reported: Option<String>,
    listed: Option<String>,
    configured: Option<String>,
    /// Index of the candidate in use, modulo their number.
    attempt: usize,
}

impl Candidates {
    /// The addresses, the most likely first. `initial` counts until the replicated state lists one.
    fn distinct<'a>(&'a self, initial: &'a str) -> Vec<&'a str> {
        let mut distinct = Vec::new();
        let all = [self.reported.as_deref(), self.listed.as_deref().or(Some(initial)), self.configured.as_deref()];
        for address in all.into_iter().flatten() {
            if !distinct.contains(&address) {
                distinct.push(address);
            }
        }
        distinct
    }
}

impl AddressBook {
    /// Creates an address book from the local configuration.
    pub fn new(configured: Vec<ServerAddress>) -> Self {
        let known = |server: ServerAddress| {
            (server.name, Candidates { configured: Some(server.address), ..Candidates::default() })
        };
        Self { known: Mutex::new(configured.into_iter().map(known).collect()) }
    }

    /// Records the address that the replicated state lists for a server.
    pub fn set_listed(&self, server: &ServerAddress) {
        self.set(server, |known| &mut known.listed);
    }

    /// Records the address in a status, a referral or an unapplied log entry. Returns whether it reveals a move that the
    /// replicated state lacks.
    pub fn set_reported(&self, server: &ServerAddress) -> bool {
        let has_moved = self.known.lock().get(&server.name).is_some_and(|known| {
            let listed = known.listed.as_ref().or(known.configured.as_ref());
            known.reported.as_ref() != Some(&server.address) && listed.is_some_and(|it| *it != server.address)
        });
        self.set(server, |known| &mut known.reported);
        has_moved
    }

    fn set(&self, server: &ServerAddress, candidate: fn(&mut Candidates) -> &mut Option<String>) {
        let mut known = self.known.lock();
        let known = known.entry(server.name.clone()).or_default();
        if candidate(known).as_ref() != Some(&server.address) {
            *candidate(known) = Some(server.address.clone());
            known.attempt = 0;
        }
    }

    /// Returns the address at which to try `member`.
    pub fn address_of(&self, member: &Member) -> String {
        let mut known = self.known.lock();
        let known = known.entry(member.name.clone()).or_default();
        let distinct = known.distinct(&member.address);
        distinct[known.attempt % distinct.len()].to_owned()
    }

    /// Returns every address at which `server` may be.
    pub fn candidates_of(&self, ServerAddress { name, address }: &ServerAddress) -> Vec<ServerAddress> {
        let mut known = self.known.lock();
        let distinct = known.entry(name.clone()).or_default().distinct(address);
        distinct.into_iter().map(|address| ServerAddress { name: name.clone(), address: address.to_owned() }).collect()
    }

    /// Moves on to the next candidate, unless `failed` has been replaced meanwhile. Only the status exchange does so.
    pub fn try_next(&self, member: &Member, failed: &str) {
        if self.address_of(member) == failed {
            self.known.lock().entry(member.name.clone()).or_default().attempt += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_address_comes_first_and_the_others_follow_in_turn() {
        let server = |address: &str| ServerAddress { name: Name::new("a").unwrap(), address: address.to_owned() };
        let member = Member { name: Name::new("a").unwrap(), address: "member:1".to_owned(), settings: None };
        let addresses = AddressBook::new(vec![server("configured:1")]);
        assert_eq!(addresses.address_of(&member), "member:1");
        addresses.set_reported(&server("reported:1"));
        addresses.set_listed(&server("listed:1"));
        for expected in ["reported:1", "listed:1", "configured:1", "reported:1"] {
            addresses.try_next(&member, "member:1");
            assert_eq!(addresses.address_of(&member), expected);
            addresses.try_next(&member, expected);
        }
    }
}
