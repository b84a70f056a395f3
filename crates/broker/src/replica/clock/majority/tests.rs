use restante_proto::Time;

use super::*;

const HOUR: i64 = 3_600_000;
/// True UTC when the term starts.
const START: u64 = 1_800_000_000_000;
/// The last stamp of the previous term, an hour earlier.
const LAST: Stamp = Stamp { elapsed: Time(5000), utc: Timestamp(START - HOUR as u64), utc_error_ms: 0 };
const HEARTBEAT_MS: u64 = 100;
const MAX_AGE_MS: u64 = 1000;

/// A server's clocks. By default they are correct, and the server has just booted.
#[derive(Debug, Clone, Copy, Default)]
struct Server {
    wall_error_ms: i64,
    drift_percent: i64,
    uptime_ms: u64,
    is_down: bool,
}

/// A cluster that server 0 leads.
struct Cluster {
    servers: Vec<Server>,
    clock: MajorityClock,
    reports: BTreeMap<ReplicaId, Report>,
    one_way_ms: u64,
    now_ms: u64,
}

impl Cluster {
    fn new(last: Stamp, servers: &[Server]) -> Self {
        let clock = MajorityClock::new(last);
        Self { servers: servers.to_vec(), clock, reports: BTreeMap::new(), one_way_ms: 0, now_ms: 0 }
    }

    fn read(&self, server: usize) -> ClockReading {
        let Server { wall_error_ms, uptime_ms, .. } = self.servers[server];
        let wall = Timestamp((START + self.now_ms).saturating_add_signed(wall_error_ms));
        ClockReading { boot: 1, uptime_ms, wall, applied: LAST.elapsed, applied_at_ms: 0 }
    }

    fn pass(&mut self, millis: u64) {
        self.now_ms += millis;
        for server in &mut self.servers {
            let drift = millis as i64 * server.drift_percent / 100;
            server.uptime_ms = (server.uptime_ms + millis).saturating_add_signed(drift);
            server.wall_error_ms += drift;
        }
    }

    /// Runs heartbeats for at least `millis`. Returns how far elapsed time and UTC are then ahead of the truth.
    fn run(&mut self, millis: u64) -> (i64, i64) {
        let until = self.now_ms + millis;
        while self.now_ms < until {
            self.pass(HEARTBEAT_MS);
            let sent_ms = self.servers[0].uptime_ms;
            self.pass(self.one_way_ms);
            let up = (1..self.servers.len()).filter(|server| !self.servers[*server].is_down);
            let readings: Vec<_> = up.map(|server| (server as u64, self.read(server))).collect();
            self.pass(self.one_way_ms);
            let own = self.read(0);
            for (id, reading) in readings {
                self.reports.insert(id, Report { reading, sent_ms, received_ms: own.uptime_ms });
            }
            self.reports.insert(0, Report::own(own));
            let reports: Vec<_> = self.reports.clone().into_iter().collect();
            self.clock.update(&own, &reports, self.servers.len(), MAX_AGE_MS);
        }
        let stamp = self.clock.stamp().expect("a majority is up");
        let truth = LAST.plus_ms(HOUR as u64 + self.now_ms);
        (stamp.elapsed.0 as i64 - truth.elapsed.0 as i64, stamp.utc.0 as i64 - truth.utc.0 as i64)
    }
}

const CORRECT: Server = Server { wall_error_ms: 0, drift_percent: 0, uptime_ms: 0, is_down: false };
const DOWN: Server = Server { is_down: true, ..CORRECT };

fn off_by(wall_error_ms: i64) -> Server {
    Server { wall_error_ms, ..CORRECT }
}

#[track_caller]
fn assert_near(errors: (i64, i64), expected: (i64, i64)) {
    assert!((errors.0 - expected.0).abs() <= 5 && (errors.1 - expected.1).abs() <= 5, "{errors:?}, not {expected:?}");
}

#[test]
fn correct_clocks_are_exact_at_any_latency_and_count_the_outage() {
    for servers in [&[CORRECT][..], &[CORRECT; 3], &[CORRECT, CORRECT, DOWN], &[CORRECT; 4]] {
        let mut cluster = Cluster::new(LAST, servers);
        for one_way_ms in [700, 1, 2000, 30] {
            cluster.one_way_ms = one_way_ms;
            assert_eq!(cluster.run(5000), (0, 0));
        }
        assert!(cluster.clock.skews().values().all(|skew| *skew == 0));
    }
}

