//! Checks through the trace that each fault has its documented effect, and that the runner classifies failures
//! correctly.

use std::io;
use std::time::Duration;

use restante_runtime::{self as runtime, BoxFuture, Connection, Host};
use restante_sim::history::{Journal, Observation};
use restante_sim::plan::Plan;
use restante_sim::run::{Outcome, Verdict, run};
use restante_sim::scenario::{ClientContext, ExitError, Oracle, Scenario, ServerContext, Stage};
use restante_sim::trace::TraceOutput;
use tokio::io::AsyncWriteExt as _;

use crate::support::{Unchecked, finish, passes_with};

const PING_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a plan with steady traffic between every client and every server.
fn run_echo(plan: &str) -> Outcome {
    passes_with(&Two(echo_server, ping_client), &format!("duration 4s\n{plan}"))
}

fn echo_server(ctx: ServerContext) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(async move {
        let address = format!("{}:8080", ctx.name);
        let mut listener = ctx.host.network.listen(&address).await.map_err(|error| error.to_string())?;
        loop {
            let Connection { mut reader, mut writer, .. } =
                listener.accept().await.map_err(|error| error.to_string())?;
            drop(runtime::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await }));
        }
    })
}

fn ping_client(ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(async move {
        for address in ctx.addresses() {
            let host = ctx.host.clone();
            drop(runtime::spawn(async move {
                while ping(&host, &address).await.is_err() {
                    runtime::sleep(PING_INTERVAL).await;
                }
            }));
        }
        idle_client(ctx).await
    })
}

async fn ping(host: &Host, address: &str) -> io::Result<()> {
    let Connection { mut reader, mut writer, .. } = host.network.connect(address).await?;
    drop(runtime::spawn(async move { tokio::io::copy(&mut reader, &mut tokio::io::sink()).await }));
    loop {
        writer.write_all(b"ping").await?;
        writer.flush().await?;
        runtime::sleep(PING_INTERVAL).await;
    }
}

/// Splits a trace line into time, host, kind and detail.
fn parts(line: &str) -> (f64, &str, &str, &str) {
    let mut words = line.split_whitespace();
    let mut next = || words.next().unwrap_or("");
    next();
    let at = next();
    let host = next();
    let kind = next();
    let rest = line.split_once(kind).map_or("", |(_, rest)| rest);
    (at.parse().unwrap(), host, kind, rest)
}

fn count(outcome: &Outcome, from: f64, to: f64, f: impl Fn(&str, &str, &str) -> bool) -> usize {
    let lines = outcome.lines.iter().map(|line| parts(line));
    lines.filter(|(at, host, kind, rest)| (from..to).contains(at) && f(host, kind, rest)).count()
}

#[test]
fn a_paused_server_does_nothing_and_then_goes_on() {
    let outcome = run_echo("at 1s for 1s pause b\nat 2.5s for 1s pause b");
    let of_b = |host: &str, _: &str, _: &str| host == "b";
    for (paused, resumed) in [(1.0, 2.0), (2.5, 3.5)] {
        assert!(count(&outcome, paused - 0.3, paused, of_b) > 10);
        assert_eq!(count(&outcome, paused, resumed, of_b), 0);
        assert!(count(&outcome, resumed, resumed + 0.3, of_b) > 10);
    }
    // A pause does not restart the process.
    assert_eq!(count(&outcome, 0.0, 1e9, |host, kind, _| host == "b" && kind == "host.start"), 1);
}

#[test]
fn a_server_that_is_down_does_nothing_and_starts_again() {
    for fault in ["crash a", "bounce a", "power-cut", "lost-disk a"] {
        let plan = format!("clients 1\nat 1s for 1s {fault}");
        let outcome = run_echo(&plan);
        // A crash can take effect up to 50 ms after its scheduled time.
        assert_eq!(count(&outcome, 1.06, 2.0, |host, _, _| host == "a"), 0, "{fault}");
        assert_eq!(count(&outcome, 2.0, 2.01, |host, kind, _| host == "a" && kind == "host.start"), 1, "{fault}");
        assert_eq!(outcome.history.faults.len(), 1);
    }
}

#[test]
fn a_power_cut_is_silent_and_a_killed_process_is_not() {
    // Counts the connection closes and resets that clients see while the server is down.
    let disconnects = |plan: &str| {
        let outcome = run_echo(plan);
        count(&outcome, 1.0, 1.9, |host, kind, rest| {
            host.starts_with("client") && matches!(kind, "net.end" | "net.reset") && rest.contains(">a:8080")
        })
    };
    assert!(disconnects("at 1s for 1s bounce a") > 0);
    assert_eq!(disconnects("at 1s for 1s power-cut"), 0);
}

