//! Tests of a store in a directory. `tests/interop/object-store.sh` tests S3.

use std::fs;
use std::io::ErrorKind;
use std::time::SystemTime;

use super::*;

fn store_in(directory: &tempfile::TempDir) -> RealObjectStore {
    RealObjectStore::new(directory.path().join("store").to_str().unwrap(), None).unwrap()
}

#[tokio::test]
async fn objects_are_created_once_and_listed_after_a_name() {
    let directory = tempfile::tempdir().unwrap();
    let store = store_in(&directory);
    assert_eq!(store.get("a/1").await.unwrap_err().kind(), ErrorKind::Other, "a missing store is no missing object");
    store.prepare().await.unwrap();
    for name in ["a/1", "a/b/2", "ab/3"] {
        store.create(name, name.into()).await.unwrap();
    }
    assert_eq!(store.create("a/1", Vec::new()).await.unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(store.get("a/1").await.unwrap(), b"a/1");
    assert_eq!(store.list("a", "").await.unwrap().len(), 2);
    assert_eq!(store.list("a", "a/1").await.unwrap(), [ObjectInfo { name: "a/b/2".into(), bytes: 5 }]);
    store.delete(vec!["ab/4".into(), "ab/3".into()]).await.unwrap();
    assert_eq!(store.get("ab/3").await.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(store.directories().await.unwrap(), ["a"]);
}

#[tokio::test]
async fn only_old_staged_files_are_removed() {
    let directory = tempfile::tempdir().unwrap();
    let store = store_in(&directory);
    let path = |name| directory.path().join("store/a/b").join(name);
    store.prepare().await.unwrap();
    store.create("a/b/object", Vec::new()).await.unwrap();
    for (name, age) in [("old#1", 2), ("new#1", 0), ("object", 2)] {
        let modified = SystemTime::now() - directory::STAGED_AGE_MAX * age;
        fs::File::create(path(name)).unwrap().set_modified(modified).unwrap();
    }
    store.remove_unfinished("a").await.unwrap();
    assert_eq!(["old#1", "new#1", "object"].map(|name| path(name).exists()), [false, true, true]);
}

#[test]
fn invalid_locations_are_rejected() {
    for (location, endpoint, expected) in [
        ("gs://bucket", None, "use s3://BUCKET/PREFIX"),
        ("s3://", None, "expected s3://BUCKET/PREFIX"),
        ("s3://bucket/a//b", None, "empty path segment"),
        ("s3://bucket", Some("localhost:9000"), "must be a URL"),
        ("./store", Some("http://localhost:9000"), "a directory has no endpoint"),
    ] {
        let error = RealObjectStore::new(location, endpoint).unwrap_err().to_string();
        assert!(error.contains(expected), "{location}: {error}");
    }
}
