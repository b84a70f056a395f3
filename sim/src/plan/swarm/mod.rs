//! `seed → plan`: what a seed grows into.
//!
//! Each concern draws from its own stream, so that a knob that is added does not move the others. Whole kinds of fault
//! are switched off, so that what one kind hides from another is found, too (swarm testing).

mod doubts;
mod faults;

use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_proto::limits::BODY_BYTES_MAX;

use super::{Fault, Interval, Millis, Mix, Plan};
use crate::random::{Stream, stream};

impl Plan {
    /// The plan that `seed` grows into.
    pub fn from_seed(seed: u64) -> Self {
        let mut plan = Self { seed, ..Self::default() };
        plan.draw_cluster(&mut stream(seed, "plan: cluster"));
        plan.draw_workload(&mut stream(seed, "plan: workload"));
        plan.draw_settings(&mut stream(seed, "plan: settings"));
        plan.draw_delays(&mut stream(seed, "plan: delays"));
        plan.draw_tick(&mut stream(seed, "plan: tick"));
        plan.mix = Mix::draw(&mut stream(seed, "plan: mix"));
        plan.mix.draw_shares(|word| stream(seed, &format!("plan: {word}")));
        if plan.mix.asks_briskly() {
            // What is asked and replied to takes the place of what is sent otherwise.
            plan.messages /= 2;
            plan.body = *plan.body.start()..=(*plan.body.end()).min(20_000);
        }
        plan.draw_locker(&mut stream(seed, "plan: locker"));
        plan.draw_lull(&mut stream(seed, "plan: lull"));
        plan.mix.draw_inboxes(&mut stream(seed, "plan: inboxes"));
        plan.mix.draw_batch(&mut stream(seed, "plan: batch"));
        plan.mix.draw_idle(&mut stream(seed, "plan: idle"));
        plan.draw_spares(&mut stream(seed, "plan: spares"));
        plan.draw_faults(&mut stream(seed, "plan: faults"));
        plan.draw_outage(&mut stream(seed, "plan: outage"));
        plan.draw_return(&mut stream(seed, "plan: return"));
        plan.draw_removal(&mut stream(seed, "plan: removal"));
        plan.draw_core(&mut stream(seed, "plan: core"));
        plan.draw_drains(&mut stream(seed, "plan: drains"));
        plan.draw_full(&mut stream(seed, "plan: full"));
        plan.draw_segment(&mut stream(seed, "plan: segment"));
        plan.draw_laggard(&mut stream(seed, "plan: laggard"));
        plan.draw_usurped(&mut stream(seed, "plan: usurped"));
        plan.draw_company(&mut stream(seed, "plan: company"));
        plan.draw_relay(&mut stream(seed, "plan: relay"));
        plan.draw_muffled(&mut stream(seed, "plan: muffled"));
        plan.draw_naps(&mut stream(seed, "plan: naps"));
        plan.draw_doubts(&mut stream(seed, "plan: doubts"));
        plan.bear_ambushes();
        plan.draw_limits(&mut stream(seed, "plan: limits"));
        plan.draw_rates(&mut stream(seed, "plan: rates"));
        plan.draw_pieces(&mut stream(seed, "plan: pieces"));
        plan.draw_flush(&mut stream(seed, "plan: flush"));
        plan.draw_distance(&mut stream(seed, "plan: distance"));
        plan.draw_lazy(&mut stream(seed, "plan: lazy"));
        if plan.mix.rate.min(plan.mix.peer_rate) < u64::MAX || plan.latency.end().0 >= 50 {
            // A stream that is closed each time while a message is on its way is never done with that one.
            plan.mix.idle = Mix::default().idle;
        }
        if plan.latency.end().0 >= 50 {
            // It does one thing after the other, which takes longer there than the end of a run lasts.
            plan.mix.locker = 0;
        }
        plan
    }

    fn draw_cluster(&mut self, random: &mut Stream) {
        let servers = *[1, 3, 3, 3, 3, 3, 3, 5, 5, 7].choose(random).unwrap_or(&3);
        self.servers = ["a", "b", "c", "d", "e", "f", "g"][..servers].iter().map(|name| (*name).to_owned()).collect();
    }

    fn draw_spares(&mut self, random: &mut Stream) {
        if random.random_bool(0.3) {
            let names = ["v", "w", "x", "y"];
            self.spares = names[..random.random_range(1..=names.len())].iter().map(|name| (*name).to_owned()).collect();
        }
    }

