//! Fuzzes the decoders of the peer protocol. Raft messages are decoded through `summarize`.

use bytes::{Bytes, BytesMut};
use restante_broker::raft::{CheckpointMeta, Membership, Promote, outline};
use restante_proto::batch::{decode_entry, encode_entry, take_batch};
use restante_proto::frame;
use restante_proto::limits;
use restante_proto::peer::{self, Bootstrap, BootstrapReply, Hello, HelloReply, LeaderReply, LeaderRequest};

use super::wire::comes_back;

/// Decodes `data` both as a stream of peer frames and as a log entry.
pub fn peer(data: &[u8]) {
    let mut buffer = BytesMut::from(data);
    while let Ok(Some(frame)) = frame::split(&mut buffer, limits::PEER_FRAME_BYTES_MAX) {
        let _ = outline(&frame);
        match frame.kind {
            peer::HANDSHAKE_TIMEOUT => comes_back::<Hello>(&frame.payload),
            peer::HELLO_REPLY => comes_back::<HelloReply>(&frame.payload),
            peer::BOOTSTRAP => comes_back::<Bootstrap>(&frame.payload),
            peer::BOOTSTRAP_REPLY => comes_back::<BootstrapReply>(&frame.payload),
            peer::LEADER_REQUEST => comes_back::<LeaderRequest>(&frame.payload),
            peer::LEADER_REPLY => comes_back::<LeaderReply>(&frame.payload),
            peer::FORWARD => batch(frame.payload),
            peer::VOTE | peer::PRE_VOTE | peer::VOTE_REPLY => comes_back::<Promote>(&frame.payload),
            peer::APPEND => comes_back::<Membership>(&frame.payload),
            peer::SNAPSHOT_BEGIN => comes_back::<CheckpointMeta>(&frame.payload),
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
    let again = encode_entry(header.time, &batches);
    assert_eq!(decode_entry(&again).expect("an encoded entry decodes"), (header, batches));
}
