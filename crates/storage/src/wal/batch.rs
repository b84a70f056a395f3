//! The on-disk format of a WAL batch. No I/O.
//!
//! A batch starts at a sector boundary and spans whole 512-byte sectors, each verified separately:
//!
//! ```text
//! header sector        magic · payload length · batch number · records · CRCs of data sectors … · own CRC
//! continuation sector  CRCs of further data sectors …                                           · own CRC
//! data sector          512 bytes of payload (the last one padded with zeros)
//! ```
//!
//! * Header and continuation sectors end with their own CRC.
//! * A small payload is stored in the header sector in place of the CRCs, so the batch is written atomically.
//! * Every CRC is combined with the segment's salt, and all but the header's also with the batch number and sector
//!   position. A misplaced or stale sector fails verification. The salt is random and never leaves the server, so a
//!   client cannot forge a batch inside a message.

use crc32c::{crc32c, crc32c_append};

/// The unit that a disk writes atomically, in bytes.
pub const SECTOR: usize = 512;
/// The maximum payload of one batch.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 30;

const MAGIC: [u8; 4] = *b"RSTB";
const FIXED_HEADER_BYTES: usize = 24;
const CRC_AT: usize = SECTOR - 4;
const INLINE_BYTES_MAX: usize = CRC_AT - FIXED_HEADER_BYTES;
const CRCS_IN_HEADER: usize = INLINE_BYTES_MAX / 4;
const CRCS_IN_CONTINUATION: usize = CRC_AT / 4;

/// The sector layout of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    payload: usize,
    continuation: usize,
    data: usize,
}

impl Layout {
    /// Returns the layout for a payload of `payload` bytes.
    pub fn of(payload: usize) -> Self {
        if payload <= INLINE_BYTES_MAX {
            return Self { payload, continuation: 0, data: 0 };
        }
        let data = payload.div_ceil(SECTOR);
        let continuation = data.saturating_sub(CRCS_IN_HEADER).div_ceil(CRCS_IN_CONTINUATION);
        Self { payload, continuation, data }
    }

    /// Returns the batch's total size, a multiple of [`SECTOR`].
    pub fn bytes(self) -> usize {
        (1 + self.continuation + self.data) * SECTOR
    }

    /// Returns the payload's offset within the batch.
    pub fn payload_at(self) -> usize {
        if self.data == 0 { FIXED_HEADER_BYTES } else { (1 + self.continuation) * SECTOR }
    }

    /// Returns the offset of the CRC of data sector `i`.
    fn crc_at(i: usize) -> usize {
        match i.checked_sub(CRCS_IN_HEADER) {
            None => FIXED_HEADER_BYTES + i * 4,
            Some(i) => (1 + i / CRCS_IN_CONTINUATION) * SECTOR + i % CRCS_IN_CONTINUATION * 4,
        }
    }
}

/// Builds a batch in place, without copying the payload.
#[derive(Debug)]
pub struct BatchBuilder {
    layout: Layout,
    bytes: Vec<u8>,
}

impl BatchBuilder {
    /// Starts a batch with a payload of exactly `payload` bytes, reusing the allocation of `bytes`.
    pub fn new(mut bytes: Vec<u8>, payload: usize) -> Self {
        assert!(payload <= PAYLOAD_BYTES_MAX, "the caller splits oversized batches");
        let layout = Layout::of(payload);
        bytes.clear();
        bytes.reserve(layout.bytes());
        bytes.resize(layout.payload_at(), 0);
        Self { layout, bytes }
    }