    fn draw_workload(&mut self, random: &mut Stream) {
        self.clients = random.random_range(2..=6);
        self.messages = random.random_range(20..=120);
        let most = *[64, 400, 400, 4000, 4000, 20_000, 20_000, 200_000].choose(random).unwrap_or(&400);
        if most > 100_000 {
            self.messages /= 4;
        }
        self.body = random.random_range(0..=64)..=most;
        self.pace = Millis(0)..=Millis(random.random_range(1..=120));
    }

    fn draw_settings(&mut self, random: &mut Stream) {
        self.memory = *[0, 2 << 10, 64 << 10, 1 << 20].choose(random).unwrap_or(&0);
        self.keep = *[0, 4, 32, 512].choose(random).unwrap_or(&0);
        self.cache = *[0, 8 << 10, 1 << 20].choose(random).unwrap_or(&0);
        let least = random.random_range(90..=400);
        self.election = Millis(least)..=Millis(least + random.random_range(50..=400));
    }

    /// Small segments are filled, cleaned up and removed in the middle of everything; what is usual is not filled in a run.
    fn draw_segment(&mut self, random: &mut Stream) {
        self.segment = *[8 << 10, 32 << 10, 128 << 10, 1 << 20, 16 << 20].choose(random).unwrap_or(&(16 << 20));
        // On a full disk a server lives on its last segment, which has to hold what is on its way by then and keep room for votes: what
        // servers hold for their clients bounds that, but for one frame of each connection.
        if self.fills_disks() {
            self.mix.pending = self.mix.pending.min(16 << 10);
            let largest = if self.mix.large > 0 { BODY_BYTES_MAX as u64 } else { *self.body.end() };
            let frames = u64::from(self.clients) * (self.mix.programs + 4) * (largest + 500);
            let under_way = self.server_hosts().len() as u64 * self.mix.pending + frames;
            self.segment = (under_way * 2).next_power_of_two().clamp(32 << 10, 16 << 20);
        }
    }

    /// Limits that a run does not come to by itself, low enough that it does.
    fn draw_limits(&mut self, random: &mut Stream) {
        if random.random_bool(0.5) {
            self.mix.chunk = self.mix.chunk.min(*[256, 4 << 10, 64 << 10].choose(random).unwrap_or(&256));
        }
        if random.random_bool(0.4) {
            self.mix.portion = *[1, 512, 4 << 10, 64 << 10].choose(random).unwrap_or(&1);
        }
        // Everything is read each time, and large segments are mostly empty.
        if random.random_bool(0.4) && self.segment <= 1 << 20 {
            self.mix.scrub = *[500, 2000, 10_000].choose(random).unwrap_or(&2000);
        }
        // What a slow link carries in a turn must be enough for what the plan's clients send.
        if random.random_bool(0.5) && self.mix.large == 0 {
            self.mix.socket = (self.body.end() * 4).max(8 << 10) << random.random_range(0..=6);
            // One that takes no message whole.
            if random.random_bool(0.15) {
                self.mix.socket = (self.body.end() / 3).max(2 << 10);
            }
        }
        self.mix.unalike = random.random_bool(0.2).into();
        if random.random_bool(0.25) && self.mix.large == 0 {
            self.mix.room = (self.body.end() * 2 + 2000) * random.random_range(1..=8);
        }
        // Where all may serve, as many connections as a majority needs to have room for them all: servers are full when others are
        // down.
        let looks_on = self.mix.api.min(self.mix.ask + self.mix.http);
        let apart = [self.mix.by_hand, self.mix.http, self.mix.share, self.mix.request, self.mix.pages, looks_on];
        let each = 2 + self.mix.programs + 2 * apart.iter().filter(|share| **share > 0).count() as u64;
        let drains = |interval: &Interval| matches!(interval.fault, Fault::Membership(_));
        if random.random_bool(0.5) && self.core.is_empty() && !self.faults.iter().any(drains) {
            // Those of other servers count, too.
            let peers = 4 * (self.server_hosts().len() as u64 - 1);
            // Of the first client alone.
            let more = 4 * self.mix.locker.min(1) + u64::from(self.clients) * self.mix.caretaker;
            let all = u64::from(self.clients) * each / (self.servers.len() as u64 / 2 + 1);
            // Where segments are lost, those that were open stay half-open, which a server notices after half a minute.
            let times = 1 + self.faults.iter().filter(|interval| interval.fault.loses_segments()).count() as u64;
            self.mix.connections = peers + (all + more) * times + 2;
        }
        // Programs that end or forget their streams leave them open, and need others. So do those that lose patience while one opens.
        let leaves = |fault: &Fault| fault.hosts().iter().any(|host| host.starts_with("client"));
        let others = self.mix.quit
            + self.mix.tuned
            + self.mix.abandon
            + self.mix.by_hand
            + self.mix.http
            + self.mix.share
            + self.mix.request;
        if others == 0 && !self.faults.iter().any(|interval| leaves(&interval.fault)) {
            self.mix.streams = self.mix.programs;
        }
    }

