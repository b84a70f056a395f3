//! Goldens of bridges, and of the fields that 0.4 has added for them.

use std::sync::Arc;

use restante_proto::bridge::{
    Advance, Bridge, BridgeChange, BridgeIncident, BridgeInfo, BridgePause, BridgeReport, BridgeSource, BridgeTarget,
    BridgeWait, BridgeWaitReason, BufferPolicy, DestinationStatus, Direction, IncidentKind, Position, RemoteInfo,
    RemoteKind, SourceStatus,
};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::sharing::Target;
use restante_proto::queue::History;
use restante_proto::request::query::{Answer, Counters, Page};
use restante_proto::security::ownership::SharedObject;
use restante_proto::wire::client::REPLY_KIND;
use restante_proto::wire::frame;
use restante_proto::{Offset, Timestamp};

use crate::queues::goldens;
use crate::{Golden, ID, name, variants};

// Neighbouring fields have different values, so that their order is pinned.
const BOOKMARK: Bookmark = Bookmark { log: ID, after: Offset(300) };
const POSITION: Position = Position { bookmark: BOOKMARK, newest: Timestamp(2), repeats_until: Timestamp(1) };
const DESTINATION: DestinationStatus =
    DestinationStatus { accepted: 300, skipped: 1, unroutable: 2, rate_quota: Some(3) };
const INCIDENT: BridgeIncident = BridgeIncident { kind: IncidentKind::Rewound, messages: 300 };
const SOURCE: SourceStatus = SourceStatus {
    unsent: 300,
    buffered: 1,
    oldest_age_ms: Some(2),
    bytes: 3,
    max_bytes: 4,
    full_in_ms: Some(5),
    forwarded: 6,
    dropped: 7,
    skipped: 8,
    expired: 9,
    dead_letters: 10,
};

fn bridge() -> Bridge {
    Bridge {
        remote: name("cloud"),
        direction: Direction::Inbound,
        source: BridgeSource::Topics(vec![name("sensors.>")]),
        target: BridgeTarget::Topics { strip: Some(name("sensors")), prefix: Some(name("site1")) },
        max_bytes: Some(300),
        when_full: BufferPolicy::DropNewest,
        client_id: Some(name("edge")),
    }
}

fn wait() -> BridgeWait {
    BridgeWait::new(BridgeWaitReason::Full, "it is full")
}

pub fn answers() -> Vec<Answer> {
    let info = BridgeInfo {
        name: name("up"),
        id: ID,
        site: 300,
        owner: Some(name("alice")),
        definition: Some(bridge()),
        remote_end: Some(name("up@1")),
        feed: Some(bridge().feed()),
        pause: Some(BridgePause::Restored),
        is_deleting: false,
        is_copying: true,
        wait: Some(wait()),
        waiting_ms: 1,
        source: Some(SOURCE),
        destination: Some(DESTINATION),
        position: Some(POSITION),
        committed: Some(BOOKMARK),
        inherited: Offset(1),
        first_offset: Offset(2),
        is_unsubscribed: false,
        last_offset: Offset(2),
        missed: 3,
        dead_letters: 4,
        incidents: vec![(Timestamp(5), INCIDENT)],
        last_gap: Some((6, Timestamp(7))),
    };
    let remote =
        RemoteInfo { name: name("cloud"), kind: RemoteKind::Restante, addresses: vec!["hub:8080".into()], tls: true };
    vec![
        Answer::Bridges(Page { items: vec![info.clone()], more: true }),
        Answer::Bridge(Box::new(info)),
        Answer::Remotes(vec![remote]),
    ]
}

goldens!(changes, "bridge-changes.hex", BridgeChange:
    Put, SetPaused, Delete, OpenEnd, StopFeed, CopyLastValues, Commit, Report; [
    BridgeChange::Put(bridge()),
    BridgeChange::SetPaused(true),
    BridgeChange::Delete { force: true },
    BridgeChange::OpenEnd(Some(bridge().feed())),
    BridgeChange::StopFeed,
    BridgeChange::CopyLastValues,
    BridgeChange::Commit { up_to: BOOKMARK, missed: 2 },
    BridgeChange::Report(BridgeReport {
        wait: Some(wait()),
        source: Some(SOURCE),
        destination: Some(DESTINATION),
        incident: Some(INCIDENT),
        gaps: 2,
    }),
]);

goldens!(wait_reasons, "bridge-waits.hex", BridgeWaitReason:
    Starting, Configuration, Unreachable, Login, Permission, Missing, Full, Quota, Conflict; {
    use BridgeWaitReason::*;
    [Starting, Configuration, Unreachable, Login, Permission, Missing, Full, Quota, Conflict]
});

#[test]
fn parts() {
    use IncidentKind::{DestinationLost, Rewound, SessionLost, SourceReset, Unsubscribed};
    let mut golden = Golden::open("bridges.hex");
    golden.value("directions", &[Direction::Outbound, Direction::Inbound]);
    golden.value("sources", &[BridgeSource::Retained(name("events")), BridgeSource::Queue(name("jobs"))]);
    golden.value("targets", &[BridgeTarget::Topic(name("events")), BridgeTarget::Queue(name("jobs"))]);
    golden.value("policies", &BufferPolicy::ALL);
    golden.value("pauses", &[BridgePause::Requested, BridgePause::Restored]);
    golden.value("incidents", &[SourceReset, DestinationLost, Rewound, SessionLost, Unsubscribed]);
    golden.value("remotes", &[RemoteKind::Restante, RemoteKind::Mqtt]);
    golden.value("object", &SharedObject::Bridge(name("up")));
    let advance = Advance { from: Some(Bookmark { after: Offset(3), ..BOOKMARK }), to: POSITION };
    golden.check("position", &frame::encode(&Target::Position(Arc::new(advance))));
    golden.frame("history", REPLY_KIND, &History { is_cleared: true, ..History::default() }, &[]);
    golden.frame("counters", REPLY_KIND, &Counters { unroutable: 1, forwarded: 300, ..Counters::default() }, &[]);
    golden.finish();
}
