//! CLI behavior that needs no working cluster: help, argument errors, configuration and process management.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;

use crate::support::process::ClusterProcess;
use crate::support::{Ran, free_ports, is_alive, restante, run, run_briefly, signal, wait_for};

const COMMANDS: [&str; 35] = [
    "why",
    "worker",
    "exchange",
    "binding",
    "amqp",
    "serve",
    "health",
    "cluster",
    "register",
    "deregister",
    "send",
    "consume",
    "peek",
    "queue",
    "work",
    "topic",
    "cursor",
    "delayed",
    "job",
    "schedule",
    "bridge",
    "publish",
    "replay",
    "quota",
    "request",
    "reply",
    "chat",
    "clients",
    "status",
    "server",
    "config",
    "completions",
    "man",
    "demo",
    "bench",
];

pub(crate) fn run_args(arguments: &[&str]) -> Ran {
    run(restante().args(arguments))
}

#[test]
fn help_names_every_command_and_the_exit_codes() {
    let help = run_args(&["help"]).ok();
    for command in COMMANDS {
        assert!(help.contains(&format!("\n  {command} ")), "{command} is not in {help}");
    }
    assert!(help.contains("Exit codes"));
    assert!(help.contains("RESTANTE_SERVERS"));
}

#[test]
fn help_leads_with_jobs_and_has_the_global_options_once() {
    let help = run_args(&["--help"]).ok();
    assert!(help.lines().count() <= 32 && help.lines().nth(2).unwrap().starts_with("Quick start"), "{help}");
    assert!(COMMANDS.iter().all(|command| help.split_whitespace().any(|word| word == *command)), "{help}");
    assert!(help.contains("<COMMAND>\n\nJobs:\n  queue ") && !help.contains("scheduled"), "{help}");
    for arguments in [&["send", "--help"][..], &["queue", "create", "-h"], &["help", "job", "show"]] {
        let help = run_args(arguments).ok();
        assert!(!help.contains("--token-file") && help.contains("`restante help` lists the options"), "{help}");
    }
    let help = run_args(&["serve", "--help"]).ok();
    assert!(help.contains("--log-format") && !help.contains("--token-file"), "{help}");
}

#[test]
fn every_command_has_an_example() {
    for command in COMMANDS {
        let help = run_args(&[command, "--help"]).ok();
        assert!(help.contains("Example"), "no example in {help}");
        assert!(help.contains(&format!("  restante {command}")), "no example of {command} in {help}");
    }
}

#[test]
fn commands_with_output_accept_json() {
    for command in ["register", "deregister", "send", "consume", "peek", "chat", "clients", "status", "demo", "bench"] {
        assert!(run_args(&[command, "--help"]).ok().contains("--json"), "{command}");
    }
    for command in ["create", "delete", "subscribe", "unsubscribe", "list", "subscriptions", "retain", "read"] {
        assert!(run_args(&["topic", command, "--help"]).ok().contains("--json"), "topic {command}");
    }
    for command in ["list", "add", "remove", "transfer", "drain", "undrain"] {
        assert!(run_args(&["server", command, "--help"]).ok().contains("--json"), "{command}");
    }
    for command in [["config", "check"], ["config", "show"], ["cluster", "restart"]] {
        assert!(run_args(&[command[0], command[1], "--help"]).ok().contains("--json"), "{command:?}");
    }
}

#[test]
fn die_with_parent_is_hidden() {
    assert!(!run_args(&["serve", "--help"]).ok().contains("die-with-parent"));
}

