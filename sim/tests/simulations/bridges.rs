//! Bridges between two clusters, of which one returns to an earlier state.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::passes;

/// Runs several plans with the fault `loss`, by which a server returns at 6 s to its state at 3 s.
///
/// The line is cut around both moments, for times that the seed draws. The first cut leaves a backlog in the saved state. During the
/// second, a source may give all the offsets that it has lost to new messages.
fn survives_loss(loss: &str) {
    for seed in 0..6 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut text = format!("seed {seed}\nservers a b\nclients 1\ntwo-sites 1\ntick 5ms\nduration 12s\n{loss}\n");
        for (starts, lengths) in [(2000..3000, 1..2000), (5500..6001, 500..5500)] {
            let at = rng.random_range(starts);
            text += &format!("at {at}ms for {}ms partition a | b\n", rng.random_range(lengths));
            // A runner that knows of the cut leaves the messages in their queue.
            if seed % 2 == 0 {
                text += &format!("at {}ms for 20ms reset a | b\n", at - 10);
            }
        }
        passes(&text);
    }
}

#[test]
fn site_is_restored() {
    survives_loss("at 6s for 300ms lost-disk a");
}

#[test]
fn hub_is_restored() {
    survives_loss("at 6s for 300ms lost-disk b");
}

#[test]
fn site_is_rolled_back() {
    survives_loss("at 3s for 3s put-back a");
}

#[test]
fn hub_is_rolled_back() {
    survives_loss("at 3s for 3s put-back b");
}
