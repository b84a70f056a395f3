//! `restante schedule`: manages recurring messages.

use restante_client::ObjectOwner;
use std::io::Read as _;
use std::path::PathBuf;

use bytes::Bytes;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use jiff::tz::TimeZoneDatabase;
use restante_client::{Address, Client, MissedPolicy, OverlapPolicy, ScheduleHandle, ScheduleInfo, Timing};
use restante_http::json;
use restante_proto::{Name, Timestamp, limits};
use serde_json::json;

use crate::commands::send::ContentArgs;
use crate::common::connection::Connection;
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::output::{Output, counted, exact_duration, grouped, payload_text, print_stderr, printable};
use crate::common::table::{Align, render};
use crate::common::{files, settings, stats};

/// Send a message by a cron expression or at an interval.
///
/// The cluster stores the schedule, and sends each occurrence exactly once, also through failovers. No other process needs
/// to run. Each message has the headers schedule-name and schedule-time. For a single message at a later time, see
/// `restante send --delay`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante schedule create report --cron '0 9 * * MON-FRI' --zone Europe/Paris --queue reports daily
  restante schedule create sync --every 5min --overlap skip --queue syncs
  restante schedule create tick --every 1s --missed skip --topic ticks
  restante schedule list
  restante schedule show report                  with its next occurrences
  restante schedule run report                   send its message now
  restante schedule pause report")]
pub struct Schedule {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a schedule, or replace its definition. Safe to run at every start of an application
    ///
    /// A schedule that exists stays paused if it is, and keeps its place unless its timing changes. The caller
    /// becomes one of its owners. A changed message or destination is sent only for the owners who have stated it since.
    Create(Box<Create>),
    /// List schedules with their next occurrence
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Show a schedule's definition, its next occurrences, and what it has sent and left out
    Show(Target),
    /// Stop a schedule. The occurrences until it is resumed are not sent, and do not count as missed
    Pause(Target),
    /// Continue a paused schedule with its next occurrence
    Resume(Target),
    /// Send a schedule's message now, even if it is paused or its previous job has not ended
    Run(Target),
    /// Make a schedule send its current message for you too, so that it goes on if the user who has edited it leaves
    Adopt(Target),
    /// Delete a schedule. The messages that it has sent stay
    Delete(Target),
}

#[derive(Debug, Args)]
struct Target {
    /// Schedule name
    name: Name,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("timing").args(["cron", "every"]).required(true))]
#[command(group = ArgGroup::new("destination").args(["queue", "topic"]).required(true))]
struct Create {
    #[command(flatten)]
    target: Target,
    /// The payload of each message [default: empty]. Put -- before text that starts with a dash
    #[arg(value_name = "TEXT", allow_negative_numbers = true)]
    text: Option<String>,
    /// Read the payload from a file
    #[arg(long, value_name = "FILE", conflicts_with = "text")]
    file: Option<PathBuf>,
    /// Minute, hour, day of the month, month and day of the week, e.g. '30 2 * * *'. A sixth field, in front, is the second
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// The time zone of --cron, e.g. Europe/Paris [default: UTC]
    #[arg(long, value_name = "ZONE", conflicts_with = "every")]
    zone: Option<String>,
    /// Send at every multiple of this duration since 1970 in UTC, so 1h is on the hour. At least 1s
    #[arg(long, value_name = "DURATION", value_parser = settings::millis)]
    every: Option<u64>,
    /// Send to this queue
    #[arg(long, value_name = "QUEUE")]
    queue: Option<Name>,
    /// Publish to this topic
    #[arg(long, value_name = "TOPIC", value_parser = Name::topic)]
    topic: Option<Name>,
    /// What to do with occurrences that were missed, because the cluster was down or the destination was full
    #[arg(long, value_name = "POLICY", default_value = "latest")]
    missed: Missed,
    /// An occurrence is missed once it is this late [default: 1min]
    #[arg(long, value_name = "DURATION", value_parser = settings::millis)]
    missed_after: Option<u64>,
    /// What to do with an occurrence while the previous job has not ended
    #[arg(long, value_name = "POLICY", default_value = "allow")]
    overlap: Overlap,
    #[command(flatten)]
    content: ContentArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Missed {
    /// Send the latest of them
    Latest,
    /// Send all of them, oldest first
    All,
    /// Send none of them
    Skip,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Overlap {
    /// Send it; the jobs may run at the same time
    Allow,
    /// Send it; it runs after the previous job
    Wait,
    /// Do not send it. Only for a queue
    Skip,
}

impl Schedule {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        if let Command::Create(create) = &self.command {
            let schedule = create.definition()?;
            return connection.with_client(async |client| create.target.put(client, schedule).await).await;
        }
        connection.with_client(async |client| self.command.execute(client).await).await
    }
}

impl Command {
    async fn execute(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Self::Create(_) => unreachable!("a definition is checked before connecting"),
            Self::List { output } => {
                let all = client.schedules().await.context("cannot list the schedules")?;
                let schedules = all.iter().cloned().map(json::Schedule::from).collect();
                output.print(&json::Schedules { schedules, more: false }, |_| list(&all))
            }
            Self::Show(target) => target.print(client, show).await,
            Self::Pause(target) => {
                target.of(client).pause().await.context(target.cannot("pause"))?;
                target.print(client, |info| format!("paused schedule {}", info.name)).await
            }
            Self::Resume(target) => {
                target.of(client).resume().await.context(target.cannot("resume"))?;
                target.print(client, |info| with_next("resumed", info)).await
            }
            Self::Run(target @ Target { name, output }) => {
                let id = target.of(client).run_now().await.context(target.cannot("run"))?;
                output.print(&json::ScheduleRun { message_id: id.0 }, |_| {
                    format!("schedule {name} has sent its message, with the id {id}")
                })
            }
            Self::Adopt(target) => {
                let info = target.of(client).info().await.context(target.cannot("read"))?;
                // Those who read it without its message may not change it either.
                target.of(client).put(info.schedule).await.context(target.cannot("adopt"))?;
                target.print(client, |info| with_next("adopted", info)).await
            }
            Self::Delete(target @ Target { name, output }) => {
                target.of(client).delete().await.context(target.cannot("delete"))?;
                output.print(&json!({ "action": "deleted", "schedule": name }), |_| format!("deleted schedule {name}"))
            }
        }
    }
}

