//! Finds `RESTANTE_*` variables that nothing reads.
//!
//! They are warnings and not errors, because applications and orchestrators use the same prefix, and because an older
//! release must start with the environment of a newer one.

use std::collections::BTreeSet;
use std::fmt;

use clap::Command;

use super::file::nearest;
use crate::common::secrets;
use crate::local::program;

const PREFIX: &str = "RESTANTE_";

/// Task workers read these, and the CLI is often run in their environment.
const WORKER_VARIABLES: [&str; 3] = ["RESTANTE_APPLICATION", "RESTANTE_RELEASE", "RESTANTE_ACTIVATE_RELEASE"];

/// A variable that is set and has no effect.
#[derive(Debug)]
pub struct UnknownVariable {
    name: String,
    /// A known variable with nearly the same name.
    pub similar: Option<String>,
}

impl fmt::Display for UnknownVariable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the variable {} is unknown and has no effect; ", self.name)?;
        match &self.similar {
            Some(similar) => write!(f, "did you mean {similar}?"),
            None => f.write_str("`restante config example` lists all settings"),
        }
    }
}

/// Returns the unknown variables in this process's environment.
pub fn unknown_variables(command: &Command) -> Vec<UnknownVariable> {
    let lossy = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    find_unknown(command, std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value))))
}

fn find_unknown(command: &Command, variables: impl Iterator<Item = (String, String)>) -> Vec<UnknownVariable> {
    let mut known = BTreeSet::from([secrets::TOKEN_VARIABLE, "RESTANTE_CONTEXTS"]);
    known.extend(WORKER_VARIABLES);
    collect_variables(command, &mut known);
    let as_key = |name: &str| name.trim_start_matches(PREFIX).to_ascii_lowercase().replace('_', "-");
    let keys: Vec<String> = known.iter().map(|name| as_key(name)).collect();
    let is_known = |name: &str| known.contains(name) || program::VARIABLES.contains(&name);
    variables
        .filter(|(name, value)| name.starts_with(PREFIX) && !is_known(name) && !is_service_link(name, value))
        .map(|(name, _)| {
            let similar = nearest(&as_key(&name), keys.iter().map(String::as_str));
            UnknownVariable {
                similar: similar.map(|key| format!("{PREFIX}{}", key.to_uppercase().replace('-', "_"))),
                name,
            }
        })
        .collect()
}

fn collect_variables<'a>(command: &'a Command, into: &mut BTreeSet<&'a str>) {
    into.extend(command.get_arguments().filter_map(|arg| arg.get_env()?.to_str()));
    command.get_subcommands().for_each(|subcommand| collect_variables(subcommand, into));
}

/// Whether Kubernetes has set the variable, as it does in every pod for each Service whose name starts with `restante`.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_numbered_port =
        |(at, marker): (usize, &str)| name[at + marker.len()..].starts_with(|c: char| c.is_ascii_digit());
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.ends_with("_PORT") && value.contains("://"))
        || name.match_indices("_PORT_").any(is_numbered_port)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Arguments;

    fn unknown(variables: &str) -> Vec<String> {
        let pairs = variables.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        let found = find_unknown(&Arguments::command(), pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
        found.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn variables_of_restante_and_kubernetes_are_known() {
        let variables = "PATH=/bin RESTANTE_AUTH=1 RESTANTE_CONFIG=f RESTANTE_TOKEN=t RESTANTE_ATTEMPT=1 \
            RESTANTE_PORT=tcp://10.0.0.1:8080 RESTANTE_SERVICE_HOST=10.0.0.1 RESTANTE_SERVICE_PORT_HTTP=8080 \
            RESTANTE_PORT_8080_TCP_ADDR=10.0.0.1 RESTANTE_METRICS_PORT_9090_TCP=tcp://10.0.0.2:9090";
        assert_eq!(unknown(variables), Vec::<String>::new());
    }

    #[test]
    fn other_variables_are_reported_with_a_suggestion() {
        let found = unknown("RESTANTE_AUHT=1 RESTANTE_PEER_PORT_OFSET=1 RESTANTE_ZEBRA=1 RESTANTE_PORT=9000");
        assert_eq!(found.len(), 4, "{found:#?}");
        assert!(found[0].ends_with("did you mean RESTANTE_AUTH?") && found[1].ends_with("RESTANTE_PEER_PORT_OFFSET?"));
        assert!(found[2].ends_with("lists all settings"), "{found:#?}");
    }
}
