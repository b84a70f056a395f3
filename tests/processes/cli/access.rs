//! Contexts, logins, users, roles, tokens and namespaces from the CLI, and the client's behavior under permissions.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use restante_client::{
    AuthFailure, Client, ClientSettings, Credentials, Error, ErrorCode, QueueOptions, Requester, Retention, SendError,
    Start, TopicEvent,
};
use serde_json::json;

use crate::security::tls::cluster::SecureCluster;
use crate::support::traffic::within;
use crate::support::{Ran, TIMEOUT, free_ports, restante, run};

fn with_input(command: &mut Command, input: &str) -> Ran {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, input).unwrap();
    run(command.stdin(File::open(&file).unwrap()))
}

/// Creates a user and a role of the same name, and returns a token.
#[track_caller]
fn add_user(cluster: &SecureCluster, name: &str, permissions: &[&str]) -> String {
    run(cluster.command(&format!("role create {name}")).args(permissions)).ok();
    cluster.run(&format!("user create {name} --role {name}")).ok();
    cluster.run(&format!("token create {name}")).ok().trim_end().to_owned()
}

fn run_with(cluster: &SecureCluster, token: &str, line: &str) -> Ran {
    run(cluster.command(line).env("RESTANTE_TOKEN", token))
}

async fn connect_with(cluster: &SecureCluster, token: &str) -> Client {
    let settings =
        ClientSettings { credentials: Some(Credentials::token(token)), timeout: TIMEOUT, ..cluster.settings() };
    Client::connect_with(settings).await.unwrap()
}

#[test]
fn contexts_are_private_and_never_show_their_token() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("restante/contexts.toml");
    let command = |line: &str| {
        let mut command = restante();
        command.args(line.split(' ')).env_remove("RESTANTE_CONTEXTS").env("XDG_CONFIG_HOME", directory.path());
        command.current_dir(directory.path());
        command
    };
    let cli = |line: &str| run(&mut command(line));
    with_input(&mut command("context set one --servers h:1,h:2 --ca ca.pem --token-stdin"), "hunter2\n").ok();
    cli("context set two --servers h:3").ok();
    cli("context set one --namespace acme").ok();
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let one = cli("context show --json").json();
    assert_eq!([&one["name"], &one["namespace"], &one["has_token"]], [&json!("one"), &json!("acme"), &json!(true)]);
    assert!(one["ca"].as_str().unwrap().starts_with('/'), "{one}");
    for line in ["context list", "context list --json", "context show", "config show", "help"] {
        assert!(!run(command(line).env("RESTANTE_TOKEN", "hunter2")).ok().contains("hunter2"), "{line}");
    }
    cli("context use three").fails(2, "no context named three");
    cli("context use two").ok();
    cli("context delete two").ok();
    cli("context show").fails(2, "no context is selected");
    cli("status --context one").fails(2, "ca.pem");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    cli("clients").fails(2, "chmod 600");
}

#[test]
fn credentials_are_not_sent_in_plain_text_beyond_the_loopback() {
    // Connecting to the unspecified address stays on this machine, but it is not a loopback address.
    let address = format!("0.0.0.0:{}", free_ports(1)[0]);
    let cli =
        |line: &str| run(restante().args(line.split(' ')).args(["--servers", &address]).env("RESTANTE_TOKEN", "t"));
    for line in ["clients", "status", "top --once"] {
        cli(line).fails(13, "plain text");
    }
    cli("clients --allow-plaintext --timeout 200ms").fails(4, "cannot reach");
}