impl Target {
    fn of(&self, client: &Client) -> ScheduleHandle {
        client.schedule(&self.name)
    }

    fn cannot(&self, verb: &str) -> String {
        format!("cannot {verb} schedule {}", self.name)
    }

    async fn put(&self, client: &Client, schedule: restante_client::Schedule) -> Result<(), Failure> {
        let is_new = self.of(client).put(schedule.clone()).await.context(self.cannot("create"))?;
        let info = self.of(client).info().await.context(self.cannot("read"))?;
        for warning in info.schedule.timing.warnings() {
            print_stderr(&format!("warning: {}", printable(&warning)));
        }
        if info.schedule == schedule && info.owners.iter().any(|owner| !owner.is_active) {
            print_stderr(&format!(
                "note: its owners are {}. It does not send for an inactive one, who is disabled, lacks the permission, or has not run \
                 `restante schedule adopt {}` since an edit",
                ObjectOwner::list(&info.owners),
                info.name
            ));
        }
        if info.schedule != schedule {
            print_stderr(
                "warning: this repeats a definition that a release or another user has replaced, so theirs stays; \
                 delete the schedule first to change it back",
            );
        }
        self.output.print(&json::Schedule::from(info.clone()), |_| {
            let mut lines = vec![with_next(if is_new { "created" } else { "updated" }, &info)];
            if matches!(info.schedule.timing, Timing::Cron { .. }) {
                lines.extend(
                    info.next.iter().skip(1).map(|at| format!("  then {}", in_zone(*at, &info.schedule.timing))),
                );
            }
            lines.join("\n")
        })
    }

    /// Prints the schedule as it is now.
    async fn print(&self, client: &Client, text: impl FnOnce(&ScheduleInfo) -> String) -> Result<(), Failure> {
        let info = self.of(client).info().await.context(self.cannot("read"))?;
        self.output.print(&json::Schedule::from(info.clone()), |_| text(&info))
    }
}

impl Create {
    /// The schedule that the flags describe. Only a server checks the cron expression and the zone.
    fn definition(&self) -> Result<restante_client::Schedule, Failure> {
        let timing = match (&self.cron, self.every) {
            (Some(expression), _) => {
                Timing::Cron { expression: expression.clone(), zone: self.zone.as_deref().unwrap_or("UTC").to_owned() }
            }
            (None, Some(every_ms)) => Timing::Interval { every_ms },
            (None, None) => unreachable!("clap requires a timing"),
        };
        let Some(to) = self.queue.clone().map(Address::Queue).or(self.topic.clone().map(Address::Topic)) else {
            unreachable!("clap requires a destination")
        };
        let schedule = restante_client::Schedule {
            headers: self.content.headers(),
            priority: self.content.priority,
            ttl_ms: self.content.ttl_ms,
            missed: match self.missed {
                Missed::Latest => MissedPolicy::Latest,
                Missed::All => MissedPolicy::All,
                Missed::Skip => MissedPolicy::Skip,
            },
            missed_after_ms: self.missed_after.unwrap_or(limits::MISSED_AFTER_MS_DEFAULT),
            overlap: match self.overlap {
                Overlap::Allow => OverlapPolicy::Allow,
                Overlap::Wait => OverlapPolicy::Wait,
                Overlap::Skip => OverlapPolicy::Skip,
            },
            ..restante_client::Schedule::new(timing, to, self.payload()?)
        };
        schedule.check().map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
        Ok(schedule)
    }

    fn payload(&self) -> Result<Bytes, Failure> {
        let Some(path) = &self.file else { return Ok(self.text.clone().unwrap_or_default().into()) };
        let mut payload = Vec::new();
        let max = limits::SCHEDULE_CONTENT_BYTES_MAX;
        let read = files::open(path)?.take(max as u64 + 1).read_to_end(&mut payload);
        if read.map_err(|error| Failure::new(Exit::Failed, format!("cannot read {}: {error}", path.display())))? > max {
            let text = format!("{} has more than {max} bytes, the limit of a schedule's message", path.display());
            return Err(Failure::new(Exit::Usage, text).hint("Store it elsewhere, and send a reference."));
        }
        Ok(payload.into())
    }
}

