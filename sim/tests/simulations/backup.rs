//! Takes a backup under load, with power loss on the serving server, and checks a new cluster restored from it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use restante_broker::backup::{RestoreOptions, check, restore_with};
use restante_broker::{ServerError, Settings};
use restante_client::{Client, ClientSettings, Delivery, Error, Message};
use restante_proto::{ClusterId, Name, ServerAddress, Timestamp};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Disk, Host, OpenMode};
use restante_sim::env::disk::Drive;
use restante_sim::history::Journal;
use restante_sim::plan::Plan;
use restante_sim::run::{Verdict, run};
use restante_sim::scenario::{ClientContext, ExitError, Oracle, Scenario, ServerContext};
use restante_sim::trace::TraceOutput;
use restante_storage::OpenError;

use crate::support::{Unchecked, finish};

const OLD: [&str; 3] = ["a", "b", "c"];
const NEW: [&str; 3] = ["d", "e", "f"];
const MESSAGES: u64 = 160;
const PAYLOAD_BYTES: usize = 60_000;
/// Number of messages acked before the backup starts.
const ACKED_MESSAGES: u64 = 20;
/// Time that the client takes to store each part of the backup.
const PART_DELAY: Duration = Duration::from_millis(200);

/// The delay of one message and the TTL of another. Both end after the backup was taken.
const TIMER: Duration = Duration::from_secs(1);

/// How long the restored cluster stays paused. It spans the faults of its servers.
const PAUSE: Duration = Duration::from_secs(8);

/// Runs one cluster until a backup exists, then restores the backup into a second cluster.
#[derive(Default)]
struct BackupAndRestore {
    file: Arc<Mutex<Option<Arc<dyn Disk>>>>,
    seen: Arc<Mutex<Seen>>,
}

/// What the client observed.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Seen {
    /// Number of times the backup was started.
    attempts: u32,
    accepted_before: u64,
    accepted: u64,
    restored: u64,
    /// When the delayed message is due.
    due: Option<SystemTime>,
}

impl Scenario for BackupAndRestore {
    fn oracle(&self, _: &Plan, _: &Journal) -> Box<dyn Oracle> {
        Box::new(Unchecked)
    }

    fn server(&self, ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
        serve(ctx, self.file.clone())
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
        client(ctx, self.file.clone(), self.seen.clone())
    }
}

fn named(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn address(server: &str) -> String {
    format!("{server}:8080")
}

fn to_message(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Runs one server. Servers of the new cluster first wait for the backup and restore it paused.
fn serve(ctx: ServerContext, file: Arc<Mutex<Option<Arc<dyn Disk>>>>) -> BoxFuture<'static, Result<(), ExitError>> {
    Box::pin(async move {
        let is_old = OLD.contains(&&*ctx.name);
        let disk = ctx.host.disk.clone().expect("a server has a disk");
        if !is_old {
            let backup = loop {
                let there = file.lock().clone();
                match there {
                    Some(backup) => break backup,
                    None => runtime::sleep(Duration::from_millis(50)).await,
                }
            };
            let target = disk.clone();
            let restored = runtime::blocking(move || {
                if restante_storage::RestoreInfo::peek(&*target).is_some() {
                    return Ok(());
                }
                let file = backup.open("backup", OpenMode::Existing).map_err(to_message)?;
                let options = RestoreOptions { pauses: true, ..RestoreOptions::default() };
                restore_with(&*file, vec![target], options).map(drop).map_err(to_message)
            });
            restored.await.map_err(ExitError::Other)?;
        }
        let cluster = if is_old { OLD } else { NEW };
        let cluster = cluster.map(|name| ServerAddress { name: named(name), address: address(name) }).to_vec();
        let mut settings = Settings::new(named(&ctx.name), address(&ctx.name), cluster);
        settings.segment_bytes = 16 << 20;
        settings.checkpoint_interval_bytes = 32 << 20;
        settings.unflushed_bytes = 64 << 10;
        let shutdown = ctx.shutdown.clone();
        let ended = restante_server::run(settings, ctx.host, async move { shutdown.raised().await }).await;
        ended.map_err(|error| match error {
            ServerError::Disk(_) | ServerError::Data(OpenError::Io(_)) => ExitError::Disk(error.to_string()),
            other => ExitError::Other(other.to_string()),
        })
    })
}

async fn connect(host: &Host, servers: [&str; 3], cluster: Option<ClusterId>) -> Result<Client, Error> {
    let mut settings = ClientSettings::new(servers.map(address));
    settings.cluster = cluster;
    loop {
        match Client::start(settings.clone(), host.clone()).await {
            Err(Error::Unreachable { .. }) => runtime::sleep(Duration::from_millis(50)).await,
            started => return started,
        }
    }
}

fn payload(sequence: u64) -> Vec<u8> {
    (0..PAYLOAD_BYTES).map(|at| (at as u64 * 7 + sequence * 131) as u8).collect()
}

fn client(
    ctx: ClientContext,
    file: Arc<Mutex<Option<Arc<dyn Disk>>>>,
    seen: Arc<Mutex<Seen>>,
) -> BoxFuture<'static, Result<(), String>> {
    Box::pin(async move {
        let old = use_old_cluster(&ctx, &file, &seen).await?;
        use_restored_cluster(&ctx, old, &seen).await?;
        finish(&ctx).await;
        Ok(())
    })
}

