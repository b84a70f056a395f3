//! The flags of `queue create` and `queue set`, and what a change of them drops.

use clap::builder::{BoolValueParser, EnumValueParser, TypedValueParser as _};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use restante_client::{Client, Overflow};
use restante_proto::limits;
use restante_proto::queue::settings::{DECLARATIONS, Declaration, Kind};
use restante_proto::queue::{QueueSetting, QueueSettings, RateLimit};
use restante_proto::request::query::QueueInfo;

use crate::common::confirm::{self, Loss};
use crate::common::failure::{Exit, Failure};
use crate::common::output::counted;
use crate::common::settings::{self, Optional, OverflowPolicy, RetryArgs};

#[derive(Debug, Args)]
pub struct SettingArgs {
    #[command(flatten)]
    declared: DeclaredArgs,
    /// Number of jobs that may start at once after an idle time [default: what --rate-limit allows in 200ms, at least 1]
    #[arg(long, value_name = "N", requires = "rate_limit",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::RATE_COUNT_MAX)))]
    burst: Option<u32>,
    #[command(flatten)]
    pub retry: RetryArgs,
}

/// The flags that the [`DECLARATIONS`] name, as the changes that were given.
#[derive(Debug)]
struct DeclaredArgs(Vec<QueueSetting>);

/// The flag of a setting, which parses its value into a [`QueueSetting`].
fn flag(declaration: &Declaration) -> Option<Arg> {
    let (long, help) = declaration.flag?;
    let flag = |value_name| Arg::new(declaration.field).long(long).help(help).value_name(value_name);
    let optional = |parse: fn(&str) -> Result<Optional<u64>, String>, new: fn(Option<u64>) -> QueueSetting| {
        parse.map(move |value| new(value.0))
    };
    Some(match declaration.kind {
        Kind::Lease(new) => flag("DURATION").value_parser(settings::millis.map(new)),
        Kind::Delay(new) => flag("DURATION").value_parser(settings::millis_or_zero.map(new)),
        Kind::Duration(new) => flag("DURATION").value_parser(optional(settings::millis_or_none, new)),
        Kind::Count(new) => flag("N").value_parser(optional(settings::number_or_none, new)),
        Kind::Messages(new) => flag("N").value_parser(optional(settings::number_or_default, new)),
        Kind::Bytes(new) => flag("SIZE").value_parser(optional(settings::size_or_default, new)),
        Kind::Overflow(new) => {
            flag("POLICY").value_parser(EnumValueParser::<OverflowPolicy>::new().map(move |policy| new(policy.into())))
        }
        Kind::Switch(new) => flag("BOOL").value_parser(BoolValueParser::new().map(new)),
        Kind::Rate(new) => flag("COUNT/PERIOD").value_parser(settings::rate_or_none.map(move |limit| new(limit.0))),
        Kind::Task(new) => flag("TASK").value_parser(move |text: &str| match text {
            "none" => Ok(new(None)),
            _ => restante_proto::Name::new(text).map(|task| new(Some(task))),
        }),
    })
}

impl Args for DeclaredArgs {
    fn augment_args(command: Command) -> Command {
        command.args(DECLARATIONS.iter().filter_map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for DeclaredArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let with_flag = DECLARATIONS.iter().filter(|declaration| declaration.flag.is_some());
        Ok(Self(with_flag.filter_map(|declaration| matches.get_one(declaration.field).cloned()).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|given| self.0.extend(given.0))
    }
}

impl SettingArgs {
    /// Rejects flags that contradict each other.
    pub fn check(&self) -> Result<(), Failure> {
        match self.burst.is_some() && self.declared.0.contains(&QueueSetting::RateLimit(None)) {
            true => Err(Failure::new(Exit::Usage, "--burst cannot be used with --rate-limit none")),
            false => Ok(()),
        }
    }

    /// One change for each setting that was given.
    pub fn changes(&self) -> Vec<QueueSetting> {
        let declared = self.declared.0.iter().map(|change| match (change, self.burst) {
            (QueueSetting::RateLimit(Some(limit)), Some(burst)) => {
                QueueSetting::RateLimit(Some(RateLimit { burst, ..*limit }))
            }
            _ => change.clone(),
        });
        declared.chain(self.retry.changes().into_iter().map(QueueSetting::Retry)).collect()
    }

    /// `old` with these changes, or `None` if the cluster would reject one of them.
    pub fn applied_to(&self, old: &QueueSettings) -> Option<QueueSettings> {
        let mut new = old.clone();
        self.changes().into_iter().try_for_each(|change| new.set(change)).ok().map(|()| new)
    }

    /// What `queue` loses to a shorter TTL of messages or of results, or to a lower limit if it drops its oldest
    /// messages. The text follows "would".
    pub async fn effect(&self, client: &Client, queue: &QueueInfo) -> Option<String> {
        let old = &queue.settings;
        let new = self.applied_to(&queue.settings)?;
        let stats = &queue.stats;
        let mut loss = Loss::default();
        if new.ttl_ms != old.ttl_ms && new.ttl_ms.is_some_and(|ttl| stats.oldest_age_ms >= Some(ttl)) {
            loss = Loss::up_to(stats.held() - stats.in_flight);
        }
        let limit_of = |settings: &QueueSettings| (settings.overflow, settings.max_messages, settings.max_bytes);
        if new.overflow == Overflow::DropOldest && limit_of(&new) != limit_of(old) {
            loss = loss.max(Loss::beyond(stats, confirm::limit(client, new.max_messages, new.max_bytes).await));
        }
        let is_shorter = queue.results > 0 && new.result_ttl_ms < old.result_ttl_ms;
        let precision = if new.result_ttl_ms.is_some() { "up to " } else { "" };
        let results = is_shorter.then(|| format!("{precision}{}", counted(queue.results, "result")));
        let dropped: Vec<String> = (!loss.is_nothing()).then(|| loss.to_string()).into_iter().chain(results).collect();
        (!dropped.is_empty()).then(|| format!("drop {}", dropped.join(" and ")))
    }
}
