//! Decoding of hostile input: arbitrary bytes, truncation and false lengths.
//!
//! Decoders must not panic or allocate more than a fixed multiple of the input's size.
#![expect(unsafe_code, reason = "a counting allocator must implement the unsafe GlobalAlloc trait")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fmt::Debug;

use bytes::{BufMut as _, Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::*;
use restante_proto::limits;
use restante_proto::queue::{Nack, Settlement};
use restante_proto::request::command::{Command, MESSAGE_KEY, decode_content, encode_content, message_key};
use restante_proto::storage::batch::{Batch, BatchHeader, decode_entry, encode_entry, take_batch};
use restante_proto::wire::client::{Reply, Request};
use restante_proto::wire::frame::{self, BadFrame, Frame};
use restante_proto::wire::peer::{Bootstrap, BootstrapReply, Hello, HelloReply};
use restante_proto::{Epoch, Id, Name, Offset, Origin, Sequence, Stamp, Tag, Time, Timestamp};

/// An allocator that counts the bytes requested by each thread.
struct Counting;

thread_local! {
    static ALLOCATED: Cell<usize> = const { Cell::new(0) };
}

// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let _ = ALLOCATED.try_with(|count| count.set(count.get() + layout.size()));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let _ = ALLOCATED.try_with(|count| count.set(count.get() + size));
        // SAFETY: the caller upholds the contract of `GlobalAlloc::realloc`.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Runs `work` and returns its result with the bytes that it allocated, including those freed again.
fn allocated<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = ALLOCATED.get();
    let result = work();
    (result, ALLOCATED.get() - before)
}

/// The allocation budget for decoding `input` bytes. One byte can decode to a list element of many words, growing lists
/// reallocate, and errors allocate their messages.
fn allowance(input: usize) -> usize {
    4096 + input * 400
}

/// Runs every decoder on `bytes` and returns the most that any of them allocated.
fn decode_all(bytes: &[u8]) -> usize {
    fn one<T>(bytes: &[u8], decode: impl FnOnce(&Bytes) -> T) -> usize {
        let bytes = Bytes::copy_from_slice(bytes);
        allocated(|| drop(decode(&bytes))).1
    }
    [
        one(bytes, |b| Command::decode(b).map(drop)),
        one(bytes, decode_content),
        one(bytes, |b| message_key(b).is_some()),
        one(bytes, |b| frame::take::<Request>(b).map(drop)),
        one(bytes, |b| Reply::decode(b).map(drop)),
        one(bytes, |b| frame::take::<Hello>(b).map(drop)),
        one(bytes, |b| frame::take::<HelloReply>(b).map(drop)),
        one(bytes, |b| frame::take::<Bootstrap>(b).map(drop)),
        one(bytes, |b| frame::take::<BootstrapReply>(b).map(drop)),
        one(bytes, decode_entry),
        one(bytes, |b| take_batch(&mut b.clone())),
        one(bytes, |b| frame::split_bytes(&mut b.clone())),
    ]
    .into_iter()
    .max()
    .unwrap_or(0)
}

/// Generates valid encodings.
fn sample() -> impl Strategy<Value = Vec<u8>> {
    let name = "[A-Za-z0-9._-]{1,64}";
    let encode = |value: &dyn Fn(&mut BytesMut)| {
        let mut buffer = BytesMut::new();
        value(&mut buffer);
        buffer.to_vec()
    };
    prop_oneof![
        (any::<u64>(), name, vec(any::<u8>(), 0..200)).prop_map(move |(n, to, content)| encode(&|buffer| {
            let send =
                Command::Send { producer: Id(n), sequence: Sequence(n / 2), confirmed: Sequence(n / 3), to: &to };
            frame::put_postcard(buffer, &send);
            buffer.put_slice(&content);
        })),
        vec(any::<(u64, u64)>(), 0..100).prop_map(move |ranges| encode(&|buffer| {
            let ranges = ranges.iter().map(|&(a, b)| (Offset(a), Offset(b))).collect();
            let registration = Id(1);
            let epoch = Epoch(1);
            let up_to = Offset(1);
            frame::put_postcard(
                buffer,
                &Command::Ack { registration, epoch, up_to, ranges, request_id: None, name: None },
            );
        })),
        vec((any::<u64>(), ".{0,20}"), 0..20).prop_map(move |nacks| encode(&|buffer| {
            let nack = |(tag, reason): (u64, String)| (Tag(tag).into(), Settlement::Nack(Nack::DeadLetter { reason }));
            let settlements = nacks.iter().cloned().map(nack).collect();
            frame::put_postcard(
                buffer,
                &Command::Settle { request_id: 1, consumer: Id(1), started: Tag(1), settlements, prefetch: None },
            );
        })),
        entry().prop_map(|(time, batches)| encode_entry(time, &batches).to_vec()),
        (vec((".{0,20}", ".{0,20}"), 0..10), vec(any::<u8>(), 0..100))
            .prop_map(|(headers, body)| encode_content(&headers, &body).to_vec()),
    ]
}