#[test]
fn invalid_arguments_exit_with_2_and_a_reason() {
    let long = "n".repeat(256);
    let cases: &[(&[&str], &str)] = &[
        (&[], "Usage"),
        (&["no-such-command"], "unrecognized subcommand"),
        (&["register"], "<NAME>"),
        (&["register", "no\ttabs"], "control characters"),
        (&["server", "drain", "no blanks"], "A-Z a-z 0-9 . _ -"),
        (&["register", &long], "1 to 255"),
        (&["send", "--from", "a", "--to", "b"], "<TEXT>"),
        (&["send", "--from", "a", "--to", "b", "text", "--file", "f"], "cannot be used with"),
        (&["send", "--from", "a", "--to", "b", "text", "--lines"], "takes no TEXT"),
        (&["send", "--from", "a", "--to", "b", "--line"], "unexpected argument '--line'"),
        (&["request", "--from", "a", "--to", "b", "--jsn"], "unexpected argument '--jsn'"),
        (&["reply", "a", "--exce"], "unexpected argument '--exce'"),
        (&["send", "--from", "a", "--to", "b", "text", "--header", "novalue"], "NAME=VALUE"),
        (&["send", "--queue", "q", "--priority", "4", "text"], "4 is not in"),
        (&["send", "--queue", "q", "--mandatory", "text"], "cannot be used with"),
        (&["send", "text"], "--broadcast"),
        (&["publish", "orders.>", "text"], "orders.>"),
        (&["send", "--to", "b", "--wait", "text"], "--wait needs --queue"),
        (&["queue", "send", "q", "--wait", "--lines"], "--wait cannot be used with --lines"),
        (&["queue", "create", "q", "--rate-limit", "50"], "COUNT/PERIOD"),
        (&["queue", "create", "q", "--burst", "5"], "--rate-limit"),
        (&["queue", "set", "q", "--rate-limit", "none", "--burst", "5"], "--burst cannot be used"),
        (&["queue", "set", "q", "--jitter", "101"], "0 to 100"),
        (&["job", "show", "q", "first"], "\"first\" is not a job id"),
        (&["schedule", "create", "s", "--queue", "q"], "--cron"),
        (&["schedule", "create", "s", "--every", "1s"], "--queue"),
        (&["schedule", "create", "s", "--queue", "q", "--every", "10ms"], "not 10 ms"),
        (&["schedule", "create", "s", "--queue", "q", "--every", "1h", "--zone", "UTC"], "cannot be used with"),
        (&["schedule", "create", "s", "--topic", "t", "--every", "1h", "--overlap", "skip"], "needs a queue"),
        (&["bridge", "create", "b", "--to", "hub"], "--from"),
        (&["bridge", "create", "b", "--from", "a.>", "--to", "hub"], "expected topic:FILTER"),
        (&["bridge", "create", "b", "--from", "topic:a"], "must name a remote"),
        (&["bridge", "show", "a b"], "invalid name"),
        (&["queue", "set", "q"], "no setting was given"),
        (&["queue", "create", "q", "--max-attempts", "many"], "or use `none`"),
        (&["work", "q"], "<COMMAND>"),
        (&["work", "q", "--concurrency", "4", "--prefetch", "2", "--", "cat"], "at least --concurrency"),
        (&["topic", "read", "t", "--from", "yesterday"], "earliest, latest"),
        (&["delayed", "cancel", "--all"], "--queue"),
        (&["delayed", "cancel", "--queue", "q"], "<ID>"),
        (&["consume", "a", "--count", "0"], "0 is not in"),
        (&["clients", "--servers", "localhost"], "HOST:PORT"),
        (&["clients", "--timeout", "10"], "unit"),
        (&["status", "--log", "a=b=c"], "log filter"),
        (&["demo", "--ports", "1,2"], "three servers"),
        (&["demo", "--ports", "1,2,2"], "twice"),
        (&["demo", "--messages", "1"], "60"),
        (&["cluster", "--ports", "0"], "not a port"),
        (&["cluster", "restart"], "--rolling"),
        (&["server", "add", "d"], "NAME=HOST:PORT"),
        (&["server", "remove"], "<NAME>"),
        (&["status", "--interval", "1s"], "--watch"),
        (&["status", "--config", "/no/such/file"], "/no/such/file"),
        (&["serve", "--data", "d", "--cluster", "a=localhost:1,b=localhost:2"], "--name is needed"),
        (&["serve", "--name", "a", "--data", "d", "--cluster", "a"], "NAME=HOST:PORT"),
        (&["serve", "--name", "x", "--data", "d", "--cluster", "a=localhost:1,b=localhost:2"], "which lists a, b"),
        (&["serve", "--name", "a", "--data", "d", "--cluster", "a=h:1", "--election-timeout", "9ms..1ms"], "longer"),
        (
            &["serve", "--name", "a", "--data", "d", "--cluster", "a=localhost:1", "--heartbeat", "900ms"],
            "must be at most half the minimum election timeout",
        ),
        (&["serve", "--name", "a", "--data", "d", "--cluster", "a=h:1", "--memory-limit", "much"], "not a size"),
    ];
    for (arguments, text) in cases {
        run_args(arguments).fails(2, text);
    }
}

