//! The flags that define a bridge, and the syntax of `--from` and `--to`.

use std::str::FromStr;

use clap::Args;
use restante_proto::bridge::{Bridge, BridgeSource, BridgeTarget, BufferPolicy, Direction};
use restante_proto::{BadName, Name};

use crate::common::failure::{Exit, Failure};
use crate::common::output::print_stderr;
use crate::common::settings::{self, Optional};
use crate::common::values;

/// The flags of `create` and `set`.
#[derive(Debug, Args)]
pub struct DefinitionArgs {
    /// What to read: topic:FILTER (repeat it for more filters), retained:TOPIC or queue:QUEUE. Put REMOTE/ in front to read there
    #[arg(long, value_name = "SOURCE")]
    from: Vec<Source>,
    /// Where to send: REMOTE, where topics keep their names, REMOTE/topic:TOPIC or REMOTE/queue:QUEUE. For a source at a remote:
    /// topic:TOPIC, queue:QUEUE, or nothing to keep the names
    #[arg(long, value_name = "TARGET")]
    to: Option<Target>,
    /// Remove these levels from the start of each topic; '' for none
    #[arg(long, value_name = "LEVELS", value_parser = |text: &str| unless_empty(text, Name::topic))]
    strip_prefix: Option<Optional<Name>>,
    /// Put these levels before each topic; '' for none
    #[arg(long, value_name = "LEVELS", value_parser = |text: &str| unless_empty(text, Name::topic))]
    prefix: Option<Optional<Name>>,
    /// The size of the buffer, or `default` for the quota for inboxes in the source's cluster
    #[arg(long, value_name = "SIZE", value_parser = settings::size_or_default)]
    max_bytes: Option<Optional<u64>>,
    /// What a publish does while the buffer is full: reject, which is the default, drop-oldest or drop-newest
    #[arg(long, value_name = "POLICY", value_parser = policy)]
    when_full: Option<BufferPolicy>,
    /// The client id at an MQTT broker; '' to derive it from the bridge's name and id, which is the default
    #[arg(long, value_name = "ID", value_parser = |text: &str| unless_empty(text, Name::new))]
    client_id: Option<Optional<Name>>,
}

fn unless_empty(text: &str, parse: fn(&str) -> Result<Name, BadName>) -> Result<Optional<Name>, BadName> {
    (!text.is_empty()).then(|| parse(text)).transpose().map(Optional)
}

fn policy(text: &str) -> Result<BufferPolicy, String> {
    let found = BufferPolicy::ALL.into_iter().find(|policy| policy.name() == text);
    found.ok_or_else(|| format!("use {}", BufferPolicy::ALL.map(BufferPolicy::name).join(", ")))
}

/// Splits `[REMOTE/]KIND:NAME`. Neither a remote nor a kind has a colon or a slash, but a name may.
fn split(text: &str) -> Result<(Option<Name>, &str, &str), String> {
    let (place, name) = text.split_once(':').unwrap_or_default();
    match place.split_once('/') {
        Some((remote, kind)) => Ok((Some(remote_name(remote)?), kind, name)),
        None => Ok((None, place, name)),
    }
}

fn remote_name(text: &str) -> Result<Name, String> {
    Name::server(text)
        .map_err(|_| format!("{text:?} is not the name of a remote; `restante bridge remotes` lists them"))
}

/// One value of `--from`.
#[derive(Debug, Clone)]
struct Source {
    remote: Option<Name>,
    source: BridgeSource,
}

impl FromStr for Source {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let (remote, kind, name) = split(text)?;
        let source = match kind {
            "topic" => values::filter(name).map(|filter| BridgeSource::Topics(vec![filter])),
            "retained" => values::filter(name).map(BridgeSource::Retained),
            "queue" => Name::new(name).map(BridgeSource::Queue),
            _ => {
                return Err("expected topic:FILTER, retained:TOPIC or queue:QUEUE, optionally after REMOTE/".to_owned());
            }
        };
        Ok(Self { remote, source: source.map_err(|reason| reason.to_string())? })
    }
}

/// The value of `--to`.
#[derive(Debug, Clone)]
struct Target {
    remote: Option<Name>,
    /// `None` if topics keep their names.
    single: Option<BridgeTarget>,
}

impl FromStr for Target {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        if !text.contains([':', '/']) {
            return Ok(Self { remote: Some(remote_name(text)?), single: None });
        }
        let (remote, kind, name) = split(text)?;
        let single = match kind {
            "topic" => Name::topic(name).map(BridgeTarget::Topic),
            "queue" => Name::new(name).map(BridgeTarget::Queue),
            _ => return Err("expected REMOTE, or topic:TOPIC or queue:QUEUE, optionally after REMOTE/".to_owned()),
        };
        Ok(Self { remote, single: Some(single.map_err(|reason| reason.to_string())?) })
    }
}

