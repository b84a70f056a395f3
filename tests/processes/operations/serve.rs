//! `restante serve` as a service: defaults, growth, settings, SIGHUP, health probes and `sd_notify`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use restante_proto::security::auth::Secret;
use ring::hmac;
use serde_json::{Value, json};

use crate::support::process::{self, Logged, Process};
use crate::support::{Cluster, Ran, TIMEOUT, free_ports, restante, run, run_briefly, signal, wait_for};

/// Starts a server with only the given flags.
fn start_server(directory: &Path, flags: &str) -> Process {
    fs::create_dir_all(directory).unwrap();
    let mut serve = process::serve(command(directory, ""));
    let server = Process::start(serve.args(flags.split_whitespace()), Logged::Stderr, directory.join("server.log"));
    server.wait_for_log("the web console is at");
    server
}

fn command(directory: &Path, line: &str) -> Command {
    let mut command = restante();
    command.current_dir(directory).args(line.split_whitespace());
    command.env("RESTANTE_TIMEOUT", format!("{}s", TIMEOUT.as_secs()));
    command
}

fn run_in(directory: &Path, line: &str) -> Ran {
    run(&mut command(directory, line))
}

#[track_caller]
fn wait_until_healthy(directory: &Path, flags: &str) {
    wait_for("a healthy server", || (run_in(directory, &format!("health {flags}")).code == 0).then_some(()));
}

fn addresses<const N: usize>() -> [String; N] {
    let ports = free_ports(N);
    std::array::from_fn(|index| format!("127.0.0.1:{}", ports[index]))
}

#[test]
fn single_server_restarts_without_flags_moves_and_grows() {
    let directory = tempfile::tempdir().unwrap();
    let a = directory.path().join("a");
    let b = directory.path().join("b");
    let [first, moved, second] = addresses();
    let server = start_server(&a, &format!("--listen {first}"));
    server.wait_for_log(&format!("a/restante-server-data, and the web console is at http://{first}/"));
    run_in(&a, &format!("queue create jobs --servers {first}")).ok();
    run_in(&a, &format!("queue send jobs kept --servers {first}")).ok();
    drop(server);
    run_in(&a, "health").fails(1, &format!("the server at {first} is unhealthy"));
    let server = start_server(&a, "");
    wait_until_healthy(&a, "");
    drop(server);
    run_briefly(&mut command(&a, "serve --name z")).fails(7, "belongs to server a, not to z");

    let server = start_server(&a, &format!("--listen {moved}"));
    let joining = start_server(&b, &format!("--name b --cluster a={moved},b={second}"));
    run_in(&a, &format!("server add b={second} --servers {moved}")).ok();
    let records = |directory: &Path, address: &str| {
        let file = fs::read(directory.join("restante-server-data/addresses")).unwrap();
        String::from_utf8_lossy(&file).contains(address)
    };
    let lists_move = || run_in(&a, &format!("server list --servers {second}")).stdout.contains(&moved);
    wait_for("both to record the other", || {
        (lists_move() && records(&a, &second) && records(&b, &moved)).then_some(())
    });
    drop((server, joining));
    let servers = (start_server(&a, ""), start_server(&b, ""));
    assert!(run_in(&b, &format!("queue peek jobs --servers {second}")).ok().contains("kept"));
    drop(servers.0);

    let server = start_server(&a, &format!("--cluster a={moved},c=127.0.0.1:1"));
    server.wait_for_log("c is not a member");
    server.wait_for_log(&format!("b={second} is missing from the list"));
}

#[test]
fn settings_without_effect_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path();
    run_briefly(&mut command(here, "serve --tls")).fails(2, "--tls has no effect on `restante serve`");
    run_briefly(&mut command(here, "--servers h:1 health")).fails(2, "pass --address");
    run_briefly(&mut command(here, "serve --log inof")).fails(2, "\"inof\" is not a level");
    run_briefly(&mut command(here, "user create acme/bob")).fails(2, "user create bob --namespace acme");
    let shown = run(command(here, "config show").env("RESTANTE_ZEBRA", "1"));
    assert!(shown.stderr.contains("RESTANTE_ZEBRA is unknown"), "{shown:?}");

    let mut cluster = Cluster::prepare(1);
    cluster.set_environment("RESTANTE_HEARTBAET", "50ms");
    cluster.set_environment("RESTANTE_PORT", "tcp://10.0.0.1:8080");
    cluster.start_all();
    cluster.wait_for_leader();
    let log = cluster.log(0);
    assert!(log.contains("did you mean RESTANTE_HEARTBEAT?") && !log.contains("RESTANTE_PORT"), "{log}");
    cluster.run(&["namespace", "create", "acme"]).ok();
    cluster.run(&["queue", "show", "jobs", "--namespace", "acme"]).fails(3, "(in the namespace acme)");
}

#[test]
fn boolean_variables_accept_the_usual_words() {
    let directory = tempfile::tempdir().unwrap();
    let check = |value: &str| {
        let mut show = command(directory.path(), "config show");
        run(show.env("RESTANTE_LISTEN", "0.0.0.0:1").env("RESTANTE_INSECURE", value).env("RESTANTE_TLS", value))
    };
    for value in ["1", "true", "yes", "ON"] {
        check(value).ok();
    }
    for value in ["0", "false", "no", "off"] {
        check(value).fails(2, "--insecure");
    }
    check("maybe").fails(2, "maybe");
}