#[test]
fn login_stores_a_token_and_logout_revokes_it() {
    let cluster = SecureCluster::start(3, "");
    let cli = |line: &str, input: &str| with_input(&mut cluster.command(line), input);
    cluster.run("namespace create acme --max-bytes 1MiB").ok();
    cli("user create ann --role app --password-stdin --namespace acme", "short\n").fails(2, "8 to 1024 bytes");
    cli("user create ann --role app --password-stdin --namespace acme", "correct horse\n").ok();
    cli("login acme/ann --password-stdin", "correct horse\n").fails(2, "holds a token that logging in would discard");
    cli("login acme/ann --context ann", "").fails(2, "--password-stdin");
    cli("login acme/ann --context ann --password-stdin", "wrong horse\n").fails(11, "password is wrong");
    for _ in 0..2 {
        assert!(
            cli("login acme/ann --context ann --password-stdin --json", "correct horse").json()["expires_at"]
                .is_string()
        );
    }
    let stored = cluster.read("../contexts.toml");
    assert!(!stored.contains("horse"));
    let identity = cluster.run("auth whoami --context ann --json").json();
    assert_eq!([&identity["user"], &identity["namespace"]], ["ann", "acme"]);
    let tokens =
        |flags: &str| cluster.run(&format!("token list --json {flags}")).json()["tokens"].as_array().unwrap().len();
    assert_eq!(tokens("--context ann"), 1, "the second login has revoked the first token");

    cluster.run("queue create jobs --context ann").ok();
    cluster.run("queue show jobs").fails(3, "does not exist");
    cluster.run("queue show jobs --namespace acme").ok();
    cluster.run("queue list --namespace nowhere").fails(3, "namespace nowhere does not exist");
    cluster.run("queue list --context ann --namespace default").fails(11, "another namespace");
    assert_eq!(cluster.run("status --json").json()["queues"], 1);
    let acme = cluster.run("namespace set acme --max-bytes none --max-rate 100 --json").json();
    assert_eq!(acme["quotas"], json!({ "storage_bytes": null, "connections": null, "messages_per_second": 100 }));
    cluster.run("namespace delete acme").fails(2, "1 queue");

    cli("login acme/ann --context laptop --password-stdin", "correct horse\n").ok();
    cli("user password --context ann --password-stdin", "correct horse\nbattery staple\n").ok();
    assert_eq!(tokens("--context ann"), 1, "a new password ends the other logins");
    assert_eq!(cluster.run("logout --context ann --json").json()["revoked"], true);
    assert_eq!(tokens("--namespace acme"), 0);
    cluster.run("queue list --context ann").fails(11, "requires credentials");
    cli("login acme/ann --context ann --password-stdin", "battery staple\n").ok();
    cluster.run("token create ann --namespace acme").ok();
    let reset = cluster.run("user password ann --remove --namespace acme");
    assert!(
        reset.stderr.contains("revoked 1 token") && reset.stderr.contains("keeps 1 other token"),
        "{}",
        reset.stderr
    );
    assert_eq!(tokens("--namespace acme"), 1);

    cli("login --token-stdin --context copy", &cluster.admin_token()).ok();
    assert_eq!(cluster.run("logout --context copy --json").json()["revoked"], false);
    cluster.run("user list").ok();
}

#[test]
fn app_create_makes_a_producer_and_a_worker_and_can_be_repeated() {
    let cluster = SecureCluster::start(1, "");
    let dir = tempfile::tempdir().unwrap();
    let create = |options: &str| run(cluster.command(&format!("app create shop {options} --dir")).arg(dir.path()));
    let token = |user: &str| fs::read_to_string(dir.path().join(format!("shop-{user}.token"))).unwrap();
    assert!(create("--queue billing").ok().contains("queue billing: created"));
    let [producer, worker] = ["producer", "worker"].map(token);
    assert_eq!(fs::metadata(dir.path().join("shop-worker.token")).unwrap().permissions().mode() & 0o777, 0o600);
    let cli = |token: &str, line: &str| run_with(&cluster, token.trim_end(), line);

    cli(&producer, "queue send billing one").ok();
    cli(&producer, "work billing --count 1 -- cat").fails(12, "consume queue:billing");
    cli(&worker, "work billing --count 1 -- cat").ok();
    cli(&producer, "auth can-i send queue:search").fails(12, "send queue:search");

    create("--queue search --outbox").ok();
    assert_eq!((token("producer"), token("worker")), (producer.clone(), worker));
    for permission in ["send queue:billing", "send queue:search", "publish topic:outbox.records"] {
        cli(&producer, &format!("auth can-i {permission}")).ok();
    }
    assert!(cluster.run("topic show outbox.records").ok().contains("7d"));
    cluster.run("app create a/b").fails(2, "must not contain a slash");
}