fn usage(text: impl ToString) -> Failure {
    Failure::new(Exit::Usage, text.to_string())
}

const SAME_NAMES: BridgeTarget = BridgeTarget::Topics { strip: None, prefix: None };

impl DefinitionArgs {
    /// The definition of a new bridge.
    pub fn create(&self) -> Result<Bridge, Failure> {
        let Source { remote, source } = self.source()?.ok_or_else(|| usage("a bridge needs --from"))?;
        let (remote, direction) = match (remote, self.to.as_ref().and_then(|to| to.remote.clone())) {
            (None, Some(remote)) => (remote, Direction::Outbound),
            (Some(remote), None) => (remote, Direction::Inbound),
            _ => {
                return Err(usage("exactly one of --from and --to must name a remote").hint(
                    "To send there: --from 'topic:sensors.>' --to REMOTE\n\
                     To read there: --from 'REMOTE/topic:commands.>'\n\
                     `restante bridge remotes` lists the remotes.",
                ));
            }
        };
        self.complete(Bridge::new(remote, direction, source, SAME_NAMES))
    }

    /// The definition `old`, with what the flags change.
    pub fn change(&self, old: &Bridge) -> Result<Bridge, Failure> {
        let source = self.source()?;
        let remote_if = |direction| (old.direction == direction).then_some(&old.remote);
        let keeps_source = source.as_ref().is_none_or(|from| {
            from.remote.as_ref() == remote_if(Direction::Inbound) && old.source.can_become(&from.source)
        });
        if !keeps_source || self.to.as_ref().is_some_and(|to| to.remote.as_ref() != remote_if(Direction::Outbound)) {
            let (from, to) = endpoints(old);
            return Err(usage("its remote, its direction and a source other than topic filters cannot change").hint(
                format!("It goes from {from} to {to}, and its backlog belongs to that. Create another bridge."),
            ));
        }
        self.complete(Bridge { source: source.map_or_else(|| old.source.clone(), |from| from.source), ..old.clone() })
    }

    /// Merges all values of `--from`.
    fn source(&self) -> Result<Option<Source>, Failure> {
        let Some((first, others)) = self.from.split_first() else { return Ok(None) };
        let mut merged = first.clone();
        for other in others {
            match (&mut merged.source, &other.source) {
                (BridgeSource::Topics(filters), BridgeSource::Topics(more)) if merged.remote == other.remote => {
                    filters.retain(|filter| !more.contains(filter));
                    filters.extend_from_slice(more);
                }
                _ => return Err(usage("--from can be repeated only for topic filters on the same side")),
            }
        }
        merged.source.filters().iter().for_each(|filter| values::warn_of_mqtt_spelling(filter));
        Ok(Some(merged))
    }

    /// Applies the flags other than `--from`, and checks the result.
    fn complete(&self, bridge: Bridge) -> Result<Bridge, Failure> {
        if let Some(prefix) = self.prefix.iter().flat_map(|it| &it.0).find(|prefix| prefix.ends_with('.')) {
            print_stderr(&format!(
                "warning: the prefix {prefix} ends with an empty level; the bridge adds the `.` after a prefix itself"
            ));
        }
        let bridge = Bridge {
            target: self.target(bridge.target)?,
            max_bytes: given_or(&self.max_bytes, bridge.max_bytes),
            when_full: self.when_full.unwrap_or(bridge.when_full),
            client_id: given_or(&self.client_id, bridge.client_id),
            ..bridge
        };
        bridge.check().map_err(usage)?;
        Ok(bridge)
    }

    fn target(&self, old: BridgeTarget) -> Result<BridgeTarget, Failure> {
        let prefixed = |strip, prefix| BridgeTarget::Topics {
            strip: given_or(&self.strip_prefix, strip),
            prefix: given_or(&self.prefix, prefix),
        };
        match (self.to.as_ref().and_then(|to| to.single.clone()), old) {
            (Some(single), _) if prefixed(None, None) == SAME_NAMES => Ok(single),
            (Some(_), _) => Err(usage("a prefix has no effect if --to names one topic or queue")),
            (None, BridgeTarget::Topics { strip, prefix }) => Ok(prefixed(strip, prefix)),
            (None, single) if self.to.is_none() && self.strip_prefix.is_none() && self.prefix.is_none() => Ok(single),
            (None, _) => Ok(prefixed(None, None)),
        }
    }
}