/// Formats an instant in RFC 3339, as a clock in the zone of a cron expression shows it. Other timings use UTC.
fn in_zone(at: Timestamp, timing: &Timing) -> String {
    let local = || {
        let Timing::Cron { zone, .. } = timing else { return None };
        let instant = jiff::Timestamp::from_millisecond(i64::try_from(at.0).ok()?).ok()?;
        let offset = TimeZoneDatabase::bundled().get(zone).ok()?.to_offset(instant);
        (!offset.is_zero()).then(|| format!("{:.3}", instant.display_with_offset(offset)))
    };
    local().unwrap_or_else(|| at.to_string())
}

/// Says what was done to a schedule, and what it does next.
fn with_next(action: &str, ScheduleInfo { name, schedule, status, next, .. }: &ScheduleInfo) -> String {
    match next.first() {
        _ if status.paused => format!("{action} schedule {name}; it is paused"),
        Some(next) => format!("{action} schedule {name}; next at {}", in_zone(*next, &schedule.timing)),
        None => format!("{action} schedule {name}; it has no further occurrence"),
    }
}

fn show(ScheduleInfo { name, schedule, status, next, owners }: &ScheduleInfo) -> String {
    let missed = match schedule.missed {
        MissedPolicy::Latest => "send the latest",
        MissedPolicy::All => "send all",
        MissedPolicy::Skip => "skip",
    };
    let overlap = match schedule.overlap {
        OverlapPolicy::Allow => "allow",
        OverlapPolicy::Wait => "wait",
        OverlapPolicy::Skip => "skip",
    };
    let headers = schedule.headers.iter().map(|(name, value)| format!("[{}={}] ", printable(name), printable(value)));
    let message = headers.chain([payload_text(&schedule.payload)]).collect::<String>();
    let totals = format!(
        "{} sent, {} missed, {} skipped for overlap",
        counted(status.sent, "message"),
        grouped(status.missed),
        grouped(status.overlapped)
    );
    let time = |at| in_zone(at, &schedule.timing);
    let lines = [
        Some(("timing", printable(&schedule.timing.to_string()))),
        Some(("to", schedule.to.to_string())),
        (!message.is_empty()).then_some(("message", message)),
        (schedule.priority > 0).then(|| ("priority", schedule.priority.to_string())),
        schedule.ttl_ms.map(|ttl| ("TTL", exact_duration(ttl))),
        Some(("missed", format!("{missed}, if more than {} late", exact_duration(schedule.missed_after_ms)))),
        Some(("overlap", overlap.to_owned())),
        Some(("owners", ObjectOwner::list(owners))).filter(|(_, list)| !list.is_empty()),
        Some(("totals", totals)),
        status.last.map(|(at, id)| ("last", format!("{}, with the id {id}", time(at)))),
        status.declared_by.as_ref().map(|release| ("declared", format!("by {release}"))),
        status
            .omitted_by
            .as_ref()
            .map(|release| ("paused", format!("{release} no longer declares it; resume or delete it"))),
        status.blocked.map(|rejection| ("blocked", rejection.to_string())),
    ];
    let next = next.iter().enumerate().map(|(index, at)| (if index == 0 { "next" } else { "" }, time(*at)));
    let warnings = schedule.timing.warnings().into_iter().map(|warning| ("warning", printable(&warning)));
    let title = format!("schedule {name}{}", if status.paused { " (paused)" } else { "" });
    stats::describe(&title, &lines.into_iter().flatten().chain(warnings).chain(next).collect::<Vec<_>>())
}

fn list(schedules: &[ScheduleInfo]) -> String {
    if schedules.is_empty() {
        return "no schedules; create one with `restante schedule create`\n".to_owned();
    }
    let row = |ScheduleInfo { name, schedule, status, next, .. }: &ScheduleInfo| {
        let next = match next.first() {
            _ if let Some(release) = &status.omitted_by => format!("paused: omitted by {release}"),
            _ if status.paused => "paused".to_owned(),
            _ if status.blocked.is_some() => "blocked".to_owned(),
            next => next.map_or("never".to_owned(), |at| in_zone(*at, &schedule.timing)),
        };
        [
            name.to_string(),
            printable(&schedule.timing.to_string()),
            schedule.to.to_string(),
            next,
            status.last.map_or("-".to_owned(), |(at, _)| in_zone(at, &schedule.timing)),
            grouped(status.sent),
            grouped(status.missed),
            grouped(status.overlapped),
        ]
    };
    let columns = [
        ("SCHEDULE", Align::Left),
        ("TIMING", Align::Left),
        ("TO", Align::Left),
        ("NEXT", Align::Left),
        ("LAST", Align::Left),
        ("SENT", Align::Right),
        ("MISSED", Align::Right),
        ("OVERLAPPED", Align::Right),
    ];
    render(columns, &schedules.iter().map(row).collect::<Vec<_>>())
}