    /// Slow links: to clients, of which a few large messages take long there, or between servers.
    fn draw_rates(&mut self, random: &mut Stream) {
        if random.random_bool(0.07) {
            let largest = random.random_range(20_000..=200_000);
            let room = self.send_a_few(random.random_range(3..=8), largest);
            self.mix.rate = (largest * random.random_range(30..=300) / 100).max(100_000);
            self.mix.socket = self.mix.socket.max(room);
            // What is late for the link's sake breaks no promise.
            for bound in [&mut self.patience, &mut self.service, &mut self.core_liveness, &mut self.liveness] {
                bound.0 += 60_000;
            }
        } else if random.random_bool(0.08) && self.mix.large == 0 {
            // As much as the clients send on average has to get through, several times over.
            let sends = u64::from(self.clients) * (self.mix.programs + 3) * 2000 / self.pace.end().0;
            self.mix.peer_rate = (sends * self.body.end() / 2).max(100_000) << random.random_range(1..=4);
        } else if random.random_bool(if self.mix.large > 0 { 0.7 } else { 0.05 }) && !self.fills_disks() {
            // A large message takes about as long as a server waits for an answer to a small one; and longer at the least rate that
            // servers count on.
            let more = random.random_range(600_000..=3_000_000);
            self.mix.peer_rate = if random.random_bool(0.7) { 512 << 10 } else { more };
            // The rest is small: all of it has to get through.
            self.body = *self.body.start()..=(*self.body.end()).min(4000);
            self.mix.large = self.mix.large.max(10);
            (self.mix.room, self.mix.socket) = (Mix::default().room, Mix::default().socket);
            // What waits behind several of them is late for the link's sake. In the end there are few.
            self.service.0 += 10_000;
            for bound in [&mut self.patience, &mut self.core_liveness, &mut self.liveness] {
                bound.0 += 60_000;
            }
        }
    }

    /// Sockets that take a tenth of a large message: it goes by pieces, each when the one before has been read.
    fn draw_pieces(&mut self, random: &mut Stream) {
        if random.random_bool(0.05) && !self.fills_disks() && self.mix.rate.min(self.mix.peer_rate) == u64::MAX {
            let largest = random.random_range(40_000..=200_000);
            self.send_a_few(random.random_range(3..=8), largest);
            self.mix.socket = largest / 10;
        }
    }

    /// Clients send so many messages, of which some are large, and nothing else happens that has no patience with those. Says how many
    /// bytes an inbox has room for, at least.
    fn send_a_few(&mut self, messages: u32, largest: u64) -> u64 {
        (self.messages, self.body) = (messages, 0..=largest);
        // A stream must not end while its next message is on its way.
        self.mix.idle = Mix::default().idle;
        // The library waits for as long as it takes; those that speak for themselves here do not.
        let only_the_library =
            Mix { http: 0, by_hand: 0, wild: 0, pages: 0, share: 0, request: 0, backup: 0, ..self.mix.clone() };
        let nobody_else = Mix { locker: 0, caretaker: 0, ..only_the_library };
        self.mix = Mix { programs: 1, inboxes: 1, hot: 0, large: 0, ..nobody_else };
        let room = (largest * 2 + 2000) * 8;
        self.mix.room = self.mix.room.max(room);
        room
    }

    /// An inbox that the first client has for itself. What it does with that takes the place of some of what is sent otherwise, and where
    /// clients share nothing goes to everybody then.
    fn draw_locker(&mut self, random: &mut Stream) {
        if random.random_bool(if self.mix.share > 0 { 0.3 } else { 0.7 }) {
            self.mix.locker = random.random_range(10..=30);
            self.messages -= self.messages / 8;
        }
    }