    /// Returns the buffer to append the payload to.
    pub fn payload(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Fills in the header and checksums. Returns the encoded batch, and the plain CRC of each of its sectors.
    pub fn seal(mut self, salt: u64, number: u64, records: u32) -> (Vec<u8>, Vec<u32>) {
        let layout = self.layout;
        assert_eq!(self.bytes.len(), layout.payload_at() + layout.payload, "the payload has the declared length");
        self.bytes.resize(layout.bytes(), 0);
        let bytes = &mut self.bytes;
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..8].copy_from_slice(&(layout.payload as u32).to_le_bytes());
        bytes[8..16].copy_from_slice(&number.to_le_bytes());
        bytes[16..20].copy_from_slice(&records.to_le_bytes());
        let mut checksums = vec![0; layout.bytes() / SECTOR];
        let seed = seed(salt, number, 0);
        for i in 0..layout.data {
            let sector = 1 + layout.continuation + i;
            checksums[sector] = crc32c(&bytes[sector * SECTOR..][..SECTOR]);
            bytes[Layout::crc_at(i)..][..4].copy_from_slice(&data_crc(checksums[sector], seed, sector).to_le_bytes());
        }
        for (position, sector) in bytes.chunks_exact_mut(SECTOR).take(1 + layout.continuation).enumerate() {
            let crc = own_crc(sector, salt, number, position);
            sector[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
            checksums[position] = crc32c(sector);
        }
        (self.bytes, checksums)
    }
}

/// A decoded header sector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The batch number, consecutive over the life of the WAL.
    pub number: u64,
    /// The number of records in the payload.
    pub records: u32,
    /// The sector layout.
    pub layout: Layout,
}

/// The contents of a sector where a batch may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SectorKind {
    /// A valid header.
    Header(Header),
    /// All zeros: never written.
    Unwritten,
    /// Neither zeros nor a valid header for this segment.
    Bad,
}

/// Classifies a sector where a batch may start.
pub fn classify(sector: &[u8], salt: u64) -> SectorKind {
    if is_zero(sector) {
        return SectorKind::Unwritten;
    }
    let payload = u32_at(sector, 4) as usize;
    if sector[..4] != MAGIC || u32_at(sector, CRC_AT) != own_crc(sector, salt, 0, 0) || payload > PAYLOAD_BYTES_MAX {
        return SectorKind::Bad;
    }
    SectorKind::Header(Header { number: u64_at(sector, 8), records: u32_at(sector, 16), layout: Layout::of(payload) })
}

/// A sector that failed verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadSector {
    /// The sector's index within the batch.
    pub sector: usize,
    /// The sector is all zeros and may never have been written. Otherwise it is corrupt.
    pub unwritten: bool,
}

impl Header {
    /// Verifies every sector of the batch in `bytes`.
    ///
    /// # Errors
    /// Returns a bad sector, preferring a corrupt one to an unwritten one.
    pub fn check(&self, bytes: &[u8], salt: u64) -> Result<(), BadSector> {
        let layout = self.layout;
        let mut unwritten = None;
        let mut check_sector = |sector: usize, good: bool| {
            if good {
                return Ok(());
            }
            if !is_zero(&bytes[sector * SECTOR..][..SECTOR]) {
                return Err(BadSector { sector, unwritten: false });
            }
            unwritten.get_or_insert(BadSector { sector, unwritten: true });
            Ok(())
        };
        // A data sector can be checked only if the sector holding its CRC is valid.
        let mut crc_sector_valid = vec![true; 1 + layout.continuation];
        for sector in 1..=layout.continuation {
            let own = &bytes[sector * SECTOR..][..SECTOR];
            let good = u32_at(own, CRC_AT) == own_crc(own, salt, self.number, sector);
            crc_sector_valid[sector] = good;
            check_sector(sector, good)?;
        }
        let seed = seed(salt, self.number, 0);
        for i in 0..layout.data {
            let at = Layout::crc_at(i);
            if crc_sector_valid[at / SECTOR] {
                let sector = 1 + layout.continuation + i;
                let crc = data_crc(crc32c(&bytes[sector * SECTOR..][..SECTOR]), seed, sector);
                check_sector(sector, crc == u32_at(bytes, at))?;
            }
        }
        unwritten.map_or(Ok(()), Err)
    }

    /// Returns the payload of the batch in `bytes`.
    pub fn payload<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[self.layout.payload_at()..][..self.layout.payload]
    }
}

