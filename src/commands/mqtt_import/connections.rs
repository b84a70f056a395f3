//! Translates a `connection` of Mosquitto into a remote and its bridges. Pure.

use std::path::{Path, PathBuf};

use restante_proto::Name;
use restante_proto::bridge::{Bridge, BridgeSource, BridgeTarget, Direction};
use restante_proto::limits::BRIDGE_FILTERS_MAX;
use restante_proto::messaging::mqtt_topic::{is_reserved, respell};
use restante_proto::messaging::topic::{Spelling, filters_overlap};

use super::Problem;
use super::config::{Section, Setting};
use crate::commands::serve::{fields, remotes};
use crate::common::values;

/// Leaves room for a suffix such as `-out-12` in the name of a bridge.
const NAME_BYTES_MAX: usize = 56;

/// The settings that a bridge cannot follow: the key, the values that need no report, and what happens instead.
const UNSUPPORTED: &[(&str, &[&str], &str)] = &[
    ("bridge_alpn", &[], "the bridge sends no ALPN; use a port that needs none, such as 8883"),
    ("bridge_bind_address", &[], "the bridge dials from the address that the system chooses"),
    (
        "bridge_capath",
        &["/etc/ssl/certs", "/etc/ssl/certs/"],
        "join the folder's certificates into the remote's ca-file",
    ),
    ("bridge_insecure", &["false"], "the host name is always verified; set server-name to a name in the certificate"),
    ("bridge_max_packet_size", &["0"], "only the limit that an MQTT 5 broker announces applies"),
    ("bridge_outgoing_retain", &["true"], "RETAIN is left out only if an MQTT 5 broker announces that it lacks it"),
    ("bridge_protocol_version", &["mqttv311", "mqttv50"], "the bridge speaks MQTT 5 or 3.1.1"),
    ("bridge_require_ocsp", &["false"], "the bridge does not check OCSP"),
    ("start_type", &["automatic"], "the bridge stays connected, unless it is paused"),
];

/// What a connection becomes.
pub struct Translation<'a> {
    pub section: &'a Section,
    pub remote: Name,
    pub addresses: Vec<String>,
    /// The value of `--remote`.
    pub settings: String,
    /// The file that `settings` names, and the password for it.
    pub password: Option<(PathBuf, &'a str)>,
    pub bridges: Vec<(String, Bridge)>,
    pub problems: Vec<Problem>,
    pub notes: Vec<String>,
    /// The topics of each direction, as they are named at the remote.
    remote_filters: Vec<(Direction, Name)>,
}

/// Translates `section`. Its password is to be stored in the folder `secrets`.
///
/// # Errors
/// Why none of it can be carried over.
pub fn translate<'a>(section: &'a Section, secrets: &Path) -> Result<Translation<'a>, Problem> {
    let skipped =
        |line: &Setting, why: &str| line.problem(format!("connection {} is skipped: {why}", section.start.value));
    if let Some(line) = section.get("bridge_psk").or(section.get("bridge_identity")) {
        return Err(skipped(line, "pre-shared keys are not supported; use certificates"));
    }
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || matches!(it, '.' | '_' | '-');
    let name = String::from_iter(section.start.value.replace(|it| !is_allowed(it), "-").chars().take(NAME_BYTES_MAX));
    let remote = Name::server(&name).map_err(|bad| skipped(&section.start, &bad.to_string()))?;
    // Mosquitto sends no password without a user.
    let password = section.value("remote_password").filter(|_| section.get("remote_username").is_some());
    let mut translation = Translation {
        section,
        addresses: section.all("address").flat_map(Setting::words).map(address).collect(),
        settings: String::new(),
        password: password.map(|password| (secrets.join(format!("{remote}.password")), password)),
        remote,
        bridges: Vec::new(),
        problems: Vec::new(),
        notes: Vec::new(),
        remote_filters: Vec::new(),
    };
    translation.set_remote();
    (remotes::SYNTAX.check)(&translation.settings).map_err(|why| skipped(&section.start, &why))?;
    for line in section.all("topic") {
        if let Err(why) = translation.add_topic(line) {
            translation.problems.push(line.problem(format!("this topic is skipped: {why}")));
        }
    }
    translation.set_client_ids();
    translation.report_differences();
    Ok(translation)
}