#[test]
fn commands_need_only_their_own_permissions() {
    let cluster = SecureCluster::start(1, "");
    for line in ["queue create jobs", "queue create results", "topic retain news", "send --topic news hello"] {
        cluster.run(line).ok();
    }
    let sender = add_user(&cluster, "sender", &["send queue:jobs"]);
    let worker = add_user(&cluster, "worker", &["consume queue:jobs", "send queue:results"]);
    let reader = add_user(&cluster, "reader", &["subscribe topic:news"]);
    let cli = |token: &str, line: &str| run_with(&cluster, token, line);

    cli(&sender, "queue send jobs one").ok();
    cli(&sender, "queue send results one").fails(12, "`send queue:results`");
    cli(&sender, "queue peek jobs").fails(12, "queue:jobs");
    let plug = add_user(&cluster, "plug", &["publish mqtt:a/${client_id}", "deny publish topic:news"]);
    cli(&plug, "send --topic news hello").fails(12, "a matching deny");
    cluster.run("auth can-i publish mqtt:a/p1 --user plug --client-id p1").ok();
    cluster.run("auth can-i publish mqtt:a/p1 --user plug --client-id p2").fails(12, "mqtt:a/p1");
    assert_eq!(cli(&sender, "auth can-i send queue:jobs").ok(), "yes\n");
    assert_eq!(cli(&sender, "auth can-i consume queue:jobs").fails(12, "consume queue:jobs").stdout, "no\n");
    assert_eq!(cli(&sender, "clients --json").json(), json!({ "clients": [], "more": false }));
    for line in ["status", "top --once", "server list"] {
        cli(&sender, line).fails(12, "monitor cluster");
    }
    cli(&worker, "work jobs --send-to jobs -- cat").fails(12, "`send queue:jobs`");
    cli(&worker, "work jobs --send-to results --count 1 -- env").ok();
    let environment = cluster.run("queue peek results").ok();
    assert!(environment.contains("RESTANTE_QUEUE=jobs") && !environment.contains(&worker), "{environment}");
    assert!(cli(&reader, "topic read news --cursor mine").ok().contains("hello"));

    let device =
        add_user(&cluster, "d1", &["manage client:${user}", "consume client:${user}", "subscribe topic:d.${user}.>"]);
    cli(&device, "register d2").fails(12, "`manage client:d2`");
    cli(&device, "register d1").ok();
    cli(&device, "topic subscribe d1 d.>").fails(12, "`subscribe topic:d.>`");
    cli(&device, "topic subscribe d1 d.d1.>").ok();
    run(cluster.command("role revoke d1").arg("subscribe topic:d.${user}.>")).ok();
    assert_eq!(cli(&device, "inbox subscriptions d1 --json").json()["subscriptions"][0]["suspended"], true);

    cluster.run("user disable sender").ok();
    cli(&sender, "queue send jobs two").fails(11, "disabled");
    assert!(!cluster.run(&format!("token revoke {sender}")).fails(2, "not the token itself").stderr.contains(&sender));
}

#[test]
fn operating_commands_work_with_tls_and_a_token_or_a_certificate() {
    let cluster = SecureCluster::start(3, "");
    assert!(cluster.run("top --once --interval 100ms").ok().contains("leader"));
    for line in [
        "server list",
        "backup backup.bin",
        "server drain c",
        "server undrain c",
        "quota show",
        "quota set --clients 1000",
    ] {
        cluster.run(line).ok();
    }
    let token = add_user(&cluster, "bench", &restante_bench::PERMISSIONS);
    run_with(&cluster, &token, "bench w1 w7 replay --senders 2 --recipients 2 --messages 100 --backlog 100").ok();

    cluster.run_as_stranger("clients").fails(13, "requires TLS");
    cluster.run_as_stranger("status --ca restante-cluster/client-ca.pem").fails(13, "unknown CA");
    cluster.run_as_stranger("top --once --ca restante-cluster/server-ca.pem").fails(11, "requires credentials");
    cluster.run("cert issue client bench").ok();
    let certificate = "--cert restante-cluster/clients/bench.pem --cert-key restante-cluster/clients/bench.key";
    assert_eq!(cluster.run(&format!("auth whoami --json {certificate}")).json()["user"], "bench");
}