#[test]
fn there_is_no_time_until_a_majority_reports() {
    let cluster = Cluster::new(LAST, &[CORRECT; 3]);
    let mut clock = MajorityClock::new(LAST);
    let own = cluster.read(0);
    clock.update(&own, &[(0, Report::own(own))], 3, MAX_AGE_MS);
    assert_eq!(clock.stamp(), None);
}

#[test]
fn elapsed_time_starts_at_zero() {
    let mut cluster = Cluster::new(Stamp::default(), &[CORRECT; 3]);
    assert_eq!(cluster.run(1).1, 0);
    assert_eq!(cluster.clock.stamp().map(|stamp| stamp.elapsed), Some(Time(0)));
}

#[test]
fn wrong_wall_clock_on_a_minority_changes_nothing() {
    for wrong in 0..3 {
        for error in [24 * HOUR, -HOUR / 2, -24 * HOUR] {
            let mut servers = [CORRECT; 3];
            servers[wrong] = off_by(error);
            let mut cluster = Cluster::new(LAST, &servers);
            assert_near(cluster.run(1000), (0, 0));
            assert!((cluster.clock.skews()[&(wrong as u64)] - error).abs() <= 5);
            // The wrong clock is now part of the only majority.
            cluster.servers[if wrong == 2 { 1 } else { 2 }].is_down = true;
            assert_near(cluster.run(5000), (0, 0));
        }
    }
}

#[test]
fn drift_on_a_minority_does_not_speed_up_time() {
    for (wrong, drift_percent) in [(0, 40), (0, -40), (1, 40), (1, -40)] {
        let mut cluster = Cluster::new(LAST, &[CORRECT; 3]);
        cluster.run(1);
        cluster.servers[wrong].drift_percent = drift_percent;
        assert_near(cluster.run(60_000), (0, 0));
        cluster.servers[2].is_down = true;
        let (before, _) = cluster.run(60_000);
        assert!(before <= 5, "{before}");
        // Time that was lost to a slow clock stays lost.
        cluster.servers[wrong].drift_percent = 0;
        cluster.servers[2].is_down = false;
        let (after, utc) = cluster.run(5000);
        assert!(after <= before + 5 && utc.abs() <= 5, "{before}, then {after} and {utc}");
    }
}

#[test]
fn correcting_all_wall_clocks_moves_only_utc() {
    for count in [1, 3] {
        let mut cluster = Cluster::new(LAST, &vec![CORRECT; count]);
        cluster.run(1);
        for error in [HOUR, -HOUR, 0] {
            cluster.servers.iter_mut().for_each(|server| server.wall_error_ms = error);
            assert_eq!(cluster.run(1000), (0, error));
        }
    }
}

#[test]
fn failover_is_timed_by_monotonic_clocks_too() {
    let running = |wall_error_ms| Server { uptime_ms: HOUR as u64, ..off_by(wall_error_ms) };
    assert_near(Cluster::new(LAST, &[running(-HOUR / 2), running(0), DOWN]).run(1), (0, 0));
}

#[test]
fn outage_is_counted_if_a_wall_clock_was_reset_or_is_ahead() {
    for error in [-(START as i64), 24 * HOUR] {
        assert_near(Cluster::new(LAST, &[off_by(error), CORRECT, DOWN]).run(1), (0, 0));
        assert_near(Cluster::new(LAST, &[CORRECT, off_by(error), DOWN]).run(1), (0, 0));
    }
}

#[test]
fn time_lost_to_a_disputed_outage_is_never_made_up() {
    let mut cluster = Cluster::new(LAST, &[CORRECT, off_by(-HOUR / 2), DOWN]);
    assert_near(cluster.run(1), (-HOUR / 2, -HOUR / 2));
    // A timer may have started at this stamp, so neither this leader nor the next may add the other half hour.
    let disputed = cluster.clock.stamp().expect("a majority is up");
    cluster.servers[2].is_down = false;
    assert_near(cluster.run(1), (-HOUR / 2, 0));
    cluster.clock = MajorityClock::new(disputed);
    assert_near(cluster.run(1), (-HOUR / 2, 0));
}
