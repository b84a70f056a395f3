//! The Bloom filter of a sorted file.
//!
//! A filter is divided into pages of equal size, and a hash belongs to one of them. So a probe reads one page at most,
//! however large the filters are and however little of them the cache holds. A page is a [split block Bloom filter] as in
//! Parquet, of which a probe reads one cache line.
//!
//! [split block Bloom filter]: https://parquet.apache.org/docs/file-format/bloomfilter/

use sbbf_rs_safe::Filter;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// With this many, about one probe in 180 is a false positive.
const BITS_PER_HASH: usize = 12;

/// The hash of a key or of a prefix of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyHash(u64);

impl KeyHash {
    pub fn of(bytes: &[u8]) -> Self {
        Self(xxh3_64(bytes))
    }

    /// The number of its page.
    fn page(self, pages: u32) -> u32 {
        self.0 as u32 % pages.max(1)
    }
}

/// Where the pages of a filter are in their file. They are adjacent records of one length.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterPages {
    pub offset: u32,
    pub length: u32,
    pub count: u32,
}

impl FilterPages {
    /// The offset of the page that `hash` belongs to.
    pub fn offset_of(self, hash: KeyHash) -> u32 {
        self.offset.saturating_add(hash.page(self.count).saturating_mul(self.length))
    }
}

/// One page of a filter.
#[derive(Debug)]
pub struct FilterPage(Filter);

impl FilterPage {
    /// Builds the pages of a filter, each of at most about `page_bytes`.
    pub fn build(hashes: &[KeyHash], page_bytes: usize) -> Vec<Self> {
        let count = (hashes.len() * BITS_PER_HASH).div_ceil(8 * page_bytes.max(1)).max(1);
        let mut pages: Vec<_> = (0..count).map(|_| Self(Filter::new(BITS_PER_HASH, hashes.len() / count))).collect();
        for hash in hashes {
            pages[hash.page(count as u32) as usize].0.insert_hash(hash.0);
        }
        pages
    }

    /// Returns `None` if `bytes` is not a page.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Filter::from_bytes(bytes).map(Self)
    }

    pub fn bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    #[inline]
    pub fn may_contain(&self, hash: KeyHash) -> bool {
        self.0.contains_hash(hash.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(numbers: std::ops::Range<u32>) -> Vec<KeyHash> {
        numbers.map(|number| KeyHash::of(&number.to_be_bytes())).collect()
    }

    #[test]
    fn filter_has_no_false_negatives_and_few_false_positives() {
        let pages = FilterPage::build(&hashes(0..50_000), 4096);
        let pages: Vec<_> = pages.iter().map(|page| FilterPage::decode(page.bytes()).unwrap()).collect();
        let may_contain = |hash: &KeyHash| pages[hash.page(pages.len() as u32) as usize].may_contain(*hash);
        assert!(hashes(0..50_000).iter().all(may_contain));
        assert!(hashes(50_000..100_000).into_iter().filter(may_contain).count() < 400);
    }

    /// A library that set other bits would take the keys in existing files for absent.
    #[test]
    fn layout_of_the_bits_is_stable() {
        let pages = FilterPage::build(&hashes(0..1000), 256);
        assert_eq!(
            xxh3_64(&pages.iter().flat_map(FilterPage::bytes).copied().collect::<Vec<_>>()),
            5_001_558_676_629_820_527
        );
    }
}