#[test]
fn local_benchmark_can_be_secured() {
    for flags in ["--local 1 --auth", "--local 3 --tls --users 20"] {
        let line = format!("bench w1 --senders 2 --recipients 2 --messages 100 --json {flags}");
        let output = run(restante().args(line.split(' '))).ok();
        assert!(output.contains("\"token\":true"), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_works_with_minimal_permissions_and_ends_when_revoked() {
    let cluster = SecureCluster::start(3, "");
    let admin = connect_with(&cluster, &cluster.admin_token()).await;
    admin.queue("jobs").create(QueueOptions::new()).await.unwrap();
    admin.topic("news").retain(Retention::default()).await.unwrap();
    let anonymous = connect_with(&cluster, &add_user(&cluster, "sender", &["send queue:jobs"])).await;
    let named = connect_with(&cluster, &add_user(&cluster, "ann", &["send queue:jobs", "manage client:ann"])).await;
    let worker = connect_with(&cluster, &add_user(&cluster, "worker", &["consume queue:jobs"])).await;
    let reader = connect_with(&cluster, &add_user(&cluster, "reader", &["subscribe topic:news"])).await;

    named.register("ann").await.unwrap();
    let mut jobs = worker.queue("jobs").consume(1).await.unwrap();
    for requester in [Requester::open_anonymous(&anonymous).await, Requester::open(&named, "ann").await] {
        let mut requester = requester.unwrap();
        let respond = async { jobs.next().await.unwrap().unwrap().reply("pong").await.unwrap() };
        let (reply, ()) =
            within("the reply", async { tokio::join!(requester.request_queue("jobs", "ping", TIMEOUT), respond) })
                .await;
        assert_eq!(reply.unwrap().payload, "pong");
        requester.close().await.unwrap();
    }
    let lacks = SendError::PermissionDenied { permission: Some("publish topic:news".to_owned()) };
    assert_eq!(anonymous.publish("news", "hello").await, Err(lacks.into()));
    admin.access().grant("sender", &["publish topic:news"]).await.unwrap();
    anonymous.publish("news", "hello").await.unwrap();
    let mut events = reader.topic("news").cursor("mine", Start::Earliest).await.unwrap();
    assert!(matches!(within("a message", events.next()).await, Some(Ok(TopicEvent::Message(_)))));
    events.commit().await.unwrap();

    admin.access().revoke("worker", &["consume queue:jobs"]).await.unwrap();
    let ended = within("the consumer to end", jobs.next()).await.unwrap().unwrap_err();
    assert!(matches!(ended, Error::Rejected(ErrorCode::PermissionDenied { .. })), "{ended}");
    within("the consumer to close", jobs.close()).await.unwrap();
    admin.access().set_disabled("reader", true).await.unwrap();
    let ended = within("the reader to end", events.next()).await.unwrap().unwrap_err();
    assert!(matches!(ended, Error::Unauthenticated { failure: AuthFailure::Disabled, .. }), "{ended}");
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_outlives_its_token_if_the_source_has_a_new_one() {
    let cluster = SecureCluster::start(1, "");
    let admin = connect_with(&cluster, &cluster.admin_token()).await;
    let access = admin.access();
    access.create_user("ann", &["app"]).await.unwrap();
    let source = Credentials::token_source(move || {
        let access = access.clone();
        async move { access.create_token("ann", "", None).await.map(|token| token.secret.expose().to_owned()) }
    });
    let heartbeat_timeout = Duration::from_secs(10);
    let settings = ClientSettings { credentials: Some(source), heartbeat_timeout, ..cluster.settings() };
    let client = Client::connect_with(settings).await.unwrap();
    client.register("ann").await.unwrap();
    let mut consumer = client.consume("ann", 1).await.unwrap();
    let mut server = client.server();
    server.borrow_and_update();
    for token in admin.access().tokens(Some("ann")).await.unwrap() {
        admin.access().revoke_token(token.id).await.unwrap();
    }
    within("the connection to close", server.changed()).await.unwrap();
    admin.open_anonymous_producer().await.unwrap().send("ann", "still here").await.unwrap().await.unwrap();
    assert_eq!(within("the message", consumer.next()).await.unwrap().unwrap().payload, "still here");
}

#[tokio::test]
async fn imported_and_generated_passwords_log_in() {
    let cluster = SecureCluster::start(1, "");
    let file = tempfile::NamedTempFile::new().unwrap();
    let (short, hash) = restante_proto::request::samples::PASSWORD_HASHES[0];
    let import = |flags: &str| run(cluster.command(&format!("mqtt import {flags} --password-file")).arg(file.path()));
    fs::write(&file, format!("Hall Lamp:{hash}\n")).unwrap();
    assert_eq!(import("--json --dry-run").json()["users"]["created"], 1);
    assert_eq!(import("--json").json()["users"]["created"], 1);
    assert_eq!(import("--json").json()["users"]["unchanged"], 1);
    fs::write(&file, format!("Hall Lamp:{hash}\nadmin:{hash}\nplain:text\n")).unwrap();
    import("--overwrite").fails(1, "1 problem");
    fs::write(&file, format!("admin:{hash}\n")).unwrap();
    assert_eq!(import("--json").json()["users"]["unchanged"], 1);
    let generated = cluster.run("user create meter --role app --generate-password").ok().trim_end().to_owned();
    for (user, password, is_right) in
        [("Hall Lamp", short, true), ("meter", generated.as_str(), true), ("admin", short, false)]
    {
        let credentials = Some(Credentials::password(user, password));
        let settings = ClientSettings { credentials, timeout: TIMEOUT, ..cluster.settings() };
        assert_eq!(Client::connect_with(settings).await.is_ok(), is_right, "{user}");
    }
}
