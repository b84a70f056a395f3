//! The messages of a [`Command::SendBatch`]: whatever one producer has waiting, with any destinations and options.

use std::fmt;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::messaging::sharing::{SendOptions, Target};
use crate::request::command::Command;
use crate::{ProducerId, Sequence, limits};

/// Upper bound on the encoded size of a group without its name, and of one more message with a key, in bytes.
const GROUP_BYTES_MAX: usize = 64;

/// The [hash](crate::messaging::idempotency::key_hash) of an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHash(#[serde(with = "postcard::fixint::le")] pub u128);

/// Consecutive messages of a run that have one destination, and the same options apart from their idempotency keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SendGroup<'a> {
    /// One client, queue, topic or exchange.
    #[serde(borrow)]
    pub to: Target<'a>,
    /// Number of messages; at least 1.
    pub count: u32,
    /// `None` for the defaults. They have no idempotency key, last value or packet id.
    pub options: Option<Box<SendOptions>>,
    /// The idempotency key of each message, or empty if none has one.
    pub keys: Vec<KeyHash>,
}

impl<'a> SendGroup<'a> {
    /// A group of `count` messages without options.
    pub fn plain(to: Target<'a>, count: usize) -> Self {
        Self { to, count: count as u32, options: None, keys: Vec::new() }
    }

    /// The options of the message at `index`, with its key.
    pub fn options_of(&self, index: usize) -> SendOptions {
        let idempotency_key = self.keys.get(index).map(|key| key.0);
        SendOptions { idempotency_key, ..self.options.as_deref().copied().unwrap_or_default() }
    }
}

/// Decodes the groups of a run. A few bytes can stand for a group, so their number is checked before they take memory.
pub(crate) fn deserialize_groups<'de: 'a, 'a, D: Deserializer<'de>>(input: D) -> Result<Vec<SendGroup<'a>>, D::Error> {
    struct Groups;

    impl<'de> Visitor<'de> for Groups {
        type Value = Vec<SendGroup<'de>>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {} groups", limits::RUN_MESSAGES_MAX)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
            let mut groups = Vec::with_capacity(items.size_hint().unwrap_or(0).min(limits::RUN_MESSAGES_MAX));
            while let Some(group) = items.next_element()? {
                if groups.len() == limits::RUN_MESSAGES_MAX {
                    return Err(crate::release::invalid("the run has too many groups"));
                }
                groups.push(group);
            }
            Ok(groups)
        }
    }

    input.deserialize_seq(Groups)
}

/// Collects messages into one [`Command::SendBatch`].
#[derive(Debug)]
pub struct RunBuilder<'a> {
    groups: Vec<SendGroup<'a>>,
    sizes: Vec<u32>,
    /// What is left of the limit on the contents and the groups together.
    bytes_left: usize,
}

impl<'a> RunBuilder<'a> {
    /// Starts a run of at most `max_bytes`, which is capped at [`limits::RUN_BYTES_MAX`].
    pub fn new(max_bytes: usize) -> Self {
        Self { groups: Vec::new(), sizes: Vec::new(), bytes_left: max_bytes.min(limits::RUN_BYTES_MAX) }
    }

    /// Adds a message with `content_bytes` bytes of content. Returns `false` if the run is full, or the message needs a
    /// command of its own. `options` may be `None` for the defaults, which is faster.
    pub fn try_push(&mut self, to: Target<'a>, options: Option<&SendOptions>, content_bytes: usize) -> bool {
        let (Target::Client(name) | Target::Queue(name) | Target::Topic(name) | Target::Exchange(name)) = to else {
            return false;
        };
        let key = options.and_then(|options| options.idempotency_key).map(KeyHash);
        let shared = options.map(|options| SendOptions { idempotency_key: None, ..*options });
        let shared = shared.filter(|options| *options != SendOptions::default());
        let continues = self.groups.last().is_some_and(|last| {
            last.to == to && last.options.as_deref() == shared.as_ref() && last.keys.is_empty() == key.is_none()
        });
        let bytes = content_bytes + if continues || self.groups.is_empty() { 0 } else { name.len() + GROUP_BYTES_MAX };
        if bytes > self.bytes_left
            || self.len() == limits::RUN_MESSAGES_MAX
            || shared.is_some_and(|it| it.uses_sessions())
        {
            return false;
        }
        match self.groups.last_mut().filter(|_| continues) {
            Some(last) => {
                last.count += 1;
                last.keys.extend(key);
            }
            None => {
                self.groups.push(SendGroup { to, count: 1, options: shared.map(Box::new), keys: Vec::from_iter(key) })
            }
        }
        self.bytes_left -= bytes;
        self.sizes.push(content_bytes as u32);
        true
    }

    /// Number of messages.
    pub fn len(&self) -> usize {
        self.sizes.len()
    }

