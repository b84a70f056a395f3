//! Decodes arbitrary bytes as each kind of object, and plans restores from arbitrary listings.

use std::fmt::Debug;

use arbitrary::Unstructured;
use restante_object_format::{
    FORMAT, Format, Horizon, LogEntries, LogName, Manifest, ManifestName, ObjectName, PartName, RestorePoint,
    ServerMarker, ServerName, Snapshot, SnapshotPart, Timeline, TopicMessages, TopicName, decode, encode,
};
use restante_proto::{Time, Timestamp};

/// Treats `data` as an object, as the head and the data of an object with a valid envelope, as a name, and as a listing.
pub fn object(data: &[u8]) {
    let plain = [b"RSTOBJ\r\n", &FORMAT.to_le_bytes()[..], b"\x01n", data].concat();
    for object in [data.to_vec(), zstd::bulk::compress(&plain, 1).expect("a small input")] {
        round_trip::<TopicMessages>(&object);
        round_trip::<LogEntries>(&object);
        round_trip::<SnapshotPart>(&object);
        round_trip::<Manifest>(&object);
        round_trip::<ServerMarker>(&object);
    }
    let path = String::from_utf8_lossy(data);
    let names = [parse::<TopicName>, parse::<LogName>, parse::<ManifestName>, parse::<PartName>, parse::<ServerName>];
    assert!(names.iter().filter_map(|parse| parse(&path)).all(|again| again == path));
    let _ = plan(&mut Unstructured::new(data));
}

fn round_trip<T: Format + PartialEq + Debug>(object: &[u8]) {
    if let Ok(contents) = decode::<T>("n", object.to_vec(), None) {
        let encoded = encode("n", &contents, None).expect("it was decoded");
        assert!(decode::<T>("m", encoded.clone(), None).is_err(), "an object was accepted under another name");
        assert_eq!(decode("n", encoded, None), Ok(contents));
    }
}

fn parse<N: ObjectName>(path: &str) -> Option<String> {
    N::parse(path).map(|name| name.path())
}

/// Checks that an index can be restored exactly if some snapshot and the log after it reach it.
fn plan(input: &mut Unstructured<'_>) -> arbitrary::Result<()> {
    let mut timeline = Timeline::default();
    while !input.is_empty() && timeline.log.len() + timeline.snapshots.len() < 16 {
        let first = input.int_in_range(1..=48)?;
        let more = input.int_in_range(0..=12)?;
        if let Some(more) = u64::checked_sub(more, 3) {
            timeline.log.insert(LogName { first, last: first + more, until: Timestamp(first + more) }, 1);
        } else {
            let utc = Timestamp(first);
            let horizon = Horizon::default();
            let snapshot = Snapshot { parts: 1, bytes: 1, utc, completed_at: Time(0), is_secured: false, horizon };
            timeline.snapshots.insert(ManifestName { index: first, term: more, nonce: 0 }, snapshot);
        }
    }
    let has = |log: &[LogName], entry| log.iter().any(|object| (object.first..=object.last).contains(&entry));
    let log = Vec::from_iter(timeline.log.keys().copied());
    for index in 0..60 {
        let reaches = |from: u64, log: &[LogName]| from <= index && (from + 1..=index).all(|entry| has(log, entry));
        match timeline.plan(RestorePoint::Index(index)) {
            Ok(plan) => assert!(reaches(plan.snapshot.0.index, &plan.log), "the plan for {index} lacks an entry"),
            Err(error) => assert!(!timeline.snapshots.keys().any(|name| reaches(name.index, &log)), "{index}: {error}"),
        }
    }
    Ok(())
}