fn batch() -> impl Strategy<Value = Batch> {
    (any::<(u64, u64, u64, u32)>(), vec(any::<u8>(), 0..200)).prop_map(
        |((replica_id, boot, sequence, commands), bytes)| {
            let origin = Origin { replica_id, boot };
            let header = BatchHeader {
                scope: Default::default(),
                origin,
                sequence,
                bytes: bytes.len() as u32,
                commands,
                formed_at: Some(Time(u64::MAX)),
            };
            Batch { header, frames: bytes.into() }
        },
    )
}

fn entry() -> impl Strategy<Value = (Stamp, Vec<Batch>)> {
    let stamp = |(elapsed, utc, utc_error_ms)| Stamp { elapsed: Time(elapsed), utc: Timestamp(utc), utc_error_ms };
    (any::<(u64, u64, u64)>().prop_map(stamp), vec(batch(), 0..20))
}

/// Splits frames off `buffer` until it is exhausted or invalid.
fn split_all(buffer: &mut BytesMut, max: usize) -> Result<Vec<Frame>, BadFrame> {
    let mut frames = Vec::new();
    while let Some(frame) = frame::split(buffer, max)? {
        frames.push(frame);
    }
    Ok(frames)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn arbitrary_bytes_neither_panic_nor_overallocate(bytes in vec(any::<u8>(), 0..2000)) {
        prop_assert!(decode_all(&bytes) <= allowance(bytes.len()));
    }

    /// Small bytes are more often valid tags and lengths than arbitrary ones.
    #[test]
    fn small_bytes_neither_panic_nor_overallocate(bytes in vec(0u8..24, 0..2000)) {
        prop_assert!(decode_all(&bytes) <= allowance(bytes.len()));
    }

    #[test]
    fn corrupted_input_neither_panics_nor_overallocates(
        bytes in sample(),
        cut in any::<prop::sample::Index>(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
    ) {
        let mut changed = bytes;
        for (at, byte) in changes {
            if !changed.is_empty() {
                let at = at.index(changed.len());
                changed[at] = byte;
            }
        }
        prop_assert!(decode_all(&changed) <= allowance(changed.len()));
        changed.truncate(cut.index(changed.len() + 1));
        prop_assert!(decode_all(&changed) <= allowance(changed.len()));
    }

    /// Decoding does not depend on how the input is split into reads.
    #[test]
    fn frames_survive_being_cut_into_pieces(
        frames in vec((any::<u8>(), vec(any::<u8>(), 0..300)), 0..10),
        piece in 1usize..400,
    ) {
        let mut sent = BytesMut::new();
        for (kind, body) in &frames {
            frame::put(&mut sent, *kind, &(), body);
        }
        let mut whole = sent.clone().freeze();
        let mut buffer = BytesMut::new();
        let mut received = Vec::new();
        for piece in sent.chunks(piece) {
            buffer.put_slice(piece);
            received.extend(split_all(&mut buffer, 301).unwrap());
        }
        prop_assert!(buffer.is_empty());
        let expected: Vec<_> =
            frames.into_iter().map(|(kind, body)| Frame { kind, payload: Bytes::from(body) }).collect();
        prop_assert_eq!(&received, &expected);
        let mut again = Vec::new();
        while let Some(frame) = frame::split_bytes(&mut whole).unwrap() {
            again.push(frame);
        }
        prop_assert_eq!(again, expected);
    }

    #[test]
    fn any_bytes_as_frames_end_in_frames_or_an_error(bytes in vec(any::<u8>(), 0..200), max in 1usize..100) {
        let mut buffer = BytesMut::from(&bytes[..]);
        if let Ok(frames) = split_all(&mut buffer, max) {
            prop_assert!(frames.iter().all(|frame| frame.payload.len() < max));
            prop_assert!(buffer.len() < 4 + max);
        }
    }

    #[test]
    fn entries_and_batches_round_trip((time, batches) in entry()) {
        let encoded = encode_entry(time, &batches);
        let (header, decoded) = decode_entry(&encoded).unwrap();
        prop_assert_eq!(header.time, time);
        prop_assert_eq!(header.batches as usize, batches.len());
        prop_assert_eq!(decoded, batches);
    }

    /// A truncated entry is always an error, never a shorter entry.
    #[test]
    fn truncated_entry_is_an_error((time, batches) in entry(), at in any::<prop::sample::Index>()) {
        let encoded = encode_entry(time, &batches);
        prop_assert!(decode_entry(&encoded.slice(..at.index(encoded.len()))).is_err());
    }

    #[test]
    fn contents_round_trip(headers in vec((".{0,20}", ".{0,20}"), 0..10), body in vec(any::<u8>(), 0..200)) {
        let (decoded, rest) = decode_content(&encode_content(&headers, &body)).unwrap();
        prop_assert_eq!((decoded, &rest[..]), (headers, &body[..]));
    }

    #[test]
    fn message_key_is_the_first_header_of_that_name(
        headers in vec((prop_oneof![Just(MESSAGE_KEY.to_owned()), ".{0,12}"], ".{0,20}"), 0..5),
    ) {
        let first = headers.iter().find(|(name, _)| name == MESSAGE_KEY).map(|(_, value)| value.as_bytes());
        let content = encode_content(&headers, MESSAGE_KEY.as_bytes());
        prop_assert_eq!(message_key(&content), first);
    }

    #[test]
    fn name_validation_matches_its_documentation(
        text in prop_oneof!["[A-Za-z0-9._-]{0,70}", "[ -~]{250,260}", "[é€]{80,130}", "[\\x00-\\xff]{0,4}", ".{0,70}"],
    ) {
        let plain = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        prop_assert_eq!(Name::server(&text).is_ok(), (1..=64).contains(&text.len()) && text.chars().all(plain));
        let good = (1..=255).contains(&text.len()) && !text.chars().any(|c| matches!(c as u32, 0..=0x1f | 0x7f..=0x9f));
        prop_assert_eq!(Name::new(&text).is_ok(), good);
        prop_assert_eq!(Name::is_valid(&text), good);
        // Decoding also accepts the longer names of topics and filters.
        let mut encoded = BytesMut::new();
        frame::put_postcard(&mut encoded, text.as_str());
        let decoded = frame::take::<Name>(&encoded);
        prop_assert_eq!(decoded.is_ok(), good || Name::filter(&text).is_ok());
        if let Ok((name, _)) = decoded {
            prop_assert_eq!(name.as_str(), text.as_str());
        }
    }
}

#[test]
fn a_length_that_is_too_large_is_rejected_before_anything_is_allocated() {
    for (length, max) in
        [(u32::MAX, limits::PEER_FRAME_BYTES_MAX), (0x8000_0000, limits::CLIENT_FRAME_BYTES_MAX), (11, 10)]
    {
        let mut buffer = BytesMut::from(&length.to_le_bytes()[..]);
        let (rejected, bytes) = allocated(|| frame::split(&mut buffer, max));
        assert_eq!(rejected, Err(BadFrame::TooLarge { bytes: length as usize, max }));
        assert_eq!(bytes, 0);
    }
    let mut buffer = BytesMut::from(&[0, 0, 0, 0, 1][..]);
    assert_eq!(frame::split(&mut buffer, 10), Err(BadFrame::Empty));
}

/// A declared list length is untrusted and must not size an allocation.
#[test]
fn false_list_lengths_do_not_overallocate() {
    fn check<T: Debug>(what: &str, bytes: &[u8], decode: impl Fn(&Bytes) -> Result<T, String>) {
        let bytes = Bytes::copy_from_slice(bytes);
        let (decoded, allocated_bytes) = allocated(|| decode(&bytes));
        assert!(decoded.is_err(), "{what}: {decoded:?}");
        assert!(allocated_bytes <= allowance(bytes.len()), "{what}: allocated {allocated_bytes} bytes");
    }
    fn text(error: impl std::fmt::Display) -> String {
        error.to_string()
    }
    // The varint encodings of 2^32 - 1 and 2^60.
    for huge in [&[0xff, 0xff, 0xff, 0xff, 0x0f][..], &[0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x10]] {
        let with = |front: &[u8]| [front, huge, &[1; 32]].concat();
        check("an ack's ranges", &with(&[1, 1, 1, 1]), |b| Command::decode(b).map(drop).map_err(text));
        check("a send's recipient", &with(&[0, 1, 1, 1]), |b| Command::decode(b).map(drop).map_err(text));
        // The variants are `Settle`, `Operate` with `CreateQueue`, and `SendWithOptions` with `AckAndSend`.
        check("settlements", &with(&[16, 1, 1, 1]), |b| Command::decode(b).map(drop).map_err(text));
        check("settings", &with(&[14, 1, 0, 1, b'q']), |b| Command::decode(b).map(drop).map_err(text));
        check("results", &with(&[9, 1, 1, 1, 5, 0, 1, 1]), |b| Command::decode(b).map(drop).map_err(text));
        check("leases", &with(&[20, 1, 1]), |b| frame::take::<Reply>(b).map(drop).map_err(text));
        check("headers", &with(&[]), |b| decode_content(b).map_err(text));
        check("a header's name", &with(&[1]), |b| decode_content(b).map_err(text));
        check("outcomes", &with(&[2, 1, 1]), |b| frame::take::<Reply>(b).map(drop).map_err(text));
        check("deliveries", &with(&[6, 1, 1]), |b| frame::take::<Reply>(b).map(drop).map_err(text));
        check("an agent", &with(&[0, 1, 1, 0]), |b| frame::take::<Request>(b).map(drop).map_err(text));
        check("an entry's batches", &with(&[1, 1, 0]), |b| decode_entry(b).map(drop).map_err(text));
        check("a batch's bytes", &with(&[0, 0, 1, 1, 1]), |b| take_batch(&mut b.clone()).map(drop).map_err(text));
    }
}