#[test]
fn settings_are_taken_from_the_environment() {
    run(restante().arg("clients").env("RESTANTE_SERVERS", "nonsense")).fails(2, "HOST:PORT");
    let mut serve = restante();
    serve.arg("serve").env("RESTANTE_NAME", "z").env("RESTANTE_CLUSTER", "a=localhost:1").env("RESTANTE_DATA", "d");
    run(&mut serve).fails(2, "z is not in --cluster");
}

#[test]
fn non_loopback_address_requires_insecure() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    for listen in ["0.0.0.0:1", "[::]:1", "192.0.2.1:1", "example.org:1"] {
        let mut serve = restante();
        serve.args(["serve", "--name", "a", "--cluster", "a=127.0.0.1:1", "--listen", listen, "--data"]).arg(&data);
        run(&mut serve).fails(2, "--insecure");
    }
    assert!(!data.exists(), "invalid arguments must not create the data directory");
}

#[test]
fn insecure_allows_non_loopback_address() {
    // 192.0.2.1 is not a local address, so the server passes validation and then fails to bind.
    let directory = tempfile::tempdir().unwrap();
    let mut serve = restante();
    serve.args(["serve", "--name", "a", "--cluster", "a=192.0.2.1:9", "--insecure", "--data"]).arg(directory.path());
    run(&mut serve).fails(1, "192.0.2.1:9");
}

#[test]
fn port_in_use_is_reported() {
    let [taken, other, third] = free_ports(3)[..] else { unreachable!() };
    let _holder = TcpListener::bind(("127.0.0.1", taken)).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{taken}");

    let mut serve = restante();
    serve.args(["serve", "--name", "a", "--cluster", &format!("a={address}"), "--data"]);
    run(serve.arg(directory.path().join("serve"))).fails(5, &address);

    let ports = format!("{other},{third},{taken}");
    let empty = directory.path().join("tmp");
    fs::create_dir(&empty).unwrap();
    let demo = run(restante().args(["demo", "--ports", &ports]).env("TMPDIR", &empty));
    demo.fails(5, &format!("port {taken} is in use")).fails(5, "--ports");
    assert_eq!(fs::read_dir(&empty).unwrap().count(), 0, "the demo left something behind");

    let data = directory.path().join("cluster");
    run(restante().args(["cluster", "--ports", &ports, "--data"]).arg(&data)).fails(5, &format!("port {taken}"));
    assert!(!data.exists());
}

#[test]
fn data_directory_in_use_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let lock = File::create(directory.path().join("lock")).unwrap();
    lock.try_lock().unwrap();
    let port = free_ports(1)[0];
    let mut serve = restante();
    serve.args(["serve", "--name", "a", "--cluster", &format!("a=127.0.0.1:{port}"), "--data"]).arg(directory.path());
    run(&mut serve).fails(6, &directory.path().display().to_string()).fails(6, "in use");
}

#[test]
fn demo_requires_an_empty_directory() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("old"), "data").unwrap();
    let ports: Vec<String> = free_ports(3).iter().map(ToString::to_string).collect();
    let mut demo = restante();
    demo.args(["demo", "--ports", &ports.join(","), "--data"]).arg(directory.path());
    run(&mut demo).fails(6, "is not empty");
    assert!(directory.path().join("old").exists());
}

#[test]
fn client_commands_time_out_without_a_server() {
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    for arguments in [
        &["clients"][..],
        &["status"],
        &["register", "a"],
        &["deregister", "a"],
        &["consume", "a", "--count", "1"],
        &["peek", "a"],
        &["send", "--from", "a", "--to", "b", "text"],
        &["send", "--from", "a", "--to", "b", "-5"],
        &["send", "--from", "a", "--to", "b", "--", "--lines"],
    ] {
        let mut command = restante();
        // `--timeout` must override this variable, or the command outlasts the test's own timeout.
        command.env("RESTANTE_TIMEOUT", "60s").args(["--servers", &address, "--timeout", "300ms"]).args(arguments);
        let ran = run_briefly(&mut command).fails(4, "reach");
        assert_eq!(ran.stdout, "");
    }
}