/// Mosquitto takes what follows the last colon for the port, and has the same default with TLS.
fn address(text: &str) -> String {
    match text.rsplit_once(':') {
        Some((host, port)) if host.contains(':') && !host.starts_with('[') => format!("[{host}]:{port}"),
        Some(_) => text.to_owned(),
        None => format!("{text}:1883"),
    }
}

/// The levels that a prefix stands for in the native spelling, if it has any.
fn levels(prefix: &str) -> Result<Option<Name>, String> {
    let name = || Name::topic(&respell(prefix, Spelling::Mqtt)?);
    (!prefix.is_empty()).then(name).transpose().map_err(|bad| bad.to_string())
}

/// The filters and the target that carry `pattern` from below the prefix `from` to below the prefix `to`.
fn route(pattern: &str, from: &str, to: &str) -> Result<(Vec<Name>, BridgeTarget), String> {
    let is_whole = |prefix: &str| prefix.is_empty() || (prefix.ends_with('/') && prefix != "/");
    // Mosquitto joins strings, so a prefix may end within the pattern's first level.
    let first = pattern.split('/').next().unwrap_or_default();
    let [strip, prefix] = [from, to].map(|prefix| match () {
        () if from == to => Ok(None),
        () if is_whole(from) && is_whole(to) && !pattern.is_empty() => {
            levels(prefix.strip_suffix('/').unwrap_or(prefix))
        }
        () if matches!(first, "+" | "#") => Err("a prefix before a wildcard must be a name and a slash".to_owned()),
        () => levels(&format!("{prefix}{first}")),
    });
    let filter = format!("{from}{pattern}");
    // In MQTT, `a/#` also matches `a`.
    let parent = filter.strip_suffix("/#").filter(|parent| !parent.is_empty() && (pattern != "#" || from == to));
    let filters = [filter.as_str()].into_iter().chain(parent).map(|it| Name::filter(&respell(it, Spelling::Mqtt)?));
    let filters = filters.collect::<Result<_, _>>().map_err(|bad| bad.to_string())?;
    Ok((filters, BridgeTarget::Topics { strip: strip?, prefix: prefix? }))
}

fn suffix(direction: Direction) -> &'static str {
    if direction == Direction::Inbound { "in" } else { "out" }
}