    /// Whether no message was added.
    pub fn is_empty(&self) -> bool {
        self.sizes.is_empty()
    }

    /// Returns the command. `sequence` is that of the first message.
    pub fn finish(self, producer: ProducerId, sequence: Sequence, confirmed: Sequence) -> Command<'a> {
        Command::SendBatch { producer, sequence, confirmed, groups: self.groups, sizes: self.sizes }
    }
}

/// One send of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SingleSend<'a> {
    /// Its sequence.
    pub sequence: Sequence,
    /// Its recipients.
    pub to: Target<'a>,
    /// Its options.
    pub options: SendOptions,
    /// Its headers and payload.
    pub content: &'a [u8],
}

impl<'a> Command<'a> {
    /// A run of messages without options for one destination.
    pub fn plain_run(
        producer: ProducerId,
        sequence: Sequence,
        confirmed: Sequence,
        to: Target<'a>,
        sizes: Vec<u32>,
    ) -> Self {
        Self::SendBatch { producer, sequence, confirmed, groups: vec![SendGroup::plain(to, sizes.len())], sizes }
    }

    /// The sends that this command stands for, given the `contents` that follow it. Empty for other commands, and
    /// incomplete for a malformed run.
    pub fn single_sends(&self, mut contents: &'a [u8]) -> Vec<SingleSend<'a>> {
        let only = |sequence, to, options| vec![SingleSend { sequence, to, options, content: contents }];
        match self {
            Self::Send { sequence, to, .. } => only(*sequence, Target::Client(to), SendOptions::default()),
            Self::SendWithOptions { sequence, to, options, .. } => only(*sequence, to.clone(), *options),
            Self::SendBatch { sequence, groups, sizes, .. } => {
                let messages =
                    groups.iter().flat_map(|group| (0..group.count as usize).map(move |index| (group, index)));
                let sends = messages.zip(sizes).zip(0..).map_while(|(((group, index), size), position)| {
                    let sequence = Sequence(sequence.0.saturating_add(position));
                    let content = contents.split_off(..*size as usize)?;
                    Some(SingleSend { sequence, to: group.to.clone(), options: group.options_of(index), content })
                });
                sends.collect()
            }
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Id;
    use crate::wire::frame;

    #[test]
    fn run_stands_for_its_messages_whatever_their_destinations_and_options() {
        let keyed = |key| SendOptions { idempotency_key: Some(key), ..SendOptions::default() };
        let messages = [
            (Target::Client("a"), SendOptions::default()),
            (Target::Client("a"), keyed(1)),
            (Target::Client("a"), keyed(2)),
            (Target::Client("a"), SendOptions { ttl_ms: 5, ..keyed(3) }),
            (Target::Queue("a"), SendOptions::default()),
            (Target::Queue("a"), SendOptions::default()),
        ];
        let mut run = RunBuilder::new(usize::MAX);
        assert!(messages.iter().all(|(to, options)| run.try_push(to.clone(), Some(options), 1)));
        assert!(!run.try_push(Target::Broadcast, None, 1));
        assert!(!run.try_push(Target::Topic("a"), Some(&SendOptions { packet_id: Some(1), ..keyed(4) }), 1));
        let encoded = frame::encode(&run.finish(Id(1), Sequence(7), Sequence(0)));
        let (command, _) = frame::take::<Command<'_>>(&encoded).unwrap();
        assert!(matches!(&command, Command::SendBatch { groups, .. } if groups.len() == 4));
        let expected = (7..).zip(messages).zip(b"abcdef".chunks(1));
        let expected =
            expected.map(|((at, (to, options)), content)| SingleSend { sequence: Sequence(at), to, options, content });
        assert_eq!(command.single_sends(b"abcdef"), Vec::from_iter(expected));
    }

    #[test]
    fn names_count_against_the_size_of_a_run() {
        let names = ["a", "b"].map(|letter| letter.repeat(limits::TOPIC_BYTES_MAX));
        let mut run = RunBuilder::new(usize::MAX);
        names.iter().cycle().take_while(|name| run.try_push(Target::Topic(name), None, 1)).for_each(drop);
        assert!(frame::encode(&run.finish(Id(1), Sequence(1), Sequence(0))).len() <= limits::COMMAND_HEADER_BYTES_MAX);
    }

    #[test]
    fn too_many_groups_do_not_decode() {
        let decodes = |count| {
            let groups = vec![SendGroup::plain(Target::Client("a"), 1); count];
            let sizes = Vec::new();
            let run =
                Command::SendBatch { producer: Id(1), sequence: Sequence(1), confirmed: Sequence(0), groups, sizes };
            frame::take::<Command<'_>>(&frame::encode(&run)).is_ok()
        };
        assert_eq!([limits::RUN_MESSAGES_MAX, limits::RUN_MESSAGES_MAX + 1].map(decodes), [true, false]);
    }
}