#[test]
fn silent_server_is_skipped_however_long_the_request_timeout() {
    let cluster = crate::support::Cluster::start(1);
    cluster.run(&["register", "alice"]).ok();
    // The kernel accepts connections to this socket, but nothing ever answers.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("{},{}", silent.local_addr().unwrap(), cluster.address(0));
    for arguments in [&["clients"][..], &["peek", "alice"], &["status", "--digest"]] {
        let mut command = restante();
        // A command that waits for even a hundredth of this timeout outlasts the test's own.
        run_briefly(command.args(["--servers", &servers, "--timeout", "24h"]).args(arguments)).ok();
    }
}

#[test]
fn send_validates_input_before_connecting() {
    let directory = tempfile::tempdir().unwrap();
    let large = directory.path().join("large");
    fs::write(&large, vec![b'x'; (16 << 20) + 1]).unwrap();
    let send = |file: &str| run_args(&["send", "--from", "a", "--to", "b", "--servers", "127.0.0.1:1", "--file", file]);
    send(large.to_str().unwrap()).fails(2, "larger than 16");
    send("/no/such/file").fails(1, "/no/such/file");
}

#[test]
fn server_does_not_start_if_parent_has_exited() {
    let directory = tempfile::tempdir().unwrap();
    let mut serve = restante();
    serve.args(["serve", "--name", "a", "--cluster", "a=127.0.0.1:1", "--die-with-parent", "1", "--data"]);
    run(serve.arg(directory.path())).fails(1, "has already exited");
}

#[test]
fn ctrl_c_stops_the_whole_cluster() {
    let mut cluster = ClusterProcess::start();
    // `restante cluster` has installed its signal handlers by now, so SIGINT starts a graceful shutdown.
    signal(cluster.process.child.id(), "INT");
    cluster.process.wait_for_log("stopping all");
    let status = cluster.process.wait_for_exit();
    assert!(status.success(), "{status}");
    cluster.wait_until_servers_exit();
}

#[test]
fn second_cluster_cannot_use_the_same_directory() {
    let cluster = ClusterProcess::start();
    let data = &cluster.data();
    let asked = || UnixStream::connect(data.join("control")).ok();
    wait_for("its socket", asked);
    let ports: Vec<String> = free_ports(3).iter().map(ToString::to_string).collect();
    let mut second = restante();
    second.args(["cluster", "--ports", &ports.join(","), "--data"]).arg(data);
    run_briefly(&mut second).fails(6, "another `restante cluster`");
    assert!(asked().is_some(), "the first cluster keeps its control socket");
}

#[test]
fn killed_server_is_reported_and_others_keep_running() {
    let mut cluster = ClusterProcess::start();
    signal(cluster.pids()[1], "KILL");
    let line = cluster.process.wait_for_log("was killed by signal 9");
    assert!(line.contains("b was killed"), "{line}");
    assert!(line.contains("2 of 3 are running"), "{line}");
    assert!(is_alive(cluster.pids()[0]) && is_alive(cluster.pids()[2]));
    assert!(cluster.process.child.try_wait().unwrap().is_none());
}

#[test]
fn no_server_outlives_a_cluster_command_that_was_killed() {
    let mut cluster = ClusterProcess::start();
    // Wait until each server holds its directory lock, which proves that it has already set its parent-death signal.
    for name in ["a", "b", "c"] {
        let lock = cluster.data().join(name).join("lock");
        wait_for("a server's lock", || {
            let file = File::open(&lock).ok()?;
            matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock)).then_some(())
        });
    }
    cluster.process.kill();
    cluster.wait_until_servers_exit();
}

/// Writes a config file into a temporary directory and returns its path.
fn config(text: &str) -> (tempfile::TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("restante.toml");
    fs::write(&path, text).unwrap();
    let path = path.to_str().unwrap().to_owned();
    (directory, path)
}

#[test]
fn precedence_is_flags_environment_file_defaults() {
    let (_directory, file) = config("servers = [\"127.0.0.1:1\"]\ntimeout = \"50ms\"\n");
    let tried = |arguments: &[&str], variable: Option<&str>| {
        let mut command = restante();
        command.args(["status"]).args(arguments);
        if let Some(servers) = variable {
            command.env("RESTANTE_SERVERS", servers);
        }
        run(&mut command).fails(4, "no server is reachable").stderr
    };
    assert!(tried(&["--config", &file], None).contains("127.0.0.1:1:"));
    assert!(tried(&[&format!("--config={file}")], Some("127.0.0.1:2")).contains("127.0.0.1:2:"));
    let given = tried(&["--config", &file, "--servers", "127.0.0.1:3"], Some("127.0.0.1:2"));
    assert!(given.contains("127.0.0.1:3:") && !given.contains("127.0.0.1:1:"), "{given}");
    let named_by_environment = run(restante().arg("status").env("RESTANTE_CONFIG", &file));
    named_by_environment.fails(4, "127.0.0.1:1:");
}