/// Returns whether all bytes are zero.
pub fn is_zero(bytes: &[u8]) -> bool {
    // Slice comparison compiles to `memcmp`, which matters because recovery scans whole segments of zeros.
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

fn seed(salt: u64, number: u64, sector: usize) -> u32 {
    let mut position = [0; 24];
    position[..8].copy_from_slice(&salt.to_le_bytes());
    position[8..16].copy_from_slice(&number.to_le_bytes());
    position[16..].copy_from_slice(&(sector as u64).to_le_bytes());
    crc32c(&position)
}

/// Binds the plain CRC of a data sector to its position in the batch with this `seed`.
fn data_crc(plain: u32, seed: u32, position: usize) -> u32 {
    plain ^ seed.wrapping_add(position as u32)
}

/// Computes the trailing CRC of a header or continuation sector. The header's seed omits the batch number, which the
/// reader learns only from the header.
fn own_crc(sector: &[u8], salt: u64, number: u64, position: usize) -> u32 {
    crc32c_append(seed(salt, if position == 0 { 0 } else { number }, position), &sector[..CRC_AT])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(payload: &[u8], salt: u64, number: u64) -> Vec<u8> {
        let mut builder = BatchBuilder::new(vec![0xff; 5000], payload.len());
        builder.payload().extend_from_slice(payload);
        let (batch, checksums) = builder.seal(salt, number, 1);
        assert!(batch.chunks(SECTOR).map(crc32c).eq(checksums));
        batch
    }

    fn header(bytes: &[u8], salt: u64) -> Header {
        match classify(&bytes[..SECTOR], salt) {
            SectorKind::Header(header) => header,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn round_trips_at_every_layout_boundary() {
        let full = CRCS_IN_HEADER * SECTOR;
        let more = full + CRCS_IN_CONTINUATION * SECTOR;
        for bytes in [0, 1, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 512, 513, full, full + 1, more, more + 1, 300_000] {
            let payload: Vec<u8> = (0..bytes).map(|i| (i * 7 + 3) as u8).collect();
            let sealed = batch(&payload, 9, 4);
            let header = header(&sealed, 9);
            assert_eq!((header.number, header.records, header.layout.bytes()), (4, 1, sealed.len()));
            assert_eq!(header.check(&sealed, 9), Ok(()));
            assert_eq!(header.payload(&sealed), payload);
        }
    }

    #[test]
    fn distinguishes_corrupt_from_unwritten_sectors() {
        for bytes in [100, 600, CRCS_IN_HEADER * SECTOR + 900] {
            let good = batch(&vec![0x5a; bytes], 3, 8);
            for at in 0..good.len() {
                let mut bad = good.clone();
                bad[at] ^= 1 << (at % 8);
                match classify(&bad[..SECTOR], 3) {
                    SectorKind::Bad => assert!(at < SECTOR),
                    SectorKind::Unwritten => panic!("a nonzero sector was classified as unwritten"),
                    SectorKind::Header(header) => {
                        assert_eq!(header.check(&bad, 3), Err(BadSector { sector: at / SECTOR, unwritten: false }));
                    }
                }
            }
            for sector in 1..good.len() / SECTOR {
                let mut torn = good.clone();
                torn[sector * SECTOR..][..SECTOR].fill(0);
                assert_eq!(header(&torn, 3).check(&torn, 3), Err(BadSector { sector, unwritten: true }));
            }
        }
    }

    #[test]
    fn misplaced_sector_fails_verification() {
        let good = batch(&[0x5a; 2000], 3, 8);
        assert_eq!(classify(&good[..SECTOR], 4), SectorKind::Bad, "another segment's salt");
        let other = batch(&[0x5a; 2000], 3, 9);
        let mut mixed = good.clone();
        mixed[SECTOR..][..SECTOR].copy_from_slice(&other[SECTOR..][..SECTOR]);
        assert_eq!(header(&mixed, 3).check(&mixed, 3), Ok(()), "identical data sectors are interchangeable");
        let long = batch(&vec![1; CRCS_IN_HEADER * SECTOR + 900], 3, 8);
        let mut mixed = batch(&vec![1; CRCS_IN_HEADER * SECTOR + 900], 3, 9);
        mixed[SECTOR..][..SECTOR].copy_from_slice(&long[SECTOR..][..SECTOR]);
        assert_eq!(header(&mixed, 3).check(&mixed, 3), Err(BadSector { sector: 1, unwritten: false }));
    }
}
