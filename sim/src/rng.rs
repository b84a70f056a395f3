//! Independent RNGs derived from the plan's seed and a label.
//!
//! Extra draws from one RNG do not affect any other. Each fault's RNG is labelled with the fault's text, so deleting
//! one fault from a plan leaves the others unchanged.

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The simulator's RNG: small, fast and identical on every platform.
pub type SeededRng = Xoshiro256PlusPlus;

/// Returns the RNG for `label` in the run with `seed`. Changing a label changes how seeds and saved plans replay.
pub fn seeded_rng(seed: u64, label: &str) -> SeededRng {
    SeededRng::seed_from_u64(xxh3_64_with_seed(label.as_bytes(), seed))
}

#[cfg(test)]
mod tests {
    use rand::Rng;

    use super::*;

    #[test]
    fn rng_depends_only_on_seed_and_label() {
        let first = |seed, label| seeded_rng(seed, label).next_u64();
        assert_eq!(first(1, "disk a"), first(1, "disk a"));
        assert_ne!(first(1, "disk a"), first(2, "disk a"));
        assert_ne!(first(1, "disk a"), first(1, "disk b"));
    }
}
