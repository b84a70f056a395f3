//! Checks MQTT connections against `docs/reference/mqtt.md`.
//!
//! The journal has the packets of each [`Socket`], and the ledger has the commands of each [`Stay`]: one connection of
//! a session. The two are paired, and each [`Pair`] is checked in both directions. Every packet from the server must be
//! what the model says, and every command must have a cause in a packet, in the model or in a fault.

mod access;
mod closing;
mod copies;
mod deliveries;
mod handshake;
pub(crate) mod mapping;
mod publishes;
mod relays;
mod replays;
mod socket;
mod stay;
mod subscriptions;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use restante_proto::Offset;

use self::deliveries::Sent;
use self::relays::Relay;
use self::socket::Socket;
use self::stay::Stay;
use super::audit::Audit;
use super::availability::available::Wait;
use super::security::authorized::last_throttled;
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{CallId, Wire};

type Checked<T = ()> = Result<T, Violation>;

/// Checks all MQTT connections, and returns the first violation.
pub(crate) fn check(audit: &Audit<'_>) -> Checked {
    judge(audit).map(drop)
}

/// The periods in which a server owed an MQTT client a packet, a command or the end of its connection.
pub(crate) fn waits(audit: &Audit<'_>) -> Vec<Wait> {
    judge(audit).unwrap_or_default()
}

/// The connects that a server has refused without a CONNACK, so that their clients cannot tell.
pub(crate) fn silently_refused(audit: &Audit<'_>) -> Vec<CallId> {
    Socket::all(audit).into_iter().filter(Socket::is_closed_for_quota).map(|socket| socket.call).collect()
}

fn judge(audit: &Audit<'_>) -> Checked<Vec<Wait>> {
    let sockets = Socket::all(audit);
    if sockets.is_empty() {
        return Ok(Vec::new());
    }
    let stays = Stay::all(&audit.history.ledger);
    sockets.iter().try_for_each(Socket::check_handshake)?;
    let mut waits = Vec::new();
    let mut packet_ids = BTreeMap::new();
    let relays = Relay::all(audit, &stays);
    let pairs = pair_up(&sockets, &stays, &relays)?;
    pairs.iter().try_for_each(|pair| pair.check_connection_quota(&pairs))?;
    for pair in pairs {
        for &(offset, ref copy, id, at) in &pair.packet_ids {
            let first = *packet_ids.entry((pair.stay.session.registration, offset, copy.clone())).or_insert(id);
            if first != id {
                let details = format!("offset {offset} had {first} and then {id}");
                return Err(pair.violation(Guarantee::Deduplicated, at, "a resend has another packet id", details));
            }
        }
        waits.extend(pair.waits);
    }
    Ok(waits)
}

