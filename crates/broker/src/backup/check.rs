//! Reads and verifies a backup file.

use std::io;

use bytes::Bytes;

use super::InvalidBackup;
use super::format::{Parser, Part, Summary};
use restante_runtime::File;
use restante_state::{CredentialCounts, StateMachine, Totals};

/// Size of each read from the file.
const READ_BYTES: usize = 256 << 10;

/// The contents of a verified backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contents {
    /// The file's header and totals.
    pub summary: Summary,
    /// Counts of clients, messages and other objects in the state.
    pub totals: Totals,
    /// The size of the messages that topics have in the object store, in bytes. The file only refers to them.
    pub tiered_bytes: u64,
    /// The credentials that a restore makes valid.
    pub credentials: CredentialCounts,
    /// The state's digest. It equals the one that `status` shows for a server at the same log index.
    pub state_digest: u64,
}

/// Verifies a whole backup in one pass, keeping only its catalog in memory. Blocks.
///
/// # Errors
/// [`InvalidBackup`] if the file is unreadable, damaged, truncated or inconsistent.
pub fn check(file: &dyn File) -> Result<Contents, InvalidBackup> {
    let mut parts = PartReader::new(file)?;
    let mut failed = None;
    let mut records = Records { parts: &mut parts, buffered: Vec::new().into_iter() };
    let state = StateMachine::verify(std::iter::from_fn(|| match records.next_record() {
        Ok(record) => record,
        Err(error) => {
            failed = Some(error);
            None
        }
    }));
    if let Some(error) = failed {
        return Err(error);
    }
    let state = state.map_err(|error| InvalidBackup::State(Box::new(error)))?;
    let summary = parts.summary()?;
    if state.applied() > summary.header.applied {
        let reason = "the header's log index is older than the records".to_owned();
        return Err(InvalidBackup::Damaged { at: 0, why: reason });
    }
    Ok(Contents {
        summary,
        totals: state.visible_totals(),
        tiered_bytes: state.tiered_bytes(),
        credentials: state.credential_counts(),
        state_digest: state.digest(),
    })
}

struct Records<'a, 'b> {
    parts: &'a mut PartReader<'b>,
    buffered: std::vec::IntoIter<(Bytes, Bytes)>,
}

impl Records<'_, '_> {
    fn next_record(&mut self) -> Result<Option<(Vec<u8>, Bytes)>, InvalidBackup> {
        loop {
            if let Some((key, value)) = self.buffered.next() {
                return Ok(Some((key.to_vec(), value)));
            }
            match self.parts.next_records()? {
                Some(records) => self.buffered = records.into_iter(),
                None => return Ok(None),
            }
        }
    }
}

/// Reads the parts of a backup file in order.
pub(super) struct PartReader<'a> {
    file: &'a dyn File,
    length: u64,
    at: u64,
    parser: Parser,
    summary: Option<Summary>,
}

impl<'a> PartReader<'a> {
    /// Reads and verifies the header.
    pub fn new(file: &'a dyn File) -> Result<Self, InvalidBackup> {
        let length = file.len()?;
        let mut at = 0;
        let mut parser = Parser::default();
        loop {
            match parser.next_part()? {
                Some(Part::Header(_)) => return Ok(Self { file, length, at, parser, summary: None }),
                Some(_) => return Err(InvalidBackup::NotABackup),
                None if !feed_parser(file, length, &mut at, &mut parser)? => {
                    parser.finish()?;
                    return Err(InvalidBackup::NotABackup);
                }
                None => {}
            }
        }
    }

    /// Returns the next block of records, or `None` once the trailer has been verified.
    pub fn next_records(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, InvalidBackup> {
        loop {
            match self.parser.next_part()? {
                Some(Part::Records(records)) => return Ok(Some(records)),
                Some(Part::End(summary)) => self.summary = Some(summary),
                Some(Part::Header(_)) => {}
                None => {
                    if !feed_parser(self.file, self.length, &mut self.at, &mut self.parser)? {
                        self.parser.finish()?;
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// Returns the file's summary. Valid only after `next_records` returned `None`.
    pub fn summary(&self) -> Result<Summary, InvalidBackup> {
        self.summary.clone().ok_or(InvalidBackup::Truncated { bytes: self.at })
    }
}

/// Feeds the next bytes of the file to the parser. Returns `false` at the end of the file.
fn feed_parser(file: &dyn File, length: u64, at: &mut u64, parser: &mut Parser) -> Result<bool, InvalidBackup> {
    let bytes = (length - *at).min(READ_BYTES as u64) as usize;
    let mut buffer = vec![0; bytes];
    match file.read_at(*at, &mut buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(InvalidBackup::Truncated { bytes: *at });
        }
        read => read?,
    }
    *at += bytes as u64;
    parser.feed(&buffer);
    Ok(bytes > 0)
}