fn given_or<T: Clone>(flag: &Option<Optional<T>>, old: Option<T>) -> Option<T> {
    flag.clone().map_or(old, |given| given.0)
}

/// Whether two definitions differ at most in the order of their filters.
pub fn is_same(a: &Bridge, b: &Bridge) -> bool {
    let sorted = |bridge: &Bridge| {
        let mut bridge = bridge.clone();
        if let BridgeSource::Topics(filters) = &mut bridge.source {
            filters.sort();
        }
        bridge
    };
    sorted(a) == sorted(b)
}

/// Writes a source as the values of `--from`. `place` is empty, or a remote and a slash.
pub fn source_text(place: &str, source: &BridgeSource) -> String {
    match source {
        BridgeSource::Topics(filters) => {
            Vec::from_iter(filters.iter().map(|it| format!("{place}topic:{it}"))).join(" ")
        }
        BridgeSource::Retained(topic) => format!("{place}retained:{topic}"),
        BridgeSource::Queue(queue) => format!("{place}queue:{queue}"),
    }
}

/// Writes the source and the target of a bridge in the syntax of `--from` and `--to`.
pub fn endpoints(bridge: &Bridge) -> (String, String) {
    let remote = format!("{}/", bridge.remote);
    let (from, to, side) = match bridge.direction {
        Direction::Outbound => ("", remote.as_str(), bridge.remote.as_str()),
        Direction::Inbound => (remote.as_str(), "", "this cluster"),
    };
    let target = match &bridge.target {
        BridgeTarget::Topic(topic) => format!("{to}topic:{topic}"),
        BridgeTarget::Queue(queue) => format!("{to}queue:{queue}"),
        BridgeTarget::Topics { strip: None, prefix: None } => side.to_owned(),
        BridgeTarget::Topics { strip: None, prefix: Some(prefix) } => format!("{side}, with prefix {prefix}"),
        BridgeTarget::Topics { strip: Some(strip), prefix: None } => format!("{side}, without prefix {strip}"),
        BridgeTarget::Topics { strip: Some(strip), prefix: Some(prefix) } => {
            format!("{side}, with prefix {prefix} for {strip}")
        }
    };
    (source_text(from, &bridge.source), target)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: DefinitionArgs,
    }

    fn flags(line: &str) -> DefinitionArgs {
        Line::parse_from(format!("bridge {line}").split(' ')).flags
    }

    fn outcome(result: Result<Bridge, Failure>) -> String {
        result
            .map(|bridge| endpoints(&bridge))
            .map_or_else(|failure| failure.text, |(from, to)| format!("{from} -> {to}"))
    }

    #[test]
    fn flags_define_a_bridge() {
        for (line, expected) in [
            ("--from topic:a.> --from topic:b --to hub --prefix s", "topic:a.> topic:b -> hub, with prefix s"),
            ("--from retained:a --to hub/topic:b", "retained:a -> hub/topic:b"),
            ("--from hub/queue:a/b:c --to queue:d/e", "hub/queue:a/b:c -> queue:d/e"),
            ("--from hub/topic:a.> --strip-prefix a", "hub/topic:a.> -> this cluster, without prefix a"),
            ("--from topic:a", "exactly one"),
            ("--from hub/topic:a --to hub", "exactly one"),
            ("--from topic:a --from hub/topic:b --to hub", "the same side"),
            ("--from topic:a --to hub/queue:b --prefix c", "no effect"),
            ("--from queue:a --to hub", "no topic to keep"),
        ] {
            let outcome = outcome(flags(line).create());
            assert!(outcome.contains(expected), "{line}: {outcome}");
        }
    }

    #[test]
    fn change_keeps_what_no_flag_names() {
        let old = flags("--from topic:a.> --to hub --strip-prefix a --prefix s --max-bytes 1MiB").create().unwrap();
        assert_eq!(flags("--to hub").change(&old).unwrap(), old);
        assert_eq!(flags("--max-bytes default").change(&old).unwrap(), Bridge { max_bytes: None, ..old.clone() });
        for (line, expected) in [
            ("--from topic:a.b", "topic:a.b -> hub, with prefix s for a"),
            ("--prefix=", "topic:a.> -> hub, without prefix a"),
            ("--to hub/queue:q", "topic:a.> -> hub/queue:q"),
            ("--to other", "cannot change"),
            ("--from hub/topic:a.>", "cannot change"),
            ("--from retained:a.b", "cannot change"),
        ] {
            let outcome = outcome(flags(line).change(&old));
            assert!(outcome.contains(expected), "{line}: {outcome}");
        }
    }
}