/// Gives every stay a socket of its own, and every accepted socket a stay, so that each pair passes its checks.
///
/// Nothing in the log names a socket, and equal CONNECTs may race. So this is a bipartite matching.
fn pair_up<'a>(sockets: &'a [Socket<'a>], stays: &'a [Stay<'a>], relays: &'a [Relay<'a>]) -> Checked<Vec<Pair<'a>>> {
    let mut edges = vec![Vec::new(); sockets.len()];
    let mut failures = Vec::new();
    for (index, socket) in sockets.iter().enumerate() {
        for (other, stay) in stays.iter().enumerate().rev().filter(|(_, stay)| socket.may_have_sent(&stay.attach)) {
            match Pair::check(socket, stay, relays) {
                Ok(pair) => edges[index].push((other, pair)),
                Err(violation) => failures.push((index, other, violation)),
            }
        }
        edges[index].sort_by_key(|(_, pair)| pair.waits.iter().map(|it| it.during.end - it.during.start).max());
    }
    // A violation of the handshake may only mean that the two do not belong together.
    failures.sort_by_key(|(.., violation)| std::cmp::Reverse(violation.at));
    let mut owners = vec![None; stays.len()];
    let (accepted, others): (Vec<_>, Vec<_>) = (0..sockets.len()).partition(|index| sockets[*index].is_accepted());
    for index in accepted.into_iter().chain(others) {
        if !assign(index, &edges, &mut owners, &mut Vec::new()) && sockets[index].is_accepted() {
            let socket = &sockets[index];
            let failure = failures.into_iter().find(|it| it.0 == index);
            let missing =
                socket.violation(Guarantee::Durable, socket.opened.at, "an accepted CONNECT is not in the log", "");
            return Err(failure.map_or(missing, |(.., violation)| violation));
        }
    }
    if let Some(index) = owners.iter().position(Option::is_none) {
        let stay = &stays[index];
        let failure = failures.into_iter().find(|it| it.1 == index);
        let text = format!("an MQTT session was opened without a CONNECT: {}", stay.client);
        let uncaused = Violation::new(Guarantee::Honest, text).at(stay.attach.at);
        return Err(failure
            .map_or(uncaused, |(.., violation)| violation)
            .about(Subject::Object(stay.session.registration)));
    }
    let edges = edges.into_iter().enumerate().flat_map(|(index, own)| own.into_iter().map(move |edge| (index, edge)));
    Ok(edges.filter(|(index, (stay, _))| owners[*stay] == Some(*index)).map(|(_, (_, pair))| pair).collect())
}

/// Finds a stay for `socket`, if necessary by moving other sockets to other stays.
fn assign(
    socket: usize,
    edges: &[Vec<(usize, Pair<'_>)>],
    owners: &mut [Option<usize>],
    seen: &mut Vec<usize>,
) -> bool {
    seen.push(socket);
    let mut stays = edges[socket].iter().map(|(stay, _)| *stay);
    let found = stays.clone().find(|stay| owners[*stay].is_none()).or_else(|| {
        stays.find(|stay| {
            owners[*stay].is_some_and(|other| !seen.contains(&other) && assign(other, edges, owners, seen))
        })
    });
    found.inspect(|stay| owners[*stay] = Some(socket)).is_some()
}

/// One connection as its client and the log have seen it, with the results of its checks.
#[derive(Clone)]
struct Pair<'a> {
    socket: &'a Socket<'a>,
    stay: &'a Stay<'a>,
    /// The relayed publishes of all connections.
    relays: &'a [Relay<'a>],
    /// Whether a quota of its namespace has held it back.
    is_throttled: bool,
    waits: Vec<Wait>,
    /// The packet id under which each copy of a message of the inbox arrived, and when.
    packet_ids: Vec<(Offset, Sent, u16, Duration)>,
}

impl<'a> Pair<'a> {
    fn check(socket: &'a Socket<'a>, stay: &'a Stay<'a>, relays: &'a [Relay<'a>]) -> Checked<Self> {
        let is_throttled = last_throttled(socket.audit, socket.call, stay.attach.at, Duration::MAX).is_some();
        let mut pair = Self { socket, stay, relays, is_throttled, waits: Vec::new(), packet_ids: Vec::new() };
        pair.check_connect()?;
        pair.check_publishes()?;
        let versions = pair.check_subscriptions()?;
        pair.check_deliveries(&versions)?;
        pair.check_replays()?;
        pair.check_closing()?;
        Ok(pair)
    }

    fn violation(&self, guarantee: Guarantee, at: Duration, rule: &str, details: impl Display) -> Violation {
        self.socket.violation(guarantee, at, rule, details).about(Subject::Object(self.stay.session.registration))
    }

    /// Records that the server owes `what` from `since` until it is `done`, for as long as the connection lasts.
    fn owe(&mut self, what: &str, since: Duration, done: Option<Duration>) -> Checked {
        let ends = [done, self.stay.end.map(|end| end.at)];
        self.wait(what, since, ends.into_iter().flatten().fold(self.socket.closed.at, Ord::min))
    }

    /// Records a wait. Only a fault can make it last longer than a round trip.
    fn wait(&mut self, what: &str, since: Duration, until: Duration) -> Checked {
        let Socket { audit, call, process, round_trip, .. } = self.socket;
        if until <= since + *round_trip {
            return Ok(());
        }
        let since = since.max(last_throttled(audit, *call, since, until).unwrap_or_default());
        let std::ops::Range { start: since, end: until } = audit.timed_part(&process.client, since..until);
        let due = since + *round_trip;
        if until <= due {
            return Ok(());
        }
        let details = format!("it waited for {:?}", until - since);
        let violation =
            self.violation(Guarantee::Available, since, &format!("nothing explains the wait for {what}"), details);
        if !self.socket.is_disturbed(since..due) {
            return Err(violation);
        }
        // A client that has stopped pinging cannot fail over, so the liveness bound (P6) no longer applies to its socket.
        let last_sent =
            self.socket.sent.last().map(|(moment, _)| moment.at).max(self.socket.connack().map(|it| it.0.at));
        let silent_at = last_sent.filter(|_| until <= self.socket.closed.at).map(|at| at + Wire::PING_INTERVAL_MAX);
        let client = self.socket.process.client.clone();
        let until = silent_at.map_or(until, |at| at.clamp(since, until));
        let subjects = violation.subjects;
        self.waits.push(Wait { client, what: what.to_owned(), during: since..until, subjects, budgeted_from: None });
        Ok(())
    }

    /// Like [`Self::owe`], for a command that a packet asks for. It must also precede the client's DISCONNECT.
    fn owe_command(&mut self, what: &str, since: Duration, done: Option<Duration>) -> Checked {
        if done.is_none() && self.has_ended_in_order() {
            return Err(self.violation(
                Guarantee::Durable,
                since,
                &format!("a DISCONNECT is in the log, but not {what}"),
                "",
            ));
        }
        self.owe(what, since, done)
    }
}