#[test]
fn nothing_crosses_a_partition_and_what_is_held_arrives_late() {
    let crosses = |outcome: &Outcome, from: f64, to: f64| {
        count(outcome, from, to, |_, kind, rest| kind == "net.read" && rest.contains(">a:8080"))
    };
    let cut = run_echo("latency 1ms..5ms\nat 1s for 1s partition a | b c client1 client2 client3 client4");
    assert!(crosses(&cut, 0.5, 1.0) > 10);
    assert_eq!(crosses(&cut, 1.02, 2.0), 0);
    assert!(crosses(&cut, 2.0, 4.0) > 10);

    let held = run_echo("latency 1ms..5ms\nat 1s for 300ms hold a | client1 client2 client3 client4");
    assert_eq!(crosses(&held, 1.02, 1.3), 0);
    assert!(crosses(&held, 1.3, 1.31) > 0, "what was held arrives at once");
}

const CLIENTS: &str = "client1 client2 client3 client4";

/// Counts the network reads in the interval for which `way(from, to)` holds.
fn arrived(outcome: &Outcome, between: (f64, f64), way: impl Fn(&str, &str) -> bool) -> usize {
    count(outcome, between.0, between.1, |host, kind, rest| {
        // The label is `CLIENT:PORT>SERVER:PORT` at both ends of a connection.
        let label = rest.split_whitespace().next().unwrap_or("");
        let names: Vec<&str> = label.split('>').filter_map(|end| end.split(':').next()).collect();
        let from = names.iter().find(|name| **name != host).copied().unwrap_or("");
        kind == "net.read" && way(from, host)
    })
}

#[test]
fn a_link_that_is_cut_in_one_direction_carries_the_other_one() {
    let from_a = |from: &str, _: &str| from == "a";
    let to_a = |_: &str, to: &str| to == "a";
    let plan = format!("latency 1ms..5ms\nat 1s for 1s one-way a > {CLIENTS}");
    let outcome = run_echo(&plan);
    assert!(arrived(&outcome, (0.5, 1.0), from_a) > 10);
    assert_eq!(arrived(&outcome, (1.01, 2.0), from_a), 0);
    assert!(arrived(&outcome, (1.01, 2.0), to_a) > 0, "the other direction is open");
    assert!(arrived(&outcome, (2.0, 4.0), from_a) > 10);
}

#[test]
fn isolate_cuts_all_links_and_bridge_cuts_only_the_named_ones() {
    let outcome = run_echo("latency 1ms..5ms\nat 1s for 1s isolate a");
    assert_eq!(arrived(&outcome, (1.01, 2.0), |from, to| from == "a" || to == "a"), 0);
    assert!(arrived(&outcome, (1.01, 2.0), |from, to| from != "a" && to != "a") > 10);
    let outcome = run_echo("latency 1ms..5ms\nat 1s for 1s bridge a | client1 client2");
    let between = |one: &'static str, other: &'static str| {
        arrived(&outcome, (1.01, 2.0), move |from, to| (from, to) == (one, other) || (from, to) == (other, one))
    };
    assert_eq!(between("a", "client1") + between("a", "client2"), 0);
    assert!(between("a", "client3") + between("a", "client4") > 10);
}

#[test]
fn slow_links_are_slow_and_lossy_ones_lose() {
    // Without the fault, latency is at most 2 ms.
    let slow = run_echo(&format!("latency 1ms..2ms\nat 1s for 1s delay 300ms..400ms a b c | {CLIENTS}"));
    let any = |_: &str, _: &str| true;
    assert!(arrived(&slow, (0.5, 1.0), any) > 10);
    assert_eq!(arrived(&slow, (1.01, 1.29), any), 0);
    assert!(arrived(&slow, (1.3, 2.0), any) > 0);
    assert!(arrived(&slow, (2.5, 3.5), any) > 10, "latency returns to normal");

    let lossy = run_echo(&format!("at 1s for 1s loss 50% a b c | {CLIENTS}"));
    assert!(count(&lossy, 1.0, 2.0, |_, kind, _| kind == "net.lost") > 5);
    assert_eq!(count(&lossy, 2.01, 1e9, |_, kind, _| kind == "net.lost"), 0);
}

#[test]
fn firewall_faults_hit_only_their_target() {
    for (fault, is_refused) in [
        ("close-port a".to_owned(), false),
        (format!("drop all {CLIENTS} > a"), false),
        (format!("mtu 1 {CLIENTS} | a"), false),
        (format!("reject all {CLIENTS} > a"), true),
    ] {
        let outcome = run_echo(&format!("latency 1ms..5ms\nat 1s for 1s {fault}"));
        assert_eq!(arrived(&outcome, (1.01, 2.0), |_, to| to == "a"), 0, "{fault}");
        assert!(arrived(&outcome, (1.01, 2.0), |_, to| to == "b") > 0, "{fault}");
        assert_eq!(count(&outcome, 1.0, 2.0, |_, kind, _| kind == "net.refused") > 0, is_refused, "{fault}");
    }
}

