use std::sync::Arc;

use super::*;
use crate::testing::{FaultDisk, SplitMix64, TestRuntime};
use restante_proto::ServerAddress;
use restante_proto::wire::peer::BootstrapMember;
use restante_runtime::{OpenMode, RealDisk};

fn identity() -> Identity {
    let name = Name::new("a").unwrap();
    let member = BootstrapMember {
        server: ServerAddress { name: name.clone(), address: "127.0.0.1:1".to_owned() },
        replica_id: 1,
        disk: 7,
    };
    Identity {
        cluster: ClusterId(9),
        name,
        replica_id: 1,
        bootstrap: Some(BootstrapRecord {
            members: vec![member],
            settings: Default::default(),
            created_at: Default::default(),
        }),
    }
}

fn open(disk: &FaultDisk) -> Result<DataDirectory, OpenError> {
    DataDirectory::open(Arc::new(disk.clone()))
}

fn touch(disk: &FaultDisk, path: &str) {
    disk.create_directory(path.rsplit_once('/').map_or("", |(parent, _)| parent)).unwrap();
    let file = disk.open(path, OpenMode::Create).unwrap();
    file.write_at(0, b"something").unwrap();
    file.sync().unwrap();
    disk.sync_directory(path.rsplit_once('/').map_or("", |(parent, _)| parent)).unwrap();
}

#[test]
fn real_directory_persists_identity_and_is_locked() {
    let directory = tempfile::tempdir().unwrap();
    let disk = || Arc::new(RealDisk::new(directory.path()).unwrap());
    let mut one = DataDirectory::open(disk()).unwrap();
    assert!(matches!(DataDirectory::open(disk()), Err(OpenError::InUse { .. })));
    assert_eq!((one.identity(), one.has_quarantined_data()), (None, false));
    one.set_identity(identity()).unwrap();
    let id = one.disk_id();
    drop(one);
    let mut reopened = DataDirectory::open(disk()).unwrap();
    assert_eq!((reopened.disk_id(), reopened.identity()), (id, Some(&identity())));
    disk().create_directory("log").unwrap();
    reopened.quarantine("a test").unwrap();
    assert_ne!(reopened.disk_id(), id);
    drop(reopened);
    let after = DataDirectory::open(disk()).unwrap();
    assert_eq!((after.identity(), after.has_quarantined_data()), (None, true));
    assert_eq!(after.quarantined_bootstrap(), identity().bootstrap.as_ref(), "the bootstrap record is preserved");
    let quarantined = disk().list("quarantine").unwrap();
    assert_eq!(
        disk().list(&format!("quarantine/{}", quarantined[0])).unwrap(),
        ["identity", "log", "manifest", "reason.txt"]
    );
    // An operator may leave a file in the quarantine directory.
    drop(after);
    disk().open("quarantine/notes.txt", OpenMode::CreateNew).unwrap();
    let after = DataDirectory::open(disk()).unwrap();
    assert_eq!(after.quarantined_bootstrap(), identity().bootstrap.as_ref());
}

#[test]
fn crash_during_quarantine_never_leaves_identity_without_wal() {
    for seed in 0..300 {
        TestRuntime::install(seed);
        let mut rng = SplitMix64(seed);
        let mut disk = FaultDisk::new();
        let mut directory = open(&disk).unwrap();
        directory.set_identity(identity()).unwrap();
        touch(&disk, "log/1");
        touch(&disk, "checkpoint/state");
        let id = directory.disk_id();
        let after = rng.below(30);
        disk.faults(|faults| faults.crash_after = Some(after));
        let done = directory.quarantine("a test").is_ok();
        drop(directory);
        disk = disk.crash(&mut rng);
        // The recovery may crash too.
        let after = rng.below(30);
        disk.faults(|faults| faults.crash_after = Some(after));
        drop(open(&disk));
        disk = disk.crash(&mut rng);
        let directory = open(&disk).unwrap();
        let files = disk.files();
        let log = files.contains_key("log/1");
        assert_eq!(directory.identity().is_some(), log, "seed {seed}: {:?}", files.keys());
        assert_eq!(directory.disk_id() == id, log, "seed {seed}");
        assert!(log || directory.has_quarantined_data(), "seed {seed}");
        assert!(!(done && log), "seed {seed}: quarantined data reappeared");
        assert_eq!(files.keys().filter(|name| name.ends_with("/1")).count(), 1, "seed {seed}: nothing is deleted");
        assert_eq!(files.keys().filter(|name| name.ends_with("/state")).count(), 1, "seed {seed}");
        assert_eq!(files.keys().filter(|name| name.ends_with("identity")).count(), 1, "seed {seed}");
    }
}

#[test]
fn crash_during_quarantine_keeps_unused_disk_unused() {
    for seed in 0..200 {
        TestRuntime::install(seed);
        let mut rng = SplitMix64(seed);
        let disk = FaultDisk::new();
        let mut directory = open(&disk).unwrap();
        let after = rng.below(30);
        disk.faults(|faults| faults.crash_after = Some(after));
        let _ = directory.quarantine("a test");
        drop(directory);
        let disk = disk.crash(&mut rng);
        let directory = open(&disk).unwrap();
        assert!(!directory.has_quarantined_data(), "seed {seed}, {after} operations: {:?}", disk.files().keys());
    }
}