    /// Readers that put things off. In most of these plans one frame carries next to nothing, so that what they count on comes in many.
    fn draw_lazy(&mut self, random: &mut Stream) {
        let is_ordinary = self.mix.inbox == Mix::default().inbox && self.mix.large == 0 && !self.fills_disks();
        let is_quick = self.mix.rate.min(self.mix.peer_rate) == u64::MAX && self.mix.socket >= *self.body.end();
        if is_ordinary && is_quick && random.random_bool(0.6) {
            self.mix.lazy = random.random_range(20..=100);
            // What is not acknowledged takes room.
            self.mix.room = Mix::default().room;
            if random.random_bool(0.8) {
                self.mix.portion = *[1, 512, 2 << 10].choose(random).unwrap_or(&1);
            }
        }
    }

    /// A state that takes long to be written, as large ones do.
    fn draw_flush(&mut self, random: &mut Stream) {
        if random.random_bool(0.3) {
            self.mix.flush = *[20, 100, 300].choose(random).unwrap_or(&100);
        }
    }

    /// Servers that are far from each other: to connect takes longer than from one heartbeat to the next.
    fn draw_distance(&mut self, random: &mut Stream) {
        if random.random_bool(0.07) {
            // What a cluster does that is far apart and has nothing to do shows after a while.
            if self.mix.lull == 0 && random.random_bool(0.6) {
                (self.mix.lull, self.tick) = (32_000, Millis(5));
            }
            let least = random.random_range(50..=80);
            self.latency = Millis(least)..=Millis(least + 10);
            let least = least * 10 + random.random_range(0..=200);
            self.election = Millis(least)..=Millis(least * 2);
            // A receipt takes half a second there, so that small sockets carry next to nothing, and who has no patience gets none.
            (self.messages, self.mix.tuned, self.mix.socket) = (random.random_range(3..=15), 0, Mix::default().socket);
            // Nor would a server that holds one command at a time get through more than two or three a second.
            self.mix.pending = self.mix.pending.max(16 << 10);
            (self.patience.0, self.service.0) = (self.patience.0 + 4000, self.service.0 + 10_000);
            (self.core_liveness.0, self.liveness.0) = (self.core_liveness.0 + 60_000, self.liveness.0 + 60_000);
        }
    }

    /// More than the minute after which connections that only wait are treated otherwise. It costs time, though little happens.
    fn draw_lull(&mut self, random: &mut Stream) {
        if random.random_bool(0.05) {
            (self.mix.lull, self.tick) = (random.random_range(65_000..=90_000), Millis(5));
            // Those of clients without a session have to last as well, and few plans have them.
            if random.random_bool(0.6) {
                (self.mix.http, self.mix.api, self.mix.share) = (100, 100, 0);
            }
        }
    }

    fn draw_delays(&mut self, random: &mut Stream) {
        let least = random.random_range(0..=3);
        self.latency = Millis(least)..=Millis(least + random.random_range(1..=15));
        self.work = Millis(0)..=Millis(random.random_range(0..=2));
        self.sync = Millis(0)..=Millis(random.random_range(0..=8));
    }

    /// A coarse step costs less, for the simulation asks every host in each, and brings what hosts do into other orders:
    /// more of it happens before anybody hears of it.
    fn draw_tick(&mut self, random: &mut Stream) {
        self.tick = Millis(*[1, 2, 2, 5].choose(random).unwrap_or(&1));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn seeds_reach_every_kind_and_leave_each_out_somewhere() {
        let mut with: BTreeMap<&str, u32> = BTreeMap::new();
        for seed in 0..300 {
            let plan = Plan::from_seed(seed);
            assert_eq!(plan, Plan::from_seed(seed));
            assert!(plan.warnings().is_empty(), "{:?}", plan.warnings());
            let kinds: std::collections::BTreeSet<_> = plan.faults.iter().map(|i| i.fault.kind()).collect();
            kinds.into_iter().for_each(|kind| *with.entry(kind).or_default() += 1);
        }
        assert_eq!(with.len(), faults::kinds().len(), "{with:?}");
        assert!(with.values().all(|plans| (10..280).contains(plans)), "{with:?}");
    }
}
