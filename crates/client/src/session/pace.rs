//! How long what was sent may be on its way before its silence counts.
//!
//! An answer waits behind everything that was sent before it. On a link that takes seconds for a large message, a client that
//! left for the silence would send the same again to the next server, for ever. So after each connection that is left with much
//! on its way, the link is taken to be slower, until answers show that it is not.

use std::time::Duration;

/// Less than this is no reason for a silence.
const MUCH: u64 = 16 << 10;
/// The first pace that is tried, in bytes a second, and the slowest that is allowed for.
const FIRST: u64 = 512 << 10;
const SLOWEST: u64 = 32 << 10;
/// What is sent later than this after the last sign of life is no reason for the silence that it is sent into.
const SOON: Duration = Duration::from_millis(300);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Bytes a second that the link takes at least; `None` while nothing says that it is slow.
    rate: Option<u64>,
    /// When everything that was sent has arrived, at that rate.
    clear_at: Duration,
    heard: Duration,
    /// Since when the bytes are counted that a ping is to prove.
    since: Duration,
    sent: u64,
    /// Such a ping, and the bytes before it.
    proof: Option<(u64, u64)>,
}

impl Pace {
    /// A connection is open, on which nothing is on its way.
    pub(super) fn begin(&mut self, now: Duration) {
        *self = Self { rate: self.rate, clear_at: now, heard: now, since: now, ..Self::default() };
    }

    /// Whether the link was found to be slow: then it is to be asked also while it is busy.
    pub(super) fn is_slow(&self) -> bool {
        self.rate.is_some()
    }

    /// Something arrived.
    pub(super) fn heard(&mut self, now: Duration) {
        self.heard = now;
    }

    /// Bytes go out.
    pub(super) fn sent(&mut self, now: Duration, bytes: usize) {
        self.sent += bytes as u64;
        if now < self.heard + SOON {
            self.clear_at = self.clear_at.max(now) + self.takes(bytes as u64);
        }
    }

    /// A ping goes out behind all that.
    pub(super) fn pinged(&mut self, ping: u64) {
        self.proof.get_or_insert((ping, self.sent));
    }

    /// A ping was answered: what was sent before it has arrived.
    pub(super) fn answered(&mut self, now: Duration, ping: u64) {
        let Some((_, sent)) = self.proof.take_if(|(proof, _)| *proof <= ping) else { return };
        if let Some(rate) = self.rate
            && sent >= MUCH
        {
            let took = now.saturating_sub(self.since).as_secs_f64().max(0.001);
            let seen = (sent as f64 / took) as u64;
            self.rate = if seen > FIRST { None } else { Some(rate.max(seen)) };
        }
        (self.since, self.sent) = (now, self.sent - sent);
        self.clear_at = now + self.takes(self.sent);
    }

    /// The server was silent for too long, with so many bytes of sends that it has not answered. What was heard since they went out
    /// says nothing about them: it may have been on its way before.
    pub(super) fn gave_up(&mut self, unanswered: usize) {
        if unanswered as u64 >= MUCH {
            self.rate = Some(self.rate.map_or(FIRST, |rate| (rate / 2).max(SLOWEST)));
        }
    }

    fn takes(&self, bytes: u64) -> Duration {
        self.rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate as f64))
    }

    /// Since when an answer could have come.
    pub(super) fn clear_at(&self) -> Duration {
        self.clear_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LARGE: usize = 1 << 20;

    /// After some attempts that came to nothing.
    fn slow(attempts: u32) -> (Pace, Vec<u64>) {
        let mut pace = Pace::default();
        let allowed = (0..attempts).map(|attempt| {
            let now = SECOND * 100 * attempt;
            pace.begin(now);
            pace.sent(now, LARGE);
            let allowed = (pace.clear_at() - now).as_secs();
            pace.gave_up(LARGE);
            allowed
        });
        let allowed = allowed.collect();
        (pace, allowed)
    }

    #[test]
    fn a_large_message_has_as_long_as_it_takes_after_some_attempts() {
        assert_eq!(slow(7).1, [0, 2, 4, 8, 16, 32, 32]);
    }

    #[test]
    fn only_with_much_on_its_way_a_silence_may_be_the_links() {
        let mut pace = Pace::default();
        pace.begin(SECOND);
        pace.sent(SECOND, LARGE);
        pace.heard(SECOND);
        pace.gave_up(1000);
        assert!(!pace.is_slow());
        pace.gave_up(LARGE);
        assert!(pace.is_slow());
    }

    /// Who goes on sending to a server that is dead is not to wait for it the longer.
    #[test]
    fn what_is_sent_into_a_silence_prolongs_nothing() {
        let (mut pace, _) = slow(9);
        pace.begin(SECOND);
        (0..100).for_each(|n| pace.sent(SECOND + SECOND * n / 10, 5000));
        assert!(pace.clear_at() < SECOND * 2, "{:?}", pace.clear_at());
    }

    #[test]
    fn answers_that_come_soon_show_that_the_link_is_quick() {
        let (mut pace, _) = slow(4);
        pace.begin(SECOND * 300);
        let mut ask = |ping, at, took| {
            pace.heard(at);
            pace.sent(at, LARGE);
            pace.pinged(ping);
            let allowed = pace.clear_at().saturating_sub(at);
            pace.answered(at + took, ping);
            allowed.as_secs()
        };
        assert_eq!(ask(1, SECOND * 301, SECOND * 7), 16);
        assert_eq!(ask(2, SECOND * 320, SECOND / 10), 8, "it took eight seconds, and pauses say nothing");
        assert_eq!(ask(3, SECOND * 320 + SECOND / 5, SECOND / 10), 8);
        assert_eq!(ask(4, SECOND * 321, SECOND / 10), 0);
    }
}