#[test]
fn server_can_be_configured_by_file_alone() {
    let text = "name = \"a\"\ndata = \"/dev/null/x\"\n[cluster]\na = \"127.0.0.1:1\"\n";
    let (_directory, file) = config(text);
    run_args(&["serve", "--config", &file]).fails(1, "/dev/null/x");
    run_args(&["serve", "--config", &file, "--name", "b"]).fails(2, "which lists a");
    run_args(&["serve", "--help", "--config", &file]).ok();
}

#[test]
fn config_check_reports_effective_values_and_all_errors() {
    let (_directory, good) = config("heartbeat = \"30ms\"\n\n[cluster]\na = \"localhost:1\"\n");
    let shown = run(restante().args(["config", "check", &good, "--json"]).env("RESTANTE_SEGMENT", "64MiB")).json();
    let setting = |name: &str| shown["settings"].as_array().unwrap().iter().find(|s| s["name"] == name).unwrap();
    assert_eq!((&setting("heartbeat")["value"], &setting("heartbeat")["source"]), (&"30ms".into(), &"file".into()));
    assert!(setting("heartbeat")["location"].as_str().unwrap().ends_with("restante.toml:1"));
    assert_eq!(setting("cluster")["value"], "a=localhost:1");
    assert_eq!((&setting("segment")["source"], &setting("segment")["value"]), (&"environment".into(), &"64MiB".into()));
    let default = setting("connect-timeout");
    assert_eq!((&default["source"], &default["value"]), (&"default".into(), &"500ms".into()));
    assert!(setting("name")["value"].is_null());
    assert!(run_args(&["config", "check", &good]).ok().contains("restante.toml is valid"));

    let (_directory, bad) = config("hartbeat = \"30ms\"\ntimeout = 3\n");
    let rejected = run_args(&["config", "check", &bad]).fails(2, "restante.toml has 2 errors");
    assert!(rejected.stderr.contains("restante.toml:1:1: ") && rejected.stderr.contains("did you mean \"heartbeat\"?"));
    assert!(rejected.stderr.contains("restante.toml:2:11: "), "{}", rejected.stderr);
    run_args(&["status", "--config", &bad]).fails(2, "has 2 errors");
    // `config check` and `--help` still work when `RESTANTE_CONFIG` names an invalid file.
    run(restante().args(["config", "check", &good]).env("RESTANTE_CONFIG", &bad)).ok();
    run(restante().args(["--help"]).env("RESTANTE_CONFIG", &bad)).ok();

    let contradictory = "name = \"a\"\ndata = \"d\"\nheartbeat = \"900ms\"\n[cluster]\na = \"127.0.0.1:1\"\n";
    let (_directory, contradictory) = config(contradictory);
    run_args(&["config", "check", &contradictory]).fails(2, "must be at most half");

    let example = run_args(&["config", "example"]).ok();
    assert!(example.contains("#: heartbeat = \"100ms\"") && example.contains("RESTANTE_HEARTBEAT"), "{example}");
}

#[test]
fn config_example_in_help_is_valid() {
    let help = run_args(&["config", "--help"]).ok();
    let (_, text) = help.split_once("Sample file:\n").expect("an example");
    let (_directory, file) = config(text);
    run_args(&["config", "check", &file]).ok();
}

#[test]
fn generates_completions_and_man_pages() {
    for shell in ["bash", "zsh", "fish"] {
        let script = run_args(&["completions", shell]).ok();
        assert!(script.contains("restante") && script.contains("drain"), "{shell}: {script}");
    }
    let directory = tempfile::tempdir().unwrap();
    run_args(&["man", directory.path().join("man1").to_str().unwrap()]).ok();
    let page = |name: &str| fs::read_to_string(directory.path().join("man1").join(name)).unwrap();
    assert!(page("restante-serve.1").contains("heartbeat"));
    assert!(page("restante-server-drain.1").contains("undrain"));
}
