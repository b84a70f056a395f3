//! Tests of the format and of the timeline.

use bytes::Bytes;
use restante_proto::messaging::retention::TieredObject;
use restante_proto::{Id, Name, Offset, Sequence, Time, Timestamp};

use super::*;

fn messages() -> TopicMessages {
    let run = TopicRun {
        offset: Offset(7),
        message: Id(300),
        from: Name::new("alice").unwrap(),
        producer: Id(2),
        sequence: Sequence(3),
        timestamp: Timestamp(4),
        topic: Some(Name::new("orders").unwrap()),
        priority: 5,
        expires_at: Some(Time(6)),
        sizes: vec![2, 4],
        contents: Bytes::from_static(b"\0a\0bcd"),
    };
    TopicMessages { runs: vec![run] }
}

fn snapshot(utc: u64) -> Snapshot {
    let horizon = Horizon { applied: 5, floors: [(Id(6), Offset(7))].into() };
    Snapshot { parts: 1, bytes: 2, utc: Timestamp(utc), completed_at: Time(4), is_secured: true, horizon }
}

/// These names and bytes were released in 0.2.0. Every later version must read them.
#[test]
fn format_is_frozen() {
    fn check<N: ObjectName<Contents: PartialEq + std::fmt::Debug>>(
        name: N,
        contents: N::Contents,
        path: &str,
        hex: &str,
    ) {
        assert_eq!(format!("{}/{}", N::DIRECTORY, name.path()).replace("0000000000000000000", "~"), path);
        assert!(N::parse(&name.path()) == Some(name));
        let plain = zstd::decode_all(&encode("n", &contents, None).unwrap()[..]).unwrap();
        let actual: String = plain.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(actual, format!("5253544f424a0d0a01000000016e{hex}"), "{path}");
        assert_eq!(decode("n", zstd::bulk::compress(&plain, 3).unwrap(), None), Ok(contents));
    }
    let object = TieredObject { first: Offset(2), last: Offset(3), nonce: 4 };
    let hex = "0107ac0205616c69636502030401066f7264657273050106020204006100626364";
    check(TopicName { log: Id(1), object }, messages(), "topics/~1/~2-~3-~4", hex);
    let mut entries = LogEntries::default();
    entries.push(2, Bytes::from_static(b"abc"));
    check(LogName { last: 2, first: 1, until: Timestamp(3) }, entries, "log/~2-~1-~3", "010203616263");
    let name = ManifestName { index: 1, term: 2, nonce: 3 };
    check(name, Manifest::Complete(snapshot(3)), "manifests/~1-~2-~3", "00010203040105010607");
    check(name, Manifest::Abandoned, "manifests/~1-~2-~3", "01");
    let part = SnapshotPart { pieces: vec![Bytes::from_static(b"abc")] };
    check(PartName { snapshot: name, part: 4 }, part, "snapshots/~1-~2-~3/~4", "616263");
    let origin = OriginName { restored_at: Timestamp(1), cluster: 2 << 64 | 3, index: 4 };
    check(origin, (), "origins/~1-~2-~3-~4", "");
    let marker = ServerMarker { server: Name::new("a").unwrap(), keys: vec!["k".into()] };
    check(ServerName { replica_id: 1, boot: 2 }, marker, "servers/~1-~2", "016101016b");
}

#[test]
fn changed_object_is_rejected_or_decodes_as_before() {
    let object = encode("n", &messages(), None).unwrap();
    assert_eq!(decode("n", object.clone(), None), Ok(messages()));
    assert_eq!(decode::<TopicMessages>("m", object.clone(), None).unwrap_err().kind, ObjectErrorKind::Damaged);
    for at in 0..object.len() {
        let mut changed = object.clone();
        changed[at] ^= 1 << (at % 8);
        assert!(decode::<TopicMessages>("n", changed, None).ok().is_none_or(|it| it == messages()), "byte {at}");
        assert!(decode::<TopicMessages>("n", object[..at].to_vec(), None).is_err(), "truncated at {at}");
    }
}

#[test]
fn point_is_restored_only_within_a_window() {
    // The UTC of an entry is ten times its index.
    let timeline = |snapshots: &[u64], log: &[(u64, u64)]| Timeline {
        snapshots: snapshots
            .iter()
            .map(|&index| (ManifestName { index, term: 1, nonce: 0 }, snapshot(index * 10)))
            .collect(),
        log: log.iter().map(|&(first, last)| (LogName { last, first, until: Timestamp(last * 10) }, 0)).collect(),
        ..Timeline::default()
    };
    let start = |timeline: &Timeline, point| timeline.plan(point).map(|plan| (plan.snapshot.0.index, plan.log.len()));
    let at = |utc| RestorePoint::Time(Timestamp(utc));
    let whole = timeline(&[5, 8, 20], &[(3, 6), (9, 9), (7, 10), (19, 22)]);
    let [first, second] = whole.windows()[..] else { panic!("{:?}", whole.windows()) };
    assert_eq!([first.first.0, first.last.0, second.first.0, second.last.0], [5, 10, 20, 22]);
    assert_eq!(start(&whole, at(49)), Err(NotRestorable::TooEarly(first)));
    assert_eq!([50, 79, 80, 100].map(|utc| start(&whole, at(utc)).unwrap()), [(5, 2), (5, 2), (8, 2), (8, 2)]);
    assert_eq!(start(&whole, at(101)), Err(NotRestorable::Gap(first, second)));
    assert_eq!(start(&whole, RestorePoint::Index(19)), Err(NotRestorable::Gap(first, second)));
    assert_eq!(start(&whole, RestorePoint::Latest), Ok((20, 1)));
    assert_eq!(start(&whole, at(221)), Err(NotRestorable::TooLate(second)));
    let mut damaged = timeline(&[5, 8], &[(3, 6), (7, 10), (11, 12)]);
    let newest = *damaged.snapshots.keys().next_back().unwrap();
    let last = *damaged.log.keys().next_back().unwrap();
    damaged.discard_snapshot(newest, ObjectErrorKind::Unavailable.of("n", "")).unwrap_err();
    assert_eq!(start(&damaged, RestorePoint::Latest), Ok((8, 2)));
    damaged.discard_snapshot(newest, ObjectErrorKind::Damaged.of("n", "")).unwrap();
    assert_eq!(start(&damaged, RestorePoint::Latest), Ok((5, 3)));
    damaged.discard_log(last, ObjectErrorKind::WrongKey.of("n", "")).unwrap();
    assert_eq!(start(&damaged, RestorePoint::Latest), Err(NotRestorable::OpenGap(first)), "never silently earlier");
    let broken = timeline(&[5], &[(3, 10), (19, 22)]);
    assert_eq!(start(&broken, RestorePoint::Latest), Err(NotRestorable::OpenGap(first)));
    assert_eq!(start(&timeline(&[], &[(1, 2)]), RestorePoint::Latest), Err(NotRestorable::NoSnapshot));
}
