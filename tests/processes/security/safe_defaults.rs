//! File modes, secured data directories and empty credentials.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use restante_client::{Client, ClientSettings, Credentials, Error};

use crate::http::auth::{admin_token, secured_cluster};
use crate::support::{Cluster, restante, run, run_briefly};

const EXIT_USAGE: i32 = 2;

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[track_caller]
fn assert_private(path: &Path) {
    assert_eq!(mode(path) & 0o077, 0, "{} has the mode {:o}", path.display(), mode(path));
    for entry in fs::read_dir(path).into_iter().flatten() {
        assert_private(&entry.unwrap().path());
    }
}

fn path_in(cluster: &Cluster, name: &str) -> String {
    cluster.directory().join(name).display().to_string()
}

#[test]
fn data_and_backups_are_readable_by_their_owner_only() {
    let mut cluster = Cluster::start(1);
    let [data, online, offline, new, existing] =
        ["a", "online", "offline", "new", "existing"].map(|name| path_in(&cluster, name));
    set_mode(cluster.directory(), 0o755);
    cluster.run(&["register", "alice"]).ok();
    cluster.run(&["backup", &online]).ok();
    cluster.kill(0);
    cluster.run(&["backup", &offline, "--from", &data]).ok();
    cluster.run(&["restore", &online, "--data", &new, "--for", "a,b"]).ok();
    fs::create_dir(&existing).unwrap();
    set_mode(existing.as_ref(), 0o755);
    cluster.run(&["restore", &online, "--data", &existing]).ok();
    for path in [&data, &online, &offline, &new, &existing] {
        assert_private(path.as_ref());
    }

    // A copy of a data directory may have any modes.
    for name in ["", "log", "identity"] {
        set_mode(&cluster.data(0).join(name), 0o755);
    }
    cluster.start_all();
    cluster.wait_for_leader();
    cluster.kill(0);
    assert_private(data.as_ref());

    let mut serve = restante();
    serve.args(["serve", "--listen", &cluster.address(0), "--data"]).arg(cluster.directory());
    assert!(run_briefly(&mut serve).stderr.contains("not a Restante data directory"));
    assert_eq!(mode(cluster.directory()), 0o755, "other directories keep their modes");
}

#[test]
fn restore_as_root_gives_the_data_to_the_owner_of_the_directory() {
    let cluster = Cluster::start(1);
    let [backup, data] = ["backup", "restored"].map(|name| path_in(&cluster, name));
    fs::create_dir(&data).unwrap();
    if std::os::unix::fs::chown(&data, Some(4321), Some(4321)).is_err() {
        eprintln!("skipped: only root can give a directory to another user");
        return;
    }
    cluster.run(&["backup", &backup]).ok();
    cluster.run(&["restore", &backup, "--data", &data, "--for", "a,b"]).ok();
    assert_eq!(run(std::process::Command::new("find").args([&data, "!", "-user", "4321"])).ok(), "");
}

#[test]
fn secured_data_and_its_backups_are_not_served_without_authentication() {
    let mut cluster = secured_cluster(1).0;
    let [data, online, offline] = ["a", "online", "offline"].map(|name| path_in(&cluster, name));
    for arguments in [["register", "alice"], ["backup", online.as_str()]] {
        run(cluster.restante(&arguments).env("RESTANTE_TOKEN", admin_token().expose())).ok();
    }
    cluster.kill(0);
    cluster.set_arguments(&["--insecure"]);
    run_briefly(&mut cluster.serve(0)).fails(EXIT_USAGE, "restante auth disable");

    cluster.run(&["backup", &offline, "--from", &data]).ok();
    for backup in [online, offline] {
        let restored = Cluster::prepare(1);
        restored.run(&["restore", &backup, "--data", &path_in(&restored, "a")]).ok();
        run_briefly(&mut restored.serve(0)).fails(EXIT_USAGE, "requires authentication");
    }

    cluster.run(&["auth", "disable", "--data", &data]).ok();
    cluster.start_all();
    assert!(cluster.run(&["clients"]).ok().contains("alice"));
}

#[test]
fn server_without_authentication_cannot_bootstrap_or_join_a_secured_cluster() {
    for mut cluster in [Cluster::prepare(2), Cluster::prepare_with_spares(1, 1)] {
        cluster.set_arguments(&["--auth"]);
        cluster.start_server(0);
        cluster.set_arguments(&[]);
        run_briefly(&mut cluster.serve(1)).fails(EXIT_USAGE, "server a requires authentication");
    }
}

#[test]
fn empty_credential_does_not_fall_back_to_the_context() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("contexts.toml");
    fs::write(&path, "current = 'admin'\n[contexts.admin]\ntoken = 't'\n[contexts.blank]\ntoken = ''\n").unwrap();
    set_mode(&path, 0o600);
    for (variable, value, error) in [
        ("RESTANTE_TOKEN", "", "RESTANTE_TOKEN is empty"),
        ("RESTANTE_TOKEN", " \n", "RESTANTE_TOKEN is empty"),
        ("RESTANTE_TOKEN_FILE", "/dev/null", "/dev/null is empty"),
        ("RESTANTE_TOKEN_FILE", "", "--token-file"),
        ("RESTANTE_CERT", "", "--cert"),
        ("RESTANTE_CONTEXT", "", "no context named"),
        ("RESTANTE_CONTEXT", "blank", "is empty"),
        ("RESTANTE_CONTEXTS", "", "RESTANTE_CONTEXTS is empty"),
    ] {
        run(restante().arg("clients").env("RESTANTE_CONTEXTS", &path).env(variable, value)).fails(EXIT_USAGE, error);
    }
}

#[tokio::test]
async fn library_rejects_empty_credentials_before_connecting() {
    for credentials in [Credentials::token(""), Credentials::token("\n"), Credentials::password("alice", "")] {
        let settings = ClientSettings { credentials: Some(credentials), ..ClientSettings::new(["127.0.0.1:1"]) };
        assert!(matches!(Client::connect_with(settings).await, Err(Error::EmptyCredential(_))));
    }
}
