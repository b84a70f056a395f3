//! Tests of encrypted objects and files.

use std::sync::Arc;

use restante_object_format::{Keys, ObjectErrorKind, SnapshotPart, decode, encode};
use restante_runtime::{Disk, OpenMode};
use restante_storage::testing::FaultDisk;

use super::*;

/// An X25519 identity whose secret is 32 bytes of 0x42. The specification of age has it as an example.
const CLASSIC_KEY: &str = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX";

fn part() -> SnapshotPart {
    SnapshotPart { pieces: vec!["alice".into()] }
}

#[test]
fn changed_object_is_rejected() {
    let keys: Option<&dyn Keys> = Some(&AgeKeys::parse(CLASSIC_KEY).unwrap());
    let object = encode("n", &part(), keys).unwrap();
    assert_eq!(decode("n", object.clone(), keys), Ok(part()));
    assert_eq!(decode::<SnapshotPart>("m", object.clone(), keys).unwrap_err().kind, ObjectErrorKind::Damaged);
    for at in 0..object.len() {
        let mut changed = object.clone();
        changed[at] ^= 1 << (at % 8);
        assert!(decode::<SnapshotPart>("n", changed, keys).is_err(), "byte {at}");
        assert!(decode::<SnapshotPart>("n", object[..at].to_vec(), keys).is_err(), "truncated at {at}");
    }
}

#[test]
fn any_key_of_a_file_decrypts_and_no_other() {
    let old = AgeKeys::generate();
    let new = AgeKeys::generate();
    let object = encode("n", &part(), Some(&AgeKeys::parse(&old).unwrap())).unwrap();
    assert!(!object.windows(5).any(|bytes| bytes == b"alice"));
    let read = |text: Option<&str>| {
        let keys = text.map(|text| AgeKeys::parse(text).unwrap().into_shared());
        decode::<SnapshotPart>("n", object.clone(), keys.as_deref()).map(drop).map_err(|error| error.kind)
    };
    assert_eq!(read(Some(&format!("{new}\n{old}"))), Ok(()));
    assert_eq!((read(Some(&new)), read(None)), (Err(ObjectErrorKind::WrongKey), Err(ObjectErrorKind::NoKey)));
    assert_eq!(AgeKeys::parse("# nothing\n").unwrap_err(), BadKeys::Empty);
    assert_eq!(AgeKeys::parse(&format!("{old}age1abc")).unwrap_err(), BadKeys::Line(3));
}

#[test]
fn encrypted_file_can_restart_and_is_read_at_any_offset() {
    let disk = Arc::new(FaultDisk::new());
    let keys = AgeKeys::parse(&AgeKeys::generate()).unwrap();
    let plain = Vec::from_iter((0..200_000_u32).map(|at| (at % 251) as u8));
    let file = EncryptingDisk { disk: disk.clone(), keys: keys.clone() }.open("f", OpenMode::CreateNew).unwrap();
    file.write_at(0, &[0; 100_000]).and_then(|()| file.set_len(0)).unwrap();
    file.write_at(0, &plain[..70_000]).and_then(|()| file.write_at(70_000, &plain[70_000..])).unwrap();
    file.sync().unwrap();
    let stored = disk.open("f", OpenMode::Existing).unwrap();
    let opened = open_file(stored.clone(), "f", Some(&keys)).unwrap();
    let mut part = vec![0; 80_000];
    opened.read_at(120_000, &mut part).unwrap();
    assert!(opened.len().unwrap() == 200_000 && part == plain[120_000..]);
    assert_eq!(open_file(stored.clone(), "f", None).unwrap_err().kind, ObjectErrorKind::NoKey);
    stored.set_len(stored.len().unwrap() - 1).unwrap();
    assert_eq!(open_file(stored, "f", Some(&keys)).unwrap_err().kind, ObjectErrorKind::Damaged);
}
