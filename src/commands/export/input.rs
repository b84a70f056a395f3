//! Reads an export, and checks all of it before anything is imported.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _};
use std::path::Path;

use restante_client::{Address, Message, Name};
use restante_proto::limits;
use restante_proto::messaging::topic::{is_topic, matches_filter};

use super::format::{Line, Record};
use crate::common::failure::{Exit, Failure};
use crate::common::files;

/// The longest line. JSON needs up to six characters for one byte.
const LINE_BYTES_MAX: u64 = 7 * limits::PAYLOAD_BYTES_MAX as u64;

/// An export that can be read more than once.
pub struct Input {
    name: String,
    file: File,
}

/// What a valid export contains.
pub struct Summary {
    /// Its first line, if that defines a queue or a topic.
    pub definition: Option<Line>,
    pub destination: Address,
    /// The topics that an import publishes to.
    pub topics: BTreeSet<Name>,
    /// The number of messages with each fingerprint.
    pub fingerprints: BTreeMap<u128, u64>,
    /// About what the messages count against a limit, in bytes.
    pub bytes: u64,
}

impl Input {
    /// Opens a file, or stdin for `-`. A pipe is copied to a temporary file.
    pub fn open(path: &Path) -> Result<Self, Failure> {
        let copy = |from: &mut dyn io::Read| {
            let copied = tempfile::tempfile().and_then(|mut file| io::copy(from, &mut file).map(|_| file));
            copied.map_err(|error| files::io_failure("make a temporary copy of", path, &error))
        };
        if path == Path::new("-") {
            return Ok(Self { name: "stdin".to_owned(), file: copy(&mut io::stdin().lock())? });
        }
        let mut file = files::open(path)?;
        Ok(Self { name: path.display().to_string(), file: if path.is_file() { file } else { copy(&mut file)? } })
    }

    /// Names a line in an error.
    pub fn place(&self, number: u64) -> String {
        format!("line {number} of {}", self.name)
    }

    fn bad_line(&self, number: u64, reason: impl ToString) -> Failure {
        Failure::new(Exit::BadData, reason.to_string()).context(self.place(number))
    }

    /// The lines that are not blank, with their numbers from 1.
    pub fn lines(&self) -> Result<impl Iterator<Item = Result<(u64, Line), Failure>>, Failure> {
        let mut reader = BufReader::new(&self.file);
        reader.rewind().map_err(|error| self.bad_line(1, error))?;
        let lines = (1..).map_while(move |number| {
            let mut text = Vec::new();
            let line = match reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut text) {
                Ok(0) => return None,
                Ok(_) if text.trim_ascii().is_empty() => return Some(None),
                Ok(_) => Line::parse(text.trim_ascii_end()),
                Err(error) => Err(error.to_string()),
            };
            Some(Some(line.map(|line| (number, line)).map_err(|reason| self.bad_line(number, reason))))
        });
        Ok(lines.flatten())
    }

    /// The destination, the message and the fingerprint of a line. A message keeps its own topic within a family.
    pub fn message(
        &self,
        number: u64,
        record: &Record,
        destination: &Address,
    ) -> Result<(Address, Message, u128), Failure> {
        let to = match destination {
            Address::Topic(family) if !is_topic(family) => {
                let topic = record.topic.clone().filter(|topic| is_topic(topic) && matches_filter(topic, family));
                Address::Topic(topic.ok_or_else(|| self.bad_line(number, format!("`topic` must match {family}")))?)
            }
            _ => destination.clone(),
        };
        let message = record.message().map_err(|reason| self.bad_line(number, reason))?;
        let fingerprint = record.fingerprint(&message);
        Ok((to, message, fingerprint))
    }

    /// Checks every line for an import into `chosen`, or else into the exported queue or topic.
    pub fn check(&self, chosen: Option<Address>) -> Result<Summary, Failure> {
        let mut lines = self.lines()?.peekable();
        let first =
            lines.next_if(|first| first.as_ref().map_or(true, |(_, line)| line.address().is_some())).transpose()?;
        if first.is_none() && lines.peek().is_none() {
            return Err(Failure::new(Exit::BadData, format!("{} is empty", self.name)));
        }
        let (mut last, definition) = first.map_or((0, None), |(number, line)| (number, Some(line)));
        let Some(destination) = chosen.or_else(|| definition.as_ref()?.address()) else {
            return Err(Failure::new(
                Exit::Usage,
                format!("{} names no destination; pass --queue or --topic", self.name),
            ));
        };
        let mut topics = BTreeSet::new();
        let mut fingerprints = BTreeMap::new();
        let mut bytes = 0;
        let mut has_ended = false;
        for line in lines {
            let (number, line) = line?;
            last = number;
            has_ended = matches!(line, Line::End { .. });
            if line.address().is_some() {
                return Err(self.bad_line(number, "only the first line may define a queue or a topic"));
            }
            let Line::Message(record) = line else { continue };
            let (to, message, fingerprint) = self.message(number, &record, &destination)?;
            if let Address::Topic(topic) = to {
                topics.insert(topic);
            }
            *fingerprints.entry(fingerprint).or_default() += 1;
            bytes += message.payload().len() as u64 + limits::MESSAGE_OVERHEAD_BYTES;
        }
        if definition.is_some() && !has_ended {
            return Err(
                self.bad_line(last, "the export is cut off after this line; a complete one ends with the type `end`")
            );
        }
        Ok(Summary { definition, destination, topics, fingerprints, bytes })
    }
}
