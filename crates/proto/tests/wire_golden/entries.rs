//! Goldens of batches and log entries.

use bytes::{Bytes, BytesMut};
use restante_proto::request::command::Command;
use restante_proto::storage::batch::{Batch, BatchHeader, EntryHeader, decode_entry, encode_entry, take_batch};
use restante_proto::wire::frame;
use restante_proto::{NamespaceId, Origin, Scope, Sequence, Stamp, Time, Timestamp};

use crate::{Golden, ID};

fn batch(sequence: u64, commands: &[Command<'_>]) -> Batch {
    let mut frames = BytesMut::new();
    for command in commands {
        command.put(&mut frames, if matches!(command, Command::Send { .. }) { b"\x00x" } else { b"" });
    }
    let origin = Origin { replica_id: 3, boot: 1_700_000_000_000 };
    let header = BatchHeader {
        scope: Scope { shard: 5, namespace: NamespaceId(300) },
        origin,
        sequence,
        bytes: frames.len() as u32,
        commands: commands.len() as u32,
        formed_at: Some(Time(u64::MAX)),
    };
    Batch { header, frames: frames.freeze() }
}

fn examples() -> Vec<(&'static str, Vec<Batch>)> {
    let send =
        |sequence| Command::Send { producer: ID, sequence: Sequence(sequence), confirmed: Sequence(0), to: "bob" };
    let first = batch(1, &[send(1), send(2)]);
    let second = batch(2, &[Command::Tick]);
    vec![
        ("empty", vec![]),
        ("one", vec![first.clone()]),
        ("two", vec![first, second]),
        ("hollow", vec![batch(u64::MAX, &[])]),
    ]
}

#[test]
fn batches_and_entries() {
    let mut golden = Golden::open("entries.hex");
    for (label, batches) in examples() {
        let time = Stamp { elapsed: Time(5), utc: Timestamp(1_700_000_123_456), utc_error_ms: 7 };
        let bytes = golden.check(&format!("entry.{label}"), &encode_entry(time, &batches));
        let (header, decoded) = decode_entry(&bytes).expect("the golden decodes");
        assert_eq!(header, EntryHeader { time, batches: batches.len() as u32, follows_outage: false }, "{label}");
        assert_eq!(decoded, batches, "{label}");
        let Some(first) = batches.first() else { continue };
        // The same batch as it is forwarded to the leader.
        let mut forwarded = BytesMut::new();
        frame::put(&mut forwarded, restante_proto::wire::peer::FORWARD, &first.header, &first.frames);
        let mut bytes = golden.check(&format!("forward.{label}"), &forwarded);
        let mut payload: Bytes = frame::split_bytes(&mut bytes).expect("a frame").expect("a frame").payload;
        assert_eq!(take_batch(&mut payload).expect("the golden decodes"), *first, "{label}");
        assert!(payload.is_empty(), "{label}");
    }
    golden.finish();
}