async fn use_old_cluster(
    ctx: &ClientContext,
    file: &Mutex<Option<Arc<dyn Disk>>>,
    seen: &Arc<Mutex<Seen>>,
) -> Result<ClusterId, String> {
    let client = connect(&ctx.host, OLD, None).await.map_err(to_message)?;
    let sender = named("sender");
    let consumer = named("reader");
    client.register(&sender).await.map_err(to_message)?;
    client.register(&consumer).await.map_err(to_message)?;
    let producer = client.open_producer(&sender).await.map_err(to_message)?;
    let mut inbox = client.consume(&consumer, 4).await.map_err(to_message)?;
    let mut saving = None;
    client.register("timers").await.map_err(to_message)?;
    for sequence in 1..=MESSAGES {
        let publish_ack = producer.send(&named("reader"), payload(sequence)).await.map_err(to_message)?;
        let publish_ack = publish_ack.await.map_err(to_message)?;
        if publish_ack.offset.0 != sequence {
            return Err(format!("message {sequence} was stored at offset {}", publish_ack.offset));
        }
        seen.lock().accepted = sequence;
        if sequence <= ACKED_MESSAGES {
            let delivery = inbox.next().await.ok_or("the consumer has ended")?.map_err(to_message)?;
            inbox.ack_up_to(delivery.offset);
        }
        if sequence == ACKED_MESSAGES {
            inbox.flush().await.map_err(to_message)?;
        }
        if sequence == MESSAGES / 2 {
            let timers = client.open_producer(&sender).await.map_err(to_message)?;
            for message in [Message::from("expiring").ttl(TIMER), Message::from("delayed").delay(TIMER)] {
                let ack = timers.send("timers", message).await.map_err(to_message)?.await.map_err(to_message)?;
                seen.lock().due = ack.scheduled;
            }
            seen.lock().accepted_before = sequence;
            let task: BoxFuture<'static, _> = Box::pin(save(ctx.host.clone(), seen.clone()));
            saving = Some(runtime::spawn(task));
        }
        if sequence > MESSAGES / 2 {
            runtime::sleep(Duration::from_millis(20)).await;
        }
    }
    let saving = saving.ok_or("no backup was started")?;
    let bytes = saving.await.map_err(to_message)??;
    // `save_backup` must sync the file, so that it survives a power cut.
    let drive = Drive::new("backup storage", ctx.plan.seed, 1..=5);
    let disk: Arc<dyn Disk> = Arc::new(drive.attach());
    let summary = client.admin().save_backup(disk.clone(), "again", |_| {}).await.map_err(to_message)?;
    drive.power_cut();
    let disk: Arc<dyn Disk> = Arc::new(drive.attach());
    let checking = disk.clone();
    let (contents, names) = runtime::blocking(move || {
        let file = checking.open("again", OpenMode::Existing)?;
        Ok::<_, std::io::Error>((check(&*file), checking.list("")?))
    })
    .await
    .map_err(to_message)?;
    let contents = contents.map_err(to_message)?;
    if contents.summary != summary || contents.totals.backlog != MESSAGES - ACKED_MESSAGES + 1 || names != ["again"] {
        return Err(format!("the saved backup is wrong after a power cut: {contents:?}, {names:?}"));
    }
    let cluster = client.admin().status().await.map_err(to_message)?.cluster.ok_or("the status has no cluster id")?;
    client.close().await;
    let writing = disk.clone();
    runtime::blocking(move || writing.open("backup", OpenMode::CreateNew)?.write_at(0, &bytes))
        .await
        .map_err(to_message)?;
    *file.lock() = Some(disk);
    Ok(cluster)
}

/// Downloads a backup slowly, preferring server `a`, and starts over after a failure.
async fn save(host: Host, seen: Arc<Mutex<Seen>>) -> Result<Vec<u8>, String> {
    let mut settings = ClientSettings::new(OLD.map(address));
    settings.preferred_server = Some(named("a"));
    let client = Client::start(settings, host).await.map_err(to_message)?;
    loop {
        seen.lock().attempts += 1;
        let mut bytes = Vec::new();
        let Ok(mut backup) = client.admin().backup().await else { continue };
        loop {
            match backup.next().await {
                Ok(Some(part)) => bytes.extend_from_slice(&part),
                Ok(None) => return Ok(bytes),
                Err(_) => break,
            }
            runtime::sleep(PART_DELAY).await;
        }
    }
}