#[test]
fn a_reset_is_seen_at_both_ends() {
    let outcome = run_echo(&format!("at 1s for 500ms reset a b c | {CLIENTS}"));
    for (from, to) in [(1.0, 1.01), (1.5, 1.51)] {
        let resets = |who: fn(&str) -> bool| {
            count(&outcome, from, to, |host, kind, _| matches!(kind, "net.reset" | "net.broken") && who(host))
        };
        assert!(resets(|host| host.starts_with("client")) > 0 && resets(|host| host.len() == 1) > 0);
    }
    assert_eq!(count(&outcome, 1.1, 1.5, |_, kind, _| kind == "net.cut"), 0);
}

/// A scenario made of a server closure and a client closure.
struct Two<S, C>(S, C);

impl<S, C> Scenario for Two<S, C>
where
    S: Fn(ServerContext) -> BoxFuture<'static, Result<(), String>>,
    C: Fn(ClientContext) -> BoxFuture<'static, Result<(), String>>,
{
    fn oracle(&self, _: &Plan, _: &Journal) -> Box<dyn Oracle> {
        Box::new(Unchecked)
    }

    fn server(&self, ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
        let life = (self.0)(ctx);
        Box::pin(async { life.await.map_err(ExitError::Other) })
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
        (self.1)(ctx)
    }
}

fn idle_server(_: ServerContext) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(std::future::pending())
}

fn idle_client(ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(async move {
        finish(&ctx).await;
        Ok(())
    })
}

fn verdict(scenario: &dyn Scenario) -> Verdict {
    let plan: Plan = "clients 2\nduration 1s".parse().unwrap();
    run(&plan, scenario, TraceOutput::Discard).verdict
}

#[test]
fn hosts_that_do_nothing_pass() {
    assert_eq!(verdict(&Two(idle_server, idle_client)), Verdict::Passed);
}

#[test]
fn a_core_heals_before_the_others_do() {
    let plan: Plan = "core a b\nclients 1\nduration 2s\nat 1s for 9s crash a\nat 1s for 9s pause c\n\
                      at 1s for 9s partition a c | b\nat 1.5s for 9s power-cut\nat 1s for 9s pause client1"
        .parse()
        .unwrap();
    let outcome = run(&plan, &Two(idle_server, idle_client), TraceOutput::ring(usize::MAX));
    assert_eq!(outcome.verdict, Verdict::Passed);
    let find = |text: &str| outcome.lines.iter().position(|line| line.contains(text)).expect(text);
    let ends = |fault: &str| {
        let end = |line: &String| parts(line).2 == "fault.end" && line.ends_with(fault);
        outcome.lines.iter().position(end).expect(fault)
    };
    let starts = |host: &str| {
        let start = |line: &String| (parts(line).1, parts(line).2) == (host, "host.start");
        outcome.lines.iter().rposition(start).expect(host)
    };
    // A stage's trace line follows the events that start the stage.
    let core = find("the core has healed");
    let serve = find("the core is asked to serve");
    let all = find("the faults have ended");
    assert!(core < serve && serve < all);
    for healed in [ends("at 1s for 9s crash a"), ends("at 1s for 9s pause client1"), starts("a"), starts("b")] {
        assert!(healed < serve, "{}", outcome.lines[healed]);
    }
    for healed in [ends("at 1s for 9s pause c"), ends("at 1s for 9s partition a c | b"), starts("c")] {
        assert!(serve < healed, "{}", outcome.lines[healed]);
    }
    // If the core is not a majority, all faults heal at once.
    let plan: Plan = "core a\nclients 1\nduration 2s\nat 1s for 9s crash a".parse().unwrap();
    assert_eq!(plan.warnings().len(), 1);
    let outcome = run(&plan, &Two(idle_server, idle_client), TraceOutput::ring(usize::MAX));
    assert!(!outcome.lines.iter().any(|line| line.contains("the core has healed")));
}

#[test]
fn unexpected_server_exit_fails_the_run() {
    let ends = |result: Result<(), String>| {
        move |_| -> BoxFuture<'static, Result<(), String>> { Box::pin(std::future::ready(result.clone())) }
    };
    let failed = verdict(&Two(ends(Err("the log is damaged".into())), idle_client));
    assert_eq!(failed, Verdict::Crash("a ended: the log is damaged".into()));
    assert!(matches!(verdict(&Two(ends(Ok(())), idle_client)), Verdict::Crash(_)));
}

