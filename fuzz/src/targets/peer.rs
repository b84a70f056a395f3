//! Fuzzes the decoders of the peer protocol. Raft messages are decoded through `summarize`.

use bytes::{Bytes, BytesMut};
use restante_broker::raft::{CheckpointMeta, Encoded, Membership, Vote, summarize};
use restante_proto::limits;
use restante_proto::monitoring::health::StatusFrame;
use restante_proto::storage::batch::{decode_entry, encode_entry_with, take_batch};
use restante_proto::wire::frame;
use restante_proto::wire::peer::{self, Bootstrap, BootstrapReply, Hello, HelloReply, LeaderReply, LeaderRequest};

use super::wire::assert_round_trip;

/// Decodes `data` both as a stream of peer frames and as a log entry.
pub fn peer(data: &[u8]) {
    let mut buffer = BytesMut::from(data);
    while let Ok(Some(frame)) = frame::split(&mut buffer, limits::PEER_FRAME_BYTES_MAX) {
        let _ = summarize(&frame);
        match frame.kind {
            peer::HELLO => assert_round_trip::<Hello>(&frame.payload),
            peer::HELLO_REPLY => assert_round_trip::<HelloReply>(&frame.payload),
            peer::BOOTSTRAP => assert_round_trip::<Bootstrap>(&frame.payload),
            peer::BOOTSTRAP_REPLY => assert_round_trip::<BootstrapReply>(&frame.payload),
            peer::LEADER_REQUEST => assert_round_trip::<LeaderRequest>(&frame.payload),
            peer::LEADER_REPLY => assert_round_trip::<LeaderReply>(&frame.payload),
            peer::STATUS => assert_round_trip::<StatusFrame>(&frame.payload),
            peer::FORWARD => batch(frame.payload),
            peer::VOTE | peer::PRE_VOTE | peer::VOTE_REPLY => assert_round_trip::<Encoded<Vote>>(&frame.payload),
            peer::APPEND => assert_round_trip::<Encoded<Membership>>(&frame.payload),
            peer::SNAPSHOT_BEGIN => assert_round_trip::<CheckpointMeta>(&frame.payload),
            _ => {}
        }
    }
    entry(&Bytes::copy_from_slice(data));
}

fn batch(mut payload: Bytes) {
    let Ok(batch) = take_batch(&mut payload) else { return };
    assert_eq!(batch.frames.len(), batch.header.bytes as usize);
}

fn entry(bytes: &Bytes) {
    let Ok((header, batches)) = decode_entry(bytes) else { return };
    let encoded = encode_entry_with(header.time, header.follows_outage, &batches);
    assert_eq!(decode_entry(&encoded).expect("an encoded entry decodes"), (header, batches));
}