#[test]
fn set_identity_is_atomic_across_crashes() {
    for seed in 0..200 {
        let mut rng = SplitMix64(seed);
        let mut disk = FaultDisk::new();
        let mut known = None;
        for replica_id in 1..6 {
            let after = rng.below(14);
            disk.faults(|faults| faults.crash_after = Some(after));
            let next = Identity { replica_id, ..identity() };
            let done = open(&disk).and_then(|mut directory| Ok(directory.set_identity(next.clone())?)).is_ok();
            disk = disk.crash(&mut rng);
            let found = open(&disk).unwrap().identity().cloned();
            assert!(found == Some(next.clone()) || (!done && found == known), "seed {seed}: {found:?}");
            known = found;
            disk = disk.kill();
        }
    }
}

/// Otherwise the disk would rejoin under its old replica id, having forgotten its vote and its log.
#[test]
fn directory_that_has_lost_all_but_its_manifest_is_damaged() {
    let is_damaged_without_identity = |disk: FaultDisk| {
        let mut files = disk.kill().files();
        files.remove("identity");
        matches!(open(&FaultDisk::with(&files)), Err(OpenError::Damaged { file }) if file == "identity")
    };
    let disk = FaultDisk::new();
    open(&disk).unwrap().set_identity(identity()).unwrap();
    assert!(is_damaged_without_identity(disk));

    // Release 0.3 writes only the identity, and the next start records it.
    let disk = FaultDisk::new();
    drop(open(&disk).unwrap());
    small_file::write(&disk, "", IDENTITY, IDENTITY_KIND, &frame::encode(&identity())).unwrap();
    drop(open(&disk).unwrap());
    assert!(is_damaged_without_identity(disk));
}

#[test]
fn reports_damage_newer_formats_and_foreign_directories() {
    let disk = FaultDisk::new();
    open(&disk).unwrap().set_identity(identity()).unwrap();
    let files = disk.kill().files();
    for name in ["manifest", "identity"] {
        for at in 0..files[name].len() {
            let mut files = files.clone();
            files.get_mut(name).unwrap()[at] ^= 1 << (at % 8);
            assert!(matches!(open(&FaultDisk::with(&files)), Err(OpenError::Damaged { file }) if file == name));
        }
        let disk = FaultDisk::with(&files);
        let kind = if name == "manifest" { MANIFEST_KIND } else { IDENTITY_KIND };
        small_file::write(&disk, "", name, FileKind { format: 99, ..kind }, b"later").unwrap();
        let error = open(&disk).unwrap_err();
        assert!(matches!(error, OpenError::NewerFormat { found: 99, .. }));
        assert!(error.to_string().contains("upgrade this server"), "{error}");
        small_file::write(&disk, "", name, FileKind { format: kind.format - 1, ..kind }, b"earlier").unwrap();
        assert!(matches!(open(&disk), Err(OpenError::OlderFormat { .. })));
    }
    let mut without = files.clone();
    without.remove("manifest");
    assert!(matches!(open(&FaultDisk::with(&without)), Err(OpenError::Damaged { file }) if file == "manifest"));
    let quarantined = DataDirectory::quarantine_and_open(Arc::new(FaultDisk::with(&without)), "lost").unwrap();
    assert!(quarantined.has_quarantined_data() && quarantined.identity().is_none());

    // A server that never joined has only a manifest, and may still bootstrap after losing it.
    let new = FaultDisk::new();
    open(&new).unwrap();
    let mut files = new.kill().files();
    files.get_mut("manifest").unwrap()[20] ^= 1;
    let new = FaultDisk::with(&files);
    assert!(matches!(open(&new), Err(OpenError::Damaged { file }) if file == "manifest"));
    let quarantined = DataDirectory::quarantine_and_open(Arc::new(new.clone()), "damaged").unwrap();
    assert!(!quarantined.has_quarantined_data(), "the disk never belonged to a cluster");
    drop(quarantined);
    assert!(new.files().keys().any(|name| name.starts_with("quarantine/") && name.ends_with("/manifest")));

    let foreign = FaultDisk::new();
    touch(&foreign, "thesis.tex");
    assert!(matches!(open(&foreign), Err(OpenError::NotADataDirectory { example, .. }) if example == "thesis.tex"));
    let foreign: Arc<dyn Disk> = Arc::new(foreign);
    assert!(DataDirectory::quarantine_and_open(foreign, "no").is_err());
}

#[test]
fn directory_and_its_quarantined_data_stay_secured() {
    let root = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::new(root.path()).unwrap());
    let mut directory = DataDirectory::open(disk.clone()).unwrap();
    super::set_secured(&*disk, true).unwrap();
    directory.quarantine("a test").unwrap();
    assert!(!directory.has_quarantined_data(), "the mark is not data of a cluster");
    let moved = root.path().join("quarantine").join(&disk.list("quarantine").unwrap()[0]);
    assert!(super::is_secured(&*disk).unwrap() && super::is_secured(&RealDisk::read_only(moved).unwrap()).unwrap());
}