#[test]
fn sighup_reloads_settings_keys_and_the_audit_log() {
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path();
    let [address] = addresses();
    let configure = |more: &str| {
        let jwt = "jwt-secret-file = 'secret'\njwt-issuer = 'issuer'\njwt-audience = 'restante'";
        let text = format!("listen = '{address}'\nauth = true\naudit-log = 'audit.jsonl'\n{jwt}\n{more}");
        fs::write(here.join("restante.toml"), text).unwrap();
    };
    let log_in = |secret: &str| {
        let expiry = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 3600;
        let claims = json!({ "sub": &secret[..3], "iss": "issuer", "aud": "restante", "exp": expiry });
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let token = crate::security::authentication::jwt(&json!({ "alg": "HS256" }), &claims, |message| {
            hmac::sign(&key, message)
        });
        run(command(here, &format!("auth whoami --servers {address}")).env("RESTANTE_TOKEN", token))
    };
    let old = "old".repeat(16);
    let new = "new".repeat(16);
    configure("");
    fs::write(here.join("secret"), &old).unwrap();
    let server = start_server(here, "--config restante.toml");
    log_in(&old).ok();

    // An invalid file changes no setting, but the audit log is still reopened.
    fs::write(here.join("secret"), &new).unwrap();
    fs::rename(here.join("audit.jsonl"), here.join("audit.old")).unwrap();
    configure("hartbeat = '50ms'");
    signal(server.child.id(), "HUP");
    server.wait_for_log("did you mean");
    assert!(here.join("audit.jsonl").exists());
    log_in(&old).ok();

    configure("heartbeat = '50ms'\nallow-host = 'mq.test'\nlog = 'info,openraft=off,restante_server=debug'");
    signal(server.child.id(), "HUP");
    server.wait_for_log("only after a restart setting=\"heartbeat\"");
    server.wait_for_log("reloaded the settings changed=\"allow-host, log, JWT keys\"");
    log_in(&new).ok();
    log_in(&old).fails(11, "signature");
    let audit = fs::read_to_string(here.join("audit.jsonl")).unwrap();
    assert!(audit.lines().any(|line| serde_json::from_str::<Value>(line).unwrap()["user"] == "new"), "{audit}");
    let send = |bytes: &[u8]| {
        let mut stream = TcpStream::connect(&address).unwrap();
        let mut answer = Vec::new();
        stream.write_all(bytes).unwrap();
        drop(stream.read_to_end(&mut answer));
        String::from_utf8_lossy(&answer).into_owned()
    };
    let get = |host: &str| send(format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes());
    assert!(get("mq.test").starts_with("HTTP/1.1 200") && get("other.test").starts_with("HTTP/1.1 403"));
    send(&[0; 4]);
    server.wait_for_log("unknown protocol");
}

#[test]
fn sighup_replaces_the_metrics_token() {
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path();
    let [address] = addresses();
    let hash = |token: &str| restante_broker::hash_token(&Secret::new(token));
    let configure = |token: &str| {
        let hashes = format!("admin-token-hash = '{}'\nmetrics-token-hash = '{}'", hash("admin"), hash(token));
        fs::write(here.join("restante.toml"), format!("listen = '{address}'\nauth = true\n{hashes}")).unwrap();
    };
    let can_scrape = |token: &str| {
        let mut stream = TcpStream::connect(&address).unwrap();
        let mut status = [0; 12];
        let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_exact(&mut status).unwrap();
        &status == b"HTTP/1.1 200"
    };
    configure("old");
    let server = start_server(here, "--config restante.toml");
    wait_until_healthy(here, &format!("--ready --address {address}"));
    assert_eq!((can_scrape("old"), can_scrape("new")), (true, false));
    configure("new");
    signal(server.child.id(), "HUP");
    server.wait_for_log("reloaded the settings changed=\"metrics-token-hash\"");
    assert_eq!((can_scrape("old"), can_scrape("new")), (false, true));
}

#[test]
fn health_detects_tls_and_needs_no_credentials() {
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path();
    let [address] = addresses();
    run_in(here, &format!("init --servers a={address} --dir secure")).ok();
    let config = "--config secure/servers/a/restante.toml";
    let _server = start_server(here, config);
    wait_until_healthy(here, config);
    wait_until_healthy(here, &format!("--ready --address {address}"));
}

#[test]
fn service_manager_is_notified_before_bootstrap() {
    let mut cluster = Cluster::prepare(2);
    let path = cluster.directory().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let (sender, received) = std::sync::mpsc::channel();
    // A sender blocks once the socket's short queue is full.
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(length) = socket.recv(&mut buffer) {
            drop(sender.send(String::from_utf8_lossy(&buffer[..length]).into_owned()));
        }
    });
    let expect = |start: &str| wait_for(start, || received.try_iter().find(|message| message.starts_with(start)));
    let mut serve = cluster.serve(0);
    serve.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "400000");
    let log = cluster.directory().join("notifying.log");
    let mut server = Process::start(&mut serve, Logged::Stderr, log);

    expect("READY=1");
    expect("STATUS=not ready");
    expect("WATCHDOG=1");
    cluster.run(&["health", "--live", "--address", &cluster.address(0)]).ok();
    cluster.run(&["health", "--ready", "--address", &cluster.address(0)]).fails(1, "not ready");
    cluster.start_server(1);
    expect("STATUS=ready");
    signal(server.child.id(), "HUP");
    assert!(expect("RELOADING=1").contains("MONOTONIC_USEC="));
    expect("READY=1");
    signal(server.child.id(), "TERM");
    expect("STOPPING=1");
    assert!(server.wait_for_exit().success());
}

#[test]
fn local_cluster_passes_sighup_on_to_its_servers() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("cluster.log");
    let mut cluster = command(directory.path(), &format!("cluster --ports {}", free_ports(1)[0]));
    let mut cluster = Process::start(&mut cluster, Logged::Stdout, log);
    cluster.wait_for_log("the web console is at");
    signal(cluster.child.id(), "HUP");
    cluster.wait_for_log("reloaded the settings");
    assert!(cluster.stop().success());
}