#[test]
fn panic_in_a_detached_task_fails_the_run() {
    let panics = |_| -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async {
            drop(runtime::spawn(async { panic!("on purpose") }));
            std::future::pending().await
        })
    };
    assert_eq!(verdict(&Two(panics, idle_client)), Verdict::Crash("a task of a panicked: on purpose".into()));
}

#[test]
fn unfinished_client_is_a_liveness_failure() {
    let silent = |ctx: ClientContext| -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async move {
            ctx.stages.reached(Stage::Stop).await;
            Ok(())
        })
    };
    let Verdict::Liveness(violation) = verdict(&Two(idle_server, silent)) else { panic!("it passed") };
    assert!(violation.text.contains("a client does not catch up: client"), "{violation}");
    let lingers = |ctx: ClientContext| -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async move {
            ctx.journal.write(&ctx.process, Observation::Finished(Stage::Service));
            std::future::pending().await
        })
    };
    let Verdict::Liveness(violation) = verdict(&Two(idle_server, lingers)) else { panic!("it passed") };
    assert!(violation.text.contains("client1, client2 have not exited"), "{violation}");
}

#[test]
fn the_wall_clock_is_the_plans_and_moves_with_simulated_time() {
    let reads = |_| -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async {
            assert_eq!(runtime::unix_millis() / 1000, 1_767_225_600);
            let before = runtime::unix_millis();
            runtime::sleep(Duration::from_millis(250)).await;
            assert_eq!(runtime::unix_millis() - before, 250);
            std::future::pending().await
        })
    };
    assert_eq!(verdict(&Two(reads, idle_client)), Verdict::Passed);
}

#[test]
fn destructors_of_a_killed_host_do_not_read_the_real_clock() {
    struct Uptime(runtime::Instant);
    impl Drop for Uptime {
        fn drop(&mut self) {
            restante_sim::env::runtime::trace("uptime", &format!("{:?}", runtime::now() - self.0));
        }
    }
    let server = |_| -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async {
            let uptime = Uptime(runtime::now());
            runtime::sleep(Duration::from_millis(250)).await;
            assert_eq!(runtime::now() - uptime.0, Duration::from_millis(250));
            std::future::pending().await
        })
    };
    let plan: Plan = "clients 1\nduration 1s\nat 500ms for 100ms bounce a".parse().unwrap();
    let lines = run(&plan, &Two(server, idle_client), TraceOutput::ring(usize::MAX)).lines;
    assert!(lines.iter().find(|line| line.contains("uptime")).unwrap().ends_with("250ms"), "{lines:?}");
}

#[test]
fn clocks_jump_and_drift_and_are_right_again() {
    let reads_clocks = |ctx: ServerContext| -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async move {
            let start = runtime::now();
            for n in 1..=12 {
                runtime::sleep_until(start + Duration::from_millis(250) * n).await;
                let wall = runtime::unix_millis() as i64 - 1_767_225_600_000;
                let own = runtime::now() - start;
                let detail = format!("wall={wall} own={}", own.as_millis());
                restante_sim::env::runtime::trace("clock", &detail);
            }
            drop(ctx);
            std::future::pending().await
        })
    };
    let plan = "servers a b c\nclients 0\nduration 4s\n\
        at 1s for 1s clock-jump a -100s\nat 600ms for 300ms clock-jump a +7s\nat 1s for 1s clock-drift b +50%";
    let outcome = run(&plan.parse().unwrap(), &Two(reads_clocks, idle_client), TraceOutput::ring(usize::MAX));
    assert_eq!(outcome.verdict, Verdict::Passed);
    // The simulated time, in milliseconds, at which a host observed the given clock reading.
    let at = |host: &str, reading: &str| {
        let mut lines = outcome.lines.iter().map(|line| parts(line));
        let found = lines.find(|(_, who, kind, rest)| *who == host && *kind == "clock" && rest.trim() == reading);
        found.map(|(at, ..)| (at * 1000.0).round() as u64)
    };
    assert_eq!(at("c", "wall=2000 own=2000"), Some(2000));
    assert_eq!(at("a", "wall=7750 own=750"), Some(750));
    assert_eq!(at("a", "wall=-98750 own=1250"), Some(1250));
    assert_eq!(at("a", "wall=2250 own=2250"), Some(2250));
    // The clock runs 50 % fast from 1 s to 2 s, so it shows 2.5 s at a simulated time of 2 s.
    let b = |own: u64| outcome.lines.iter().find(|l| parts(l).1 == "b" && l.ends_with(&format!("own={own}")));
    let when = |own| b(own).map(|line| (parts(line).0 * 1000.0).round() as u64);
    assert!(when(1750).is_some_and(|at| (1499..=1502).contains(&at)), "{:?}", when(1750));
    assert!(when(2500).is_some_and(|at| (1999..=2002).contains(&at)), "{:?}", when(2500));
}
