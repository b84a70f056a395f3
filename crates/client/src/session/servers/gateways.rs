//! The failover order of a client that has reached the cluster only through gateways.
//!
//! A gateway is a configured address that the cluster does not advertise: a load balancer, a forwarded port or just
//! another name for one server. The advertised addresses may then be unreachable, and each attempt at one may cost a
//! whole connect timeout. But they may also be the only way to another server. So an outage is divided into turns. The
//! gateways have the first, and alternate with detours to the advertised addresses. Once a detour succeeds, the
//! ordinary order applies.

use std::time::Duration;

use super::{Reach, Servers};
use restante_proto::{Name, ServerAddress};

/// No further attempt starts in a turn that has lasted this long.
const TURN: Duration = Duration::from_millis(100);
/// The turn of gateways that are known to lead to several servers. It outlasts an election.
const LONG_TURN: Duration = Duration::from_secs(2);
/// Permanent errors at the gateways, without a welcome in between, that stand for a majority of the servers. It is below
/// the number of wrong passwords after which a server throttles.
pub(super) const REJECTIONS_MAX: u32 = 8;
/// Dials of a gateway that keep reaching the same server, after which it is taken for that server's own address.
const SEARCH_DIALS_MIN: usize = 4;
/// Dials of a load balancer in search of one server.
const SEARCH_DIALS_MAX: usize = 32;

/// An address, as the index of a candidate and the `turn` that selects it.
type Route = (usize, usize);

/// The progress through the gateways and the detours.
#[derive(Debug, Default)]
pub(super) struct Gateways {
    /// The length of the outage when the current turn began.
    pub turn_began: Option<Duration>,
    /// The candidate of the gateway that was tried last.
    last: usize,
    detours: usize,
    /// The deadline of the search for the preferred server, and its dials so far.
    search: Option<(Duration, usize)>,
}

impl Servers {
    /// Records what it shows about the current address that the server `name` answered there.
    pub(super) fn classify_address(&mut self, name: &Name, servers: &[ServerAddress]) {
        let is_gateway = self.is_at_configured_address() && servers.iter().all(|it| it.address != self.address());
        if !is_gateway || self.reach == Reach::Unknown {
            self.reach = if is_gateway { Reach::Gateways } else { Reach::Direct };
        }
        let here = &mut self.candidates[self.current];
        here.is_balancer = is_gateway && (here.is_balancer || here.name.as_ref().is_some_and(|known| known != name));
        here.name = (!here.is_balancer).then(|| name.clone());
        if here.is_balancer {
            here.alternates = Vec::new();
            here.advertised_at = None;
        }
    }

    /// Whether the current address is an advertised one that may mean nothing from here. Its errors then say nothing
    /// about the cluster.
    pub(in crate::session) fn is_on_detour(&self) -> bool {
        self.reach == Reach::Gateways && !self.is_at_configured_address()
    }

    /// Whether the server `name` can be reached only when a load balancer picks it.
    pub(in crate::session) fn is_behind_balancer(&self, name: &Name) -> bool {
        self.reach == Reach::Gateways && self.has_balancer() && self.knows(name)
    }

    /// Selects a gateway to dial again, because it may lead to the server `name` next time. Returns `false` if that is
    /// not worth trying, at the latest `timeout` after the first call.
    pub(in crate::session) fn redial_for(&mut self, name: &Name, now: Duration, timeout: Duration) -> bool {
        if self.reach != Reach::Gateways || !self.knows(name) {
            return false;
        }
        let dials_max = if self.has_balancer() { SEARCH_DIALS_MAX } else { SEARCH_DIALS_MIN + self.gateways().count() };
        let (deadline, dials) = self.gateways.search.get_or_insert((now + timeout, 0));
        *dials += 1;
        let continues = now < *deadline && *dials < dials_max;
        if continues {
            self.gateways.last = self.current;
            self.select_next_gateway();
        }
        continues
    }

    /// Selects the next address after a failed attempt or a lost connection.
    pub(super) fn advance_through_gateways(&mut self) {
        let was_on_detour = self.is_on_detour();
        let detours = self.detours();
        if !was_on_detour {
            self.gateways.last = self.current;
        }
        if let Some(untried) = self.last_resort(&detours) {
            return self.select(untried);
        }
        // A detour after each rejection would delay the error by as many connect timeouts.
        let stays = self.gateways_reach_several() || self.round.is_some();
        let turn = if !was_on_detour && stays { LONG_TURN } else { TURN };
        let began = self.gateways.turn_began;
        let is_over = began.map_or(was_on_detour, |began| self.outage.saturating_sub(began) >= turn);
        if is_over || began.is_none() {
            self.gateways.turn_began = Some(self.outage);
        }
        if was_on_detour == is_over || detours.is_empty() {
            return self.select_next_gateway();
        }
        self.select(detours[self.gateways.detours % detours.len()]);
        self.gateways.detours += 1;
    }

    /// Once the gateways have rejected the client often enough, returns an address that must be tried before it gives up.
    fn last_resort(&self, detours: &[Route]) -> Option<Route> {
        let round = self.round.as_ref().filter(|round| round.rejections >= REJECTIONS_MAX)?;
        let mut routes = self.gateways().map(|index| (index, 0)).chain(detours.iter().copied());
        routes.find(|(index, turn)| !round.tried.contains(self.candidates[*index].address_at(*turn)))
    }

    /// While rejections are counted, a gateway that has not answered is left out. It would delay each of them.
    fn select_next_gateway(&mut self) {
        let is_silent = |index: &usize| {
            let address = &self.candidates[*index].address;
            self.round.as_ref().is_some_and(|round| round.tried.contains(address) && !round.failed.contains(index))
        };
        let gateways = || self.gateways().filter(|index| !is_silent(index));
        let next = gateways().find(|index| *index > self.gateways.last).or_else(|| gateways().next());
        self.select((next.unwrap_or(0), 0));
    }

    pub(super) fn select(&mut self, (index, turn): Route) {
        self.current = index;
        self.answered = false;
        self.candidates[index].turn = turn;
    }

    fn gateways(&self) -> impl Iterator<Item = usize> {
        (0..self.candidates.len()).filter(|index| self.candidates[*index].configured)
    }

    /// The advertised addresses. Those of servers that have a gateway come last, since these servers have just failed.
    fn detours(&self) -> Vec<Route> {
        let all = self.candidates.iter().enumerate().flat_map(|(index, candidate)| {
            (usize::from(candidate.configured)..=candidate.alternates.len()).map(move |turn| (index, turn))
        });
        let mut routes: Vec<Route> = all.collect();
        routes.sort_by_key(|(index, _)| self.candidates[*index].configured);
        routes
    }

    fn is_at_configured_address(&self) -> bool {
        let here = &self.candidates[self.current];
        here.configured && here.next_address() == here.address
    }

    fn has_balancer(&self) -> bool {
        self.candidates.iter().any(|candidate| candidate.is_balancer)
    }

    fn gateways_reach_several(&self) -> bool {
        self.has_balancer() || self.gateways().filter(|index| self.candidates[*index].name.is_some()).count() > 1
    }

    fn knows(&self, name: &Name) -> bool {
        self.candidates.iter().any(|candidate| candidate.name.as_ref() == Some(name))
    }
}