impl Translation<'_> {
    fn note(&mut self, text: &str) {
        let note = format!("connection {}: {text}", self.section.start.value);
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    fn set_remote(&mut self) {
        let section = self.section;
        let has_tls = section.get("bridge_cafile").or(section.get("bridge_capath")).is_some()
            || section.value("bridge_tls_use_os_certs") == Some("true");
        let scheme = if has_tls { "mqtts" } else { "mqtt" };
        let mut pairs = vec![("name", self.remote.to_string())];
        pairs.extend(self.addresses.iter().map(|address| ("url", format!("{scheme}://{address}"))));
        pairs.extend(section.value("remote_username").map(|user| ("user", user.to_owned())));
        pairs.extend(self.password.as_ref().map(|(file, _)| ("password-file", file.display().to_string())));
        for (key, old) in
            [("ca-file", "bridge_cafile"), ("cert-file", "bridge_certfile"), ("key-file", "bridge_keyfile")]
        {
            pairs.extend(section.value(old).filter(|_| has_tls).map(|path| (key, path.to_owned())));
        }
        match section.value("bridge_protocol_version") {
            Some("mqttv311") => pairs.push(("mqtt-version", "3.1.1".to_owned())),
            Some("mqttv50") => pairs.push(("mqtt-version", "5".to_owned())),
            _ => {}
        }
        if self.password.is_some() && !has_tls && !self.addresses.iter().all(|it| values::is_loopback(it)) {
            pairs.push(("allow-plaintext", "true".to_owned()));
            self.note("its password crosses the network in plain text, as before; use mqtts:// if the broker has TLS");
        }
        self.settings = Vec::from_iter(pairs.iter().map(|(key, it)| format!("{key}={}", fields::escape(it)))).join(",");
    }

    /// Adds `topic PATTERN [DIRECTION [QOS [LOCAL_PREFIX [REMOTE_PREFIX]]]]`.
    fn add_topic(&mut self, line: &Setting) -> Result<(), String> {
        let words = line.words();
        let word = |index: usize| words.get(index).copied().unwrap_or_default();
        let directions: &[Direction] = match word(1).to_ascii_lowercase().as_str() {
            "" | "out" => &[Direction::Outbound],
            "in" => &[Direction::Inbound],
            "both" => &[Direction::Inbound, Direction::Outbound],
            _ => return Err("its direction must be in, out or both".to_owned()),
        };
        // A comment may take the place of the prefixes.
        let prefixes = Vec::from_iter(words.iter().skip(3).copied().take_while(|word| !word.starts_with('#')));
        let [local, remote] = [0, 1].map(|index| prefixes.get(index).copied().unwrap_or_default());
        if is_reserved(&format!("{local}{}", word(0)).replace('/', ".")) {
            return Err("Restante's own $SYS topics can be neither bridged nor written".to_owned());
        }
        let mut bridges = Vec::new();
        for &direction in directions {
            let (from, to) = if direction == Direction::Inbound { (remote, local) } else { (local, remote) };
            let (filters, target) = route(word(0), from, to)?;
            let bridge = Bridge::new(self.remote.clone(), direction, BridgeSource::Topics(filters), target);
            bridge.check().map_err(|error| error.to_string())?;
            bridges.push(bridge);
        }
        for filter in route(word(0), remote, local)?.0 {
            self.remote_filters.extend(directions.iter().map(|direction| (*direction, filter.clone())));
        }
        bridges.into_iter().for_each(|bridge| self.add_bridge(bridge));
        match word(2) {
            "1" => {}
            "2" => self.problems.push(line.problem("its messages cross at QoS 1, so they may be repeated")),
            _ => self.note("topics at QoS 0 cross at QoS 1, so their messages wait through an outage"),
        }
        Ok(())
    }

    /// Adds the filters of `new` to a bridge with the same direction and prefixes, or else adds `new`.
    fn add_bridge(&mut self, new: Bridge) {
        let mut number = 1;
        for (_, bridge) in self.bridges.iter_mut().filter(|(_, bridge)| bridge.direction == new.direction) {
            number += 1;
            if let BridgeSource::Topics(filters) = &mut bridge.source
                && bridge.target == new.target
                && filters.len() + new.source.filters().len() <= BRIDGE_FILTERS_MAX
            {
                let added = Vec::from_iter(new.source.filters().iter().filter(|it| !filters.contains(it)).cloned());
                return filters.extend(added);
            }
        }
        let number = if number > 1 { format!("-{number}") } else { String::new() };
        self.bridges.push((format!("{}-{}{number}", self.remote, suffix(new.direction)), new));
    }

    /// Each bridge has its own connection. The first inbound one gets the old id, and with it the messages that wait in the old session.
    fn set_client_ids(&mut self) {
        self.bridges.sort_by_key(|(_, bridge)| bridge.direction == Direction::Outbound);
        let inbound = self.bridges.iter().filter(|(_, bridge)| bridge.direction == Direction::Inbound).count();
        let Some(line) = self.section.get("remote_clientid") else {
            if inbound > 0 {
                self.note(
                    "without remote_clientid, the bridge starts a new session, and misses what waits in the old one",
                );
            }
            return;
        };
        let mut further = Vec::new();
        for (index, (name, bridge)) in self.bridges.iter_mut().enumerate() {
            let id = format!("{}{}", line.value, if index == 0 { "" } else { &name[self.remote.len()..] });
            match Name::new(&id) {
                Ok(id) => bridge.client_id = Some(id),
                Err(bad) => self.problems.push(line.problem(format!("bridge {name} gets another client id: {bad}"))),
            }
            further.extend((index > 0).then_some(id));
        }
        if !further.is_empty() {
            self.note(&format!(
                "each bridge has its own connection, so the broker must also allow the client ids {}",
                further.join(", ")
            ));
        }
        if inbound > 1 {
            let first = &self.bridges[0].0;
            self.note(&format!(
                "{first} takes over the old session, and discards its messages for the other inbound bridges"
            ));
        }
    }

    fn report_differences(&mut self) {
        let section = self.section;
        for (key, harmless, instead) in UNSUPPORTED {
            let line = section.get(key).filter(|line| !harmless.contains(&line.value.as_str()));
            self.problems.extend(line.map(|line| line.problem(format!("{key} has no effect: {instead}"))));
        }
        if section.value("notifications") != Some("false") {
            self.note("no topic tells whether the bridge is connected; use `restante bridge show` and the metrics");
        }
        if section.value("cleansession") == Some("true") {
            self.note("despite cleansession, messages wait on both sides while the bridge is disconnected");
        }
        if section.get("local_username").is_some() {
            self.note("the bridges act with the permissions of the user who imports them, not those of local_username");
        }
        if section.get("bridge_tls_version").or(section.get("bridge_ciphers")).is_some() {
            self.note("the bridge uses TLS 1.2 or 1.3 with its own choice of ciphers");
        }
        if section.value("bridge_protocol_version") != Some("mqttv50") && self.has_both_directions() {
            self.note("with MQTT 3.1.1, a message that is sent out on a topic of both directions comes back once; MQTT 5 prevents that");
        }
    }

    /// Whether some topic at the remote is both written and read.
    fn has_both_directions(&self) -> bool {
        let filters = &self.remote_filters;
        filters
            .iter()
            .any(|(direction, one)| filters.iter().any(|it| it.0 != *direction && filters_overlap(one, &it.1)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::config::{parse, sections};
    use super::*;

    /// The remote, the bridges and the problems of a connection with these lines.
    fn translated(lines: &str) -> Vec<String> {
        let sections = sections(parse(Path::new("m.conf"), &format!("listener 1883\nconnection my hub\n{lines}")));
        let show = |problem: &Problem| format!("{}: {}", problem.line.unwrap(), problem.message);
        let translation = match translate(&sections[0], Path::new("secrets")) {
            Ok(translation) => translation,
            Err(problem) => return vec![show(&problem)],
        };
        let bridges = translation.bridges.iter().map(|(name, bridge)| {
            let BridgeTarget::Topics { strip, prefix } = &bridge.target else { unreachable!() };
            let [strip, prefix, id] = [strip, prefix, &bridge.client_id].map(|it| it.as_deref().unwrap_or("-"));
            format!("{name} {id}: {} {strip} {prefix}", bridge.source.filters().join(","))
        });
        [translation.settings.clone()].into_iter().chain(bridges).chain(translation.problems.iter().map(show)).collect()
    }

    #[test]
    fn remote_has_every_address_and_file_but_no_password() {
        let lines = "addresses a ::1:8883\nusername x,y\nremote_password top secret\nbridge_cafile ca.pem\n\
                     bridge_certfile c.pem\nbridge_keyfile c.key\nbridge_protocol_version mqttv311\nbridge_insecure false";
        let expected = "name=my-hub,url=mqtts://a:1883,url=mqtts://[::1]:8883,user=x%2Cy,password-file=secrets/my-hub.password,\
                        ca-file=ca.pem,cert-file=c.pem,key-file=c.key,mqtt-version=3.1.1";
        assert_eq!(translated(lines), [expected]);
        assert!(translated("address a\nusername x\npassword y")[0].ends_with("allow-plaintext=true"));
    }

    #[test]
    fn topics_are_grouped_by_direction_and_prefixes() {
        let lines = "address a\nremote_clientid id\ntopic a/#\ntopic \"v1.2/a b\" both 1 # comment\n\
                     topic # in 1 cloud/ \"\"\ntopic \"\" out 1 x/y z\ntopic t/+ out 1 \"\" site-";
        let expected = [
            "my-hub-in id: v1%2E2.a b - -",
            "my-hub-in-2 id-in-2: > - cloud",
            "my-hub-out id-out: a.>,a,v1%2E2.a b - -",
            "my-hub-out-2 id-out-2: x.y x.y z",
            "my-hub-out-3 id-out-3: t.* t site-t",
        ];
        assert_eq!(translated(lines)[1..], expected);
    }

    #[test]
    fn what_cannot_be_carried_over_is_reported_with_its_line() {
        let report = translated("address a\ntopic # out 1 a b\ntopic $SYS/# in\ntopic a in 2\nstart_type lazy");
        assert_eq!(Vec::from_iter(report[2..].iter().map(|line| &line[..2])), ["4:", "5:", "6:", "7:"]);
        assert!(translated("address a\nbridge_psk 00")[0].starts_with("4: connection my hub is skipped"));
        assert!(translated("topic a")[0].starts_with("2: connection my hub is skipped"));
    }
}
