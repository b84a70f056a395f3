//! Timers as a client sees them on an otherwise idle cluster. The times are the simulation's true time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_client::{Client, ClientSettings, Error, Message};
use restante_proto::Timestamp;
use restante_runtime as runtime;
use restante_runtime::BoxFuture;
use restante_sim::checkers;
use restante_sim::history::Observation;
use restante_sim::plan::{EPOCH_MS, Plan};
use restante_sim::run::{Verdict, run};
use restante_sim::scenario::{ClientContext, ClusterView, ExitError, Oracle, Scenario, ServerContext, Stage};
use restante_sim::trace::TraceOutput;
use restante_sim::workloads::Cluster;

/// When the client sends three messages: one with a TTL, one with a delay, and one for an instant.
const SENT_MS: u64 = 2000;
/// When all three timers are due.
const DUE_MS: u64 = 7000;

/// Sends the messages, and then looks at the cluster at the given times.
struct Timers {
    looks_ms: Vec<u64>,
    seen: Arc<Mutex<Vec<Look>>>,
}

#[derive(Debug, Clone)]
struct Look {
    /// The payloads in the inbox, separated by spaces.
    inbox: String,
    /// The problems in the leader's status.
    problems: String,
    /// The index of the leader's last entry.
    last_index: u64,
}

impl Scenario for Timers {
    fn oracle(&self, plan: &Plan) -> Box<dyn Oracle> {
        checkers::oracle(plan, self.is_replicated())
    }

    fn server(&self, ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
        Cluster.server(ctx)
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
        let (looks_ms, seen) = (self.looks_ms.clone(), self.seen.clone());
        Box::pin(async move {
            let looks = send_and_look(&ctx, looks_ms).await.map_err(|error| error.to_string())?;
            *seen.lock() = looks;
            ctx.journal.write(&ctx.process, Observation::DoneSending { stage: Stage::Service });
            ctx.stages.reached(Stage::Stop).await;
            Ok(())
        })
    }

    fn leader(&self, view: &ClusterView) -> Option<String> {
        Cluster.leader(view)
    }

    fn is_replicated(&self) -> bool {
        false
    }
}

async fn sleep_until(millis: u64) {
    runtime::sleep(Duration::from_millis((EPOCH_MS + millis).saturating_sub(runtime::unix_millis()))).await;
}

async fn connect(ctx: &ClientContext, preferred: Option<restante_proto::Name>) -> Result<Client, Error> {
    let mut settings = ClientSettings::new(ctx.plan.servers.iter().map(|server| format!("{server}:8080")));
    settings.preferred_server = preferred;
    Client::start(settings, ctx.host.clone()).await
}

async fn send_and_look(
    ctx: &ClientContext,
    looks_ms: Vec<u64>,
) -> Result<Vec<Look>, Box<dyn std::error::Error + Send + Sync>> {
    let client = connect(ctx, None).await?;
    client.register("alice").await?;
    let producer = client.open_producer("alice").await?;
    sleep_until(SENT_MS).await;
    let wait = Duration::from_millis(DUE_MS - SENT_MS);
    for message in [
        Message::from("expiring").ttl(wait),
        Message::from("scheduled").deliver_at(Timestamp(EPOCH_MS + DUE_MS).into()),
        Message::from("delayed").delay(wait),
    ] {
        producer.send("alice", message).await?.await?;
    }
    let mut looks = Vec::new();
    for at in looks_ms {
        sleep_until(at).await;
        let reader = connect(ctx, None).await?;
        let messages = reader.peek("alice", None, 10).await?.messages;
        let payloads: Vec<_> = messages.iter().map(|message| String::from_utf8_lossy(&message.payload)).collect();
        let leader = connect(ctx, reader.admin().status().await?.leader).await?;
        let status = leader.admin().status().await?;
        looks.push(Look {
            inbox: payloads.join(" "),
            problems: status.problems.join("\n"),
            last_index: status.last_index,
        });
    }
    Ok(looks)
}

fn look<const N: usize>(faults: &str, looks_ms: [u64; N]) -> [Look; N] {
    let plan: Plan = format!("servers a b c\nclients 1\ntick 5ms\nduration 9s\n{faults}").parse().expect("a plan");
    let scenario = Timers { looks_ms: looks_ms.to_vec(), seen: Arc::default() };
    let outcome = run(&plan, &scenario, TraceOutput::Discard);
    assert_eq!(outcome.verdict, Verdict::Passed, "with the plan\n{plan}");
    let seen = scenario.seen.lock().clone();
    seen.try_into().expect("one result per look")
}

#[test]
fn timers_fire_on_time_after_restarts_and_a_failover() {
    let faults =
        "at 3.5s for 200ms stop a\nat 4.2s for 200ms stop b\nat 4.9s for 200ms stop c\nat 5.6s for 3s stop leader";
    let [before, after] = look(faults, [6700, 7300]);
    assert_eq!([before.inbox, after.inbox], ["expiring", "scheduled delayed"]);
}

#[test]
fn first_read_after_an_outage_sees_the_timers_fired() {
    let [after] = look("at 3s for 5s power-cut", [8000]);
    assert_eq!(after.inbox, "scheduled delayed");
}

#[test]
fn wrong_leader_clock_fires_nothing_early_and_is_reported() {
    let [early, before, after] = look("at 3s for 5.5s clock-jump leader +86400s", [2500, 6700, 7300]);
    assert_eq!([&before.inbox, &after.inbox], ["expiring", "scheduled delayed"]);
    assert_eq!(early.problems, "");
    assert!(before.problems.contains("is 86400.0 s ahead of the cluster's time"), "{before:?}");
    assert_eq!(early.last_index, before.last_index, "pending timers write nothing");
}

#[test]
fn corrected_utc_moves_instants_but_not_durations() {
    let corrections = ["a", "b", "c"].map(|server| format!("at 3s for 5.5s clock-jump {server} +3600s\n")).concat();
    let looks = look(&format!("{corrections}at 4.5s for 1s stop leader"), [4000, 6700, 7300]);
    assert_eq!(looks.map(|look| look.inbox), ["expiring scheduled", "expiring scheduled", "scheduled delayed"]);
}
