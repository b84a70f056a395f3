//! Checks the state machine against the reference model.
//!
//! A step takes about a millisecond, so an input adds only a few to one of the histories that were run at the start.

use restante_model::differential::Prefix;

const STEPS_MAX: usize = 4;
/// Separates the steps, so that inserting or removing another byte changes only one of them.
const SEPARATOR: u8 = 0xff;
/// One input in this many gets the slow final checks. Its checksum decides, or its mutations would all be slow too.
const ENDING_INTERVAL: u32 = 32;

thread_local! {
    static PREFIXES: Vec<Prefix> = (1..=64).map(prefix).collect();
}

/// A history of up to 105 steps, whose seeds no input can repeat.
fn prefix(number: u64) -> Prefix {
    let mix = number << 40;
    Prefix::new(mix, &Vec::from_iter((1..=number % 8 * 15).map(|step| mix + step)), number.is_multiple_of(3))
}

/// Continues the history that the first byte chooses. Each step has a seed of two bytes, and then a byte per choice.
///
/// The first call on a thread runs all those histories, even if `data` is empty.
pub fn model(data: &[u8]) {
    PREFIXES.with(|prefixes| {
        let Some((first, rest)) = data.split_first() else { return };
        let steps = rest.split(|byte| *byte == SEPARATOR).filter_map(|step| {
            let (seed, shifts) = step.split_first_chunk::<2>()?;
            Some((u64::from(u16::from_le_bytes(*seed)), shifts))
        });
        let checksum = crc32c::crc32c(data);
        let ending = checksum.is_multiple_of(ENDING_INTERVAL).then_some(!u64::from(checksum));
        prefixes[usize::from(*first) % prefixes.len()].check(&Vec::from_iter(steps.take(STEPS_MAX)), ending);
    });
}