async fn use_restored_cluster(ctx: &ClientContext, old: ClusterId, seen: &Mutex<Seen>) -> Result<(), String> {
    // Before bootstrap a server accepts any cluster id in the handshake, so the error may only come with the first
    // request.
    let error_seen = match connect(&ctx.host, NEW, Some(old)).await {
        Ok(client) => client.clients().await.err(),
        Err(error) => Some(error),
    };
    if !matches!(error_seen, Some(Error::WrongCluster { .. })) {
        return Err(format!("expected WrongCluster for a client of the old cluster, got {error_seen:?}"));
    }
    let client = connect(&ctx.host, NEW, None).await.map_err(to_message)?;
    let waiting = loop {
        match client.clients().await {
            Ok(rows) => break rows.iter().find(|row| &*row.name == "reader").map_or(0, |row| row.backlog),
            Err(Error::TimedOut { .. } | Error::Unreachable { .. }) => {}
            Err(error) => return Err(error.to_string()),
        }
    };
    let Seen { accepted_before, accepted, due, .. } = seen.lock().clone();
    // The time between the backup and the restore counts, so one message has expired and the other is due.
    let is_due = due.is_some_and(|due| due < SystemTime::from(Timestamp(runtime::unix_millis())));
    let mut timers = client.consume("timers", 8).await.map_err(to_message)?;
    if let Ok(early) = runtime::timeout(PAUSE, timers.next()).await {
        return Err(format!("a paused cluster has delivered {early:?}"));
    }
    let rows = client.clients().await.map_err(to_message)?;
    if !rows.iter().any(|row| &*row.name == "timers" && row.backlog > 0) {
        return Err(format!("a message has expired in a paused cluster: {rows:?}"));
    }
    client.admin().resume().await.map_err(to_message)?;
    let first = timers.next().await.ok_or("the consumer has ended")?.map_err(to_message)?;
    if !is_due || first.payload != "delayed" || due.is_none_or(|due| first.timestamp + TIMER != due) {
        return Err(format!("expected the delayed message that was due at {due:?}, got {first:?}"));
    }
    let last = ACKED_MESSAGES + waiting;
    if !(accepted_before..=accepted).contains(&last) {
        return Err(format!("{last} messages were restored, expected between {accepted_before} and {accepted}"));
    }
    let mut inbox = client.consume(&named("reader"), 8).await.map_err(to_message)?;
    let verify = |delivery: &Delivery, sequence: u64, redelivered: bool| {
        let seen_as = (delivery.offset.0, delivery.sequence.0, delivery.redelivered);
        if seen_as != (sequence, if redelivered { sequence } else { 1 }, redelivered)
            || delivery.payload != payload(sequence)
        {
            return Err(format!("got the delivery {seen_as:?}, expected message {sequence}"));
        }
        Ok(())
    };
    for sequence in ACKED_MESSAGES + 1..=last {
        let delivery = inbox.next().await.ok_or("the consumer has ended")?.map_err(to_message)?;
        verify(&delivery, sequence, true)?;
        inbox.ack_up_to(delivery.offset);
    }
    let producer = client.open_producer(&named("sender")).await.map_err(to_message)?;
    let publish_ack =
        producer.send(&named("reader"), payload(last + 1)).await.map_err(to_message)?.await.map_err(to_message)?;
    if publish_ack.offset.0 != last + 1 {
        return Err(format!(
            "the first new message is at offset {}, expected the offset after {last}",
            publish_ack.offset
        ));
    }
    let delivery = inbox.next().await.ok_or("the consumer has ended")?.map_err(to_message)?;
    verify(&delivery, last + 1, false)?;
    inbox.ack_up_to(delivery.offset);
    inbox.flush().await.map_err(to_message)?;
    seen.lock().restored = last;
    client.close().await;
    Ok(())
}

fn passes(text: &str) -> Seen {
    let plan: Plan = text.parse().expect("a plan");
    let scenario = BackupAndRestore::default();
    let outcome = run(&plan, &scenario, TraceOutput::Discard);
    assert_eq!(outcome.verdict, Verdict::Passed, "with the plan\n{plan}");
    let seen = scenario.seen.lock().clone();
    assert!(seen.restored >= seen.accepted_before && seen.accepted == MESSAGES, "{seen:?}");
    seen
}

const QUIET: &str = "servers a b c d e f\nclients 1\nduration 20s";

#[test]
fn backup_under_load_restores_without_loss_or_duplicates() {
    let seen = passes(QUIET);
    assert_eq!(seen.attempts, 1);
    assert!(seen.restored < MESSAGES, "the backup must not include messages sent after it started: {seen:?}");
}

#[test]
fn backup_and_restore_survive_power_loss() {
    // A download that starts again at 4.5 s takes until about 12 s. The later faults are meant for the restored cluster.
    let is_interrupted = |seed| {
        let plan = format!(
            "seed {seed}\n{QUIET}\nat 3s for 1s crash a\nat 4.5s for 500ms bounce b\nat 13s for 1s crash d\n\
             at 14.5s for 1s crash e\nat 16s for 500ms power-cut"
        );
        passes(&plan).attempts > 1
    };
    assert!((0..8).any(is_interrupted), "no backup was interrupted");
}
