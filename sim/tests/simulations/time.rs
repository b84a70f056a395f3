//! Timers as a client sees them on an otherwise idle cluster. The times are the simulation's true time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_client::{Client, ClientSettings, Error, Message};
use restante_proto::Timestamp;
use restante_runtime as runtime;
use restante_sim::plan::EPOCH_MS;
use restante_sim::scenario::ClientContext;

use crate::support::{Fallible, Scripted, passes_with};

/// When the client sends three messages: one with a TTL, one with a delay, and one for an instant.
const SENT_MS: u64 = 2000;
/// When all three timers are due.
const DUE_MS: u64 = 7000;

#[derive(Debug, Clone)]
struct Look {
    /// The payloads in the inbox, separated by spaces.
    inbox: String,
    /// The problems in the leader's status.
    problems: String,
    /// The index of the leader's last entry.
    last_index: u64,
}

async fn sleep_until(millis: u64) {
    runtime::sleep(Duration::from_millis((EPOCH_MS + millis).saturating_sub(runtime::unix_millis()))).await;
}

async fn connect(ctx: &ClientContext, preferred: Option<restante_proto::Name>) -> Result<Client, Error> {
    let mut settings = ClientSettings::new(ctx.plan.servers.iter().map(|server| format!("{server}:8080")));
    settings.preferred_server = preferred;
    Client::start(settings, ctx.host.clone()).await
}

/// Sends the messages, and then looks at the cluster at the given times.
async fn send_and_look(ctx: ClientContext, looks_ms: Vec<u64>, looks: Arc<Mutex<Vec<Look>>>) -> Fallible {
    let client = connect(&ctx, None).await?;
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
    for at in looks_ms {
        sleep_until(at).await;
        let reader = connect(&ctx, None).await?;
        let messages = reader.peek("alice", None, 10).await?.messages;
        let payloads: Vec<_> = messages.iter().map(|message| String::from_utf8_lossy(&message.payload)).collect();
        let leader = connect(&ctx, reader.admin().status().await?.leader).await?;
        let status = leader.admin().status().await?;
        looks.lock().push(Look {
            inbox: payloads.join(" "),
            problems: status.problems.join("\n"),
            last_index: status.last_index,
        });
    }
    Ok(())
}

fn look<const N: usize>(faults: &str, looks_ms: [u64; N]) -> [Look; N] {
    let looks = Arc::new(Mutex::new(Vec::new()));
    let scenario = Scripted(|ctx| send_and_look(ctx, looks_ms.to_vec(), looks.clone()));
    passes_with(&scenario, &format!("clients 1\ntick 5ms\nduration 9s\n{faults}"));
    let seen = looks.lock().clone();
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
    let [early, confirmed, before, after] = look("at 3s for 5.5s clock-jump leader +86400s", [2500, 3500, 6700, 7300]);
    assert_eq!([&before.inbox, &after.inbox], ["expiring", "scheduled delayed"]);
    assert_eq!(early.problems, "");
    assert!(before.problems.contains("is 86400.0 s ahead of the cluster's time"), "{before:?}");
    // The producer's confirmation lingers for a second.
    assert_eq!(confirmed.last_index, before.last_index, "pending timers write nothing");
}

#[test]
fn corrected_utc_moves_instants_but_not_durations() {
    let corrections = ["a", "b", "c"].map(|server| format!("at 3s for 5.5s clock-jump {server} +3600s\n")).concat();
    let looks = look(&format!("{corrections}at 4.5s for 1s stop leader"), [4000, 6700, 7300]);
    assert_eq!(looks.map(|look| look.inbox), ["expiring scheduled", "expiring scheduled", "scheduled delayed"]);
}
