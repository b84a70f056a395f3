//! Translates a Mosquitto ACL file into roles.
//!
//! Mosquitto decides by the first kind of line that matches: a user's denies, that user's grants, the denies among the
//! `pattern` lines, and their grants. So `topic` lines become plain permissions, and `pattern` lines become fallbacks.
//!
//! A grant that cannot be translated is left out. Such a deny is widened to a branch that can be named.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::Name;
use restante_proto::limits::{NAME_BYTES_MAX, PERMISSIONS_PER_ROLE_MAX, ROLES_PER_USER_MAX};
use restante_proto::messaging::mqtt_topic::{INBOX_PREFIX, QUEUE_PREFIX};
use restante_proto::security::access::ADMIN;
use restante_proto::security::permission::Permission;

/// The role of all users of an ACL file, and the start of the names of the other roles.
const BASE_ROLE: &str = "mosquitto";
/// Denies all topics to a user with roles of its own, while that user is without the denies of its imported roles.
pub const SUSPENDED_ROLE: &str = "mosquitto-suspended";
/// What Mosquitto gives to every user. A shared subscription also needs its topics.
const BASE_PERMISSIONS: [&str; 3] = ["keep sessions", "silence denials", "consume queue:$share/*"];
/// Maximum length of a user name that fits into the name of a role, in bytes.
const USER_BYTES_MAX: usize = NAME_BYTES_MAX - "mosquitto-patterns8-".len();

const ADMIN_NOTE: &str = "the user admin is stored as mosquitto:admin; its MQTT clients still log in as admin";
const CLIENT_ID_NOTE: &str = "%c grants nothing to a client id that contains /, would start the topic with $, or exceeds \
                              243 bytes together with its user's name";
const SHARED_NOTE: &str =
    "a shared subscription is refused unless one line lets its user read the whole filter, and no deny overlaps that";

/// A version of Mosquitto. They differ in how they read a placeholder that is not a whole level, as in `dev-%c`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Version {
    /// Replaces %c and %u anywhere
    #[value(name = "2.0")]
    V2_0,
    /// Replaces %c and %u only as whole levels
    #[value(name = "2.1")]
    V2_1,
}

/// The roles that stand for an ACL file.
#[derive(Debug, Default)]
pub struct Translation {
    /// The sorted permissions of each role.
    pub roles: BTreeMap<Name, Vec<Permission>>,
    /// The sorted roles of each user. They must be given together, because one may limit another.
    pub users: BTreeMap<Name, Vec<Name>>,
    /// In the order of their lines.
    pub reports: Vec<Report>,
    pub notes: Vec<Note>,
    pub has_acl_file: bool,
}

/// A difference that affects only some clients, which the files do not show.
#[derive(Debug)]
pub struct Note {
    /// The lines of the ACL file that it concerns.
    pub lines: BTreeSet<usize>,
    pub message: &'static str,
}

/// A line that is not carried over exactly.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Report {
    /// Its number, from 1.
    pub line: usize,
    pub reason: String,
}

/// A `topic` or `pattern` line.
#[derive(Debug)]
struct Entry {
    line: usize,
    is_deny: bool,
    is_pattern: bool,
    /// Whether this is a deny that matches more topics than the ACL line that it was translated from.
    is_widened: bool,
    actions: &'static [&'static str],
    /// The MQTT pattern of its permissions. `None` stands for all topics, including those that start with `$`.
    filter: Option<String>,
}

impl Entry {
    fn has(&self, placeholder: &str) -> bool {
        self.filter.as_ref().is_some_and(|filter| filter.contains(placeholder))
    }

    fn permissions(&self) -> Result<Vec<Permission>, &'static str> {
        let rank = if self.is_pattern { "fallback " } else { "" };
        let effect = if self.is_deny { "deny " } else { "" };
        let on = self.filter.as_ref().map_or_else(|| "topic:>".to_owned(), |filter| format!("mqtt:{filter}"));
        let parsed = self.actions.iter().map(|action| format!("{rank}{effect}{action} {on}").parse::<Permission>());
        parsed.map(|result| result.map_err(|bad| bad.advice)).collect()
    }

    /// Whether a deny may cover a topic of `grant`, judging by the levels that both have.
    fn limits(&self, grant: &Self) -> bool {
        let is_open = |level: &str| matches!(level, "+" | "#") || level.contains("${");
        let may_match = |(one, other): (&str, &str)| one == other || is_open(one) || is_open(other);
        let filters = self.filter.as_ref().zip(grant.filter.as_ref());
        // A wildcard does not match a leading `$`.
        let is_apart =
            |one: &str, other: &str| one.starts_with(['+', '#']) && other.starts_with('$') && !other.starts_with("${");
        filters.is_none_or(|(one, other)| !is_apart(one, other) && one.split('/').zip(other.split('/')).all(may_match))
    }
}

/// Whom the `topic` lines at some point of the file are for.
enum Section {
    Anonymous,
    User(Name),
    Unusable,
}

/// Whether an import can give `role` to the user that Mosquitto calls `user`.
pub fn is_imported_role(role: &str, user: &str) -> bool {
    let Some(suffix) = role.strip_prefix(BASE_ROLE) else { return false };
    let after = |kind: &str| suffix.strip_prefix(kind).map(|it| it.trim_start_matches(|c: char| c.is_ascii_digit()));
    let is_for_user = |rest: &str| rest.strip_prefix('-') == Some(user);
    matches!(suffix, "" | "-all")
        || role == SUSPENDED_ROLE
        || after("-patterns").is_some_and(|rest| rest.is_empty() || is_for_user(rest))
        || after("-user").is_some_and(is_for_user)
}

/// Translates an ACL file for `users` and the users that it names. Without a file, all topics are allowed.
pub fn translate(acl: Option<&[u8]>, users: &BTreeSet<Name>, version: Option<Version>) -> Translation {
    let mut translation = Translation { has_acl_file: acl.is_some(), ..Translation::default() };
    let mut own: BTreeMap<Name, Vec<Entry>> = users.iter().map(|user| (user.clone(), Vec::new())).collect();
    let mut patterns = translation.parse(acl.unwrap_or_default(), version, &mut own);

    let on_topics = ["publish topic:>", "subscribe topic:>"].into_iter().filter(|_| acl.is_none());
    let base = BASE_PERMISSIONS.into_iter().chain(on_topics).map(|text| text.parse().expect("a valid permission"));
    // The role with all topics has its own name, so that it never replaces that of users with an ACL.
    let suffix = if acl.is_none() { "-all" } else { "" };
    let base = translation.add_roles(base.collect(), |_| format!("{BASE_ROLE}{suffix}"));
    translation.report_withheld(&patterns, &[]);
    let (fallbacks, _) = translation.fit(&mut patterns, ROLES_PER_USER_MAX / 2);
    let shared = translation.add_roles(fallbacks.clone(), |number| format!("{BASE_ROLE}-patterns{number}"));
    translation.notes = notes(&own, &patterns);
    let has_user = patterns.iter().any(|it| it.has("${user}"));
    for (user, mut entries) in own {
        // `${user}` cannot stand for these names: `admin` is stored under another, and a value is only one level.
        let needs_copy = has_user && (user.as_str() == ADMIN || user.contains('/'));
        let shared = match needs_copy.then(|| fill_user(&fallbacks, &user, version)) {
            Some(Ok(filled)) => translation.add_roles(filled, |number| format!("{BASE_ROLE}-patterns{number}-{user}")),
            Some(Err(reason)) => {
                for entry in &patterns {
                    translation.report(entry.line, format!("left out for users such as {user}: {reason}"));
                }
                Vec::new()
            }
            None => shared.clone(),
        };
        translation.report_withheld(&entries, &patterns);
        let free = if user.len() > USER_BYTES_MAX { 0 } else { ROLES_PER_USER_MAX - base.len() - shared.len() };
        let (permissions, has_all_denies) = translation.fit(&mut entries, free);
        let mut roles = translation.add_roles(permissions, |number| format!("{BASE_ROLE}-user{number}-{user}"));
        roles.extend_from_slice(&base);
        // Mosquitto applies no pattern to a user name with a wildcard.
        if has_all_denies && !user.contains(['+', '#']) {
            roles.extend_from_slice(&shared);
        }
        roles.sort();
        translation.users.insert(user, roles);
    }
    translation.reports.sort();
    translation.reports.dedup_by_key(|report| report.line);
    translation
}

/// The permissions of the `pattern` lines with the name of `user` in place of its placeholder.
fn fill_user(patterns: &[Permission], user: &str, version: Option<Version>) -> Result<Vec<Permission>, &'static str> {
    let has_slash = user.contains('/');
    if has_slash && version.is_none() {
        return Err("Mosquitto 2.0 matches %u with a name that has a /, and 2.1 does not; pass --mosquitto-version");
    }
    if user.len() > USER_BYTES_MAX || user.contains(['$', '{', '+', '#']) {
        return Err("the name is too long for a role, or has a character that is special in a pattern");
    }
    let matches_name = !has_slash || version == Some(Version::V2_0);
    let texts = patterns.iter().map(Permission::to_string).filter(|text| matches_name || !text.contains("${user}"));
    texts.map(|text| text.replace("${user}", user).parse::<Permission>().map_err(|bad| bad.advice)).collect()
}

/// The notes on the `topic` lines of `users` and on the `pattern` lines.
fn notes(users: &BTreeMap<Name, Vec<Entry>>, patterns: &[Entry]) -> Vec<Note> {
    let mut has_reads = false;
    let mut denies = BTreeSet::new();
    for entries in users.values().map(Vec::as_slice).chain([patterns]) {
        let reads = || entries.iter().chain(patterns).filter(|it| !it.is_deny && it.actions.contains(&"subscribe"));
        has_reads |= reads().next().is_some();
        denies.extend(entries.iter().filter(|it| it.is_deny && reads().any(|read| it.limits(read))).map(|it| it.line));
    }
    let by_id = BTreeSet::from_iter(patterns.iter().filter(|it| it.has("${client_id}")).map(|it| it.line));
    let notes = [
        (users.contains_key(ADMIN), BTreeSet::new(), ADMIN_NOTE),
        (!by_id.is_empty(), by_id, CLIENT_ID_NOTE),
        (has_reads, denies, SHARED_NOTE),
    ];
    notes.into_iter().filter_map(|(applies, lines, message)| applies.then_some(Note { lines, message })).collect()
}

/// Splits off the first word. The rest may contain spaces.
fn first_word(text: &str) -> (&str, &str) {
    text.split_once(' ').map_or((text, ""), |(word, rest)| (word, rest.trim_ascii()))
}

/// One level of a line as a level of a permission.
fn translate_level(level: &str, is_pattern: bool, version: Option<Version>) -> Result<String, &'static str> {
    let replaced = level.replace("%c", "${client_id}").replace("%u", "${user}");
    match version {
        _ if level.contains("${") => Err("a permission cannot contain the text ${"),
        _ if level.contains(char::REPLACEMENT_CHARACTER) => Err("the topic is not UTF-8"),
        _ if !is_pattern || replaced == level => Ok(level.to_owned()),
        _ if matches!(level, "%c" | "%u") => Ok(replaced),
        Some(Version::V2_0) => Ok(replaced),
        Some(Version::V2_1) => Ok(level.to_owned()),
        None => Err("Mosquitto 2.0 replaces %c and %u inside a level, and 2.1 does not; pass --mosquitto-version"),
    }
}

/// Why a grant on `topic` would have another meaning here.
fn reserved_prefix(topic: &str) -> Option<&'static str> {
    if topic.starts_with(INBOX_PREFIX) || topic.starts_with(QUEUE_PREFIX) {
        return Some("$inbox/ and $queue/ name inboxes and queues here; grant `send` or `consume` on those");
    }
    let is_like_sys = topic.starts_with("$SYS") && topic.split('/').next() != Some("$SYS");
    (topic.starts_with("$share") || is_like_sys).then_some("Mosquitto accepts no publish to such a topic")
}

impl Translation {
    fn report(&mut self, line: usize, reason: impl Into<String>) {
        self.reports.push(Report { line, reason: reason.into() });
    }

    /// Adds the `topic` lines to `users`, and returns the `pattern` lines.
    fn parse(&mut self, acl: &[u8], version: Option<Version>, users: &mut BTreeMap<Name, Vec<Entry>>) -> Vec<Entry> {
        let acl = String::from_utf8_lossy(acl);
        let mut section = Section::Anonymous;
        let mut patterns = Vec::new();
        for (line, text) in (1..).zip(acl.lines().map(str::trim_ascii)) {
            let (keyword, rest) = text.split_once([' ', '\t']).unwrap_or((text, ""));
            match (keyword, &section) {
                _ if text.is_empty() || text.starts_with('#') => {}
                ("user", _) => {
                    let name = Name::new(rest.trim_ascii()).ok();
                    // A user of the password file gets the patterns whatever its name, so it must also get its denies.
                    match name.filter(|it| users.contains_key(it) || !it.contains(char::REPLACEMENT_CHARACTER)) {
                        Some(name) => {
                            users.entry(name.clone()).or_default();
                            section = Section::User(name);
                        }
                        None => {
                            self.report(line, "a user name has 1 to 255 bytes of UTF-8, without control characters");
                            section = Section::Unusable;
                        }
                    }
                }
                ("pattern", _) => patterns.extend(self.entry(line, rest, true, version)),
                ("topic", Section::User(user)) => {
                    users.entry(user.clone()).or_default().extend(self.entry(line, rest, false, version));
                }
                ("topic", Section::Anonymous) => {
                    self.report(line, "left out: it is for anonymous clients, and every client must log in here");
                }
                ("topic", Section::Unusable) => self.report(line, "left out: its `user` line cannot be imported"),
                // It may be a misspelled `user` or a deny, and Mosquitto does not start with it.
                _ => {
                    self.report(line, "no topic is granted until this line starts with user, topic, pattern or #");
                    users.values_mut().for_each(Vec::clear);
                    return Vec::new();
                }
            }
        }
        patterns
    }

    /// Translates what follows the keyword of a `topic` or `pattern` line.
    fn entry(&mut self, line: usize, text: &str, is_pattern: bool, version: Option<Version>) -> Option<Entry> {
        let (access, topic) = match first_word(text.trim_ascii()) {
            (topic, "") => ("readwrite", topic),
            both => both,
        };
        let actions: &'static [&'static str] = match access {
            "read" => &["subscribe"],
            "write" => &["publish"],
            _ => &["publish", "subscribe"],
        };
        let is_deny = !matches!(access, "read" | "write" | "readwrite");
        if is_deny && access != "deny" {
            self.report(line, "imported as a deny: the access must be read, write, readwrite or deny");
        }
        let entry = |filter| Entry { line, is_deny, is_pattern, is_widened: false, actions, filter };
        let levels = || topic.split('/').map(|level| translate_level(level, is_pattern, version));
        let exact = levels().collect::<Result<Vec<_>, _>>().map(|levels| entry(Some(levels.join("/"))));
        match (exact.and_then(|entry| entry.permissions().map(|_| entry)), reserved_prefix(topic)) {
            (Ok(deny), _) if is_deny => Some(deny),
            (Err(reason), _) if is_deny => {
                let levels = Vec::from_iter(levels().map_while(Result::ok).take(NAME_BYTES_MAX));
                let mut branches = (1..=levels.len()).rev().map(|count| entry(Some(levels[..count].join("/") + "/#")));
                let wider = branches.find(|it| it.permissions().is_ok()).unwrap_or_else(|| entry(None));
                let denied = wider.filter.as_deref().unwrap_or("every topic");
                self.report(line, format!("{denied} is denied instead: {reason}"));
                Some(Entry { is_widened: true, ..wider })
            }
            (Err(reason), _) | (_, Some(reason)) => {
                self.report(line, format!("left out: {reason}"));
                None
            }
            (Ok(grant), None) => {
                let is_served = ["connection/", "version", "uptime"].map(|it| format!("$SYS/broker/{it}"));
                if access != "write" && topic.starts_with("$SYS/") && !is_served.iter().any(|it| topic.starts_with(it))
                {
                    self.report(
                        line,
                        "imported, but the counters under $SYS also need the permission `monitor cluster`",
                    );
                }
                Some(grant)
            }
        }
    }

    /// Reports the grants among `entries` and `fallbacks` that a widened deny among `entries` limits.
    fn report_withheld(&mut self, entries: &[Entry], fallbacks: &[Entry]) {
        for deny in entries.iter().filter(|entry| entry.is_widened) {
            for grant in entries.iter().chain(fallbacks).filter(|entry| !entry.is_deny && deny.limits(entry)) {
                self.report(grant.line, format!("withheld as far as the wider deny of line {} covers it", deny.line));
            }
        }
    }

    /// The permissions of as many entries as fit into a number of roles, denies first, and whether they include all denies.
    fn fit(&mut self, entries: &mut [Entry], roles: usize) -> (Vec<Permission>, bool) {
        entries.sort_by_key(|entry| !entry.is_deny);
        let mut permissions = Vec::new();
        let mut has_all_denies = true;
        let limit = roles * PERMISSIONS_PER_ROLE_MAX;
        for entry in entries {
            let mut new = entry.permissions().unwrap_or_default();
            new.retain(|permission| !permissions.contains(permission));
            if has_all_denies && permissions.len() + new.len() <= limit {
                permissions.append(&mut new);
                continue;
            }
            has_all_denies &= !entry.is_deny;
            let also = if entry.is_deny { ", with all grants and patterns that it could limit" } else { "" };
            let cause = match limit {
                0 => format!("the user's name exceeds {USER_BYTES_MAX} bytes"),
                _ => format!("the lines need more than {limit} permissions; combine them with wildcards"),
            };
            self.report(entry.line, format!("left out{also}: {cause}"));
        }
        (permissions, has_all_denies)
    }

    /// Divides permissions into roles, and returns their names. `name` gets the number of each role but the first.
    fn add_roles(&mut self, permissions: Vec<Permission>, name: impl Fn(&str) -> String) -> Vec<Name> {
        let mut names = Vec::new();
        for (index, chunk) in permissions.chunks(PERMISSIONS_PER_ROLE_MAX).enumerate() {
            let number = if index == 0 { String::new() } else { (index + 1).to_string() };
            let role = Name::new(&name(&number)).expect("only a user with a short name has roles");
            let mut sorted = chunk.to_vec();
            sorted.sort();
            self.roles.insert(role.clone(), sorted);
            names.push(role);
        }
        names
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::NamespaceId;
    use restante_proto::messaging::mqtt_topic::respell;
    use restante_proto::messaging::session::private_name;
    use restante_proto::messaging::topic::Spelling;
    use restante_proto::security::auth::{Subject, UserKind};
    use restante_proto::security::permission::{Action, Grants, Kind};

    use super::super::plan::stored_name;
    use super::*;

    fn translated(acl: &str, version: Option<Version>) -> Translation {
        translate(Some(acl.as_bytes()), &BTreeSet::from([Name::new("bob").unwrap()]), version)
    }

    /// What a client may do with each topic, as in `rw r- --`.
    fn access(translation: &Translation, user: &str, id: &str, topics: &[&str]) -> String {
        let namespace = NamespaceId::DEFAULT;
        let name = Name::new(user).unwrap();
        let permissions = translation.users[&name].iter().flat_map(|role| &translation.roles[role]);
        let subject = Subject { namespace, name: stored_name(&name), kind: UserKind::Stored(1) };
        let session = private_name(&subject, &Name::new(id).unwrap());
        let grants = Grants::new(namespace, subject.into(), permissions).in_session(Some(session.as_str()));
        let letters = topics.iter().map(|topic| {
            let topic = respell(topic, Spelling::Mqtt).unwrap();
            let letter = |action, letter| if grants.allows(action, Kind::Topic, &topic) { letter } else { '-' };
            String::from_iter([letter(Action::Subscribe, 'r'), letter(Action::Publish, 'w')])
        });
        Vec::from_iter(letters).join(" ")
    }

    fn reported(translation: &Translation) -> Vec<usize> {
        translation.reports.iter().map(|report| report.line).collect()
    }

    #[test]
    fn lines_keep_their_precedence() {
        let acl = "pattern a/#\nuser ann\ntopic read a/b\npattern deny a/b/#\nuser x+\nuser ann\ntopic deny a/c\n";
        let it = translated(acl, None);
        let topics = ["a", "a/b", "a/b/c", "a/c"];
        assert_eq!(access(&it, "ann", "c", &topics), "rw r- -- --");
        assert_eq!(access(&it, "bob", "c", &topics), "rw -- -- rw");
        assert_eq!(access(&it, "ann", "c#", &topics), "-- r- -- --");
        assert_eq!(access(&it, "x+", "c", &topics), "-- -- -- --");
        assert!(it.reports.is_empty());
    }

    #[test]
    fn topics_keep_their_characters() {
        let it = translated("user a b\r\ntopic write  v1.2/x y/* \r\ntopic read\ntopic %c\ntopic read +/z\n", None);
        let topics = ["v1.2/x y/*", "v1.2/x y/q", "read", "%c", "c", "a/z", "$a/z"];
        assert_eq!(access(&it, "a b", "c", &topics), "-w -- rw rw -- r- --");
        let open = translate(None, &BTreeSet::from([Name::new("bob").unwrap()]), None);
        assert_eq!(access(&open, "bob", "c", &["a", "$a"]), "rw rw");
    }

    #[test]
    fn placeholder_inside_a_level_depends_on_the_version() {
        let acl = "pattern a/#\npattern deny a/%u/x-%c\npattern b/x-%c\npattern c/%c\n";
        let topics = ["a/bob/x-1.2", "a/bob/y", "b/x-1.2", "c/1.2"];
        assert_eq!(access(&translated(acl, Some(Version::V2_0)), "bob", "1.2", &topics), "-- rw rw rw");
        assert_eq!(access(&translated(acl, Some(Version::V2_1)), "bob", "1.2", &topics), "rw rw -- rw");
        assert_eq!(access(&translated(acl, None), "bob", "1.2", &topics), "-- -- -- rw");
        assert_eq!(reported(&translated(acl, None)), [1, 2, 3]);
    }

    #[test]
    fn inexact_lines_are_reported_and_grant_nothing() {
        let it = translated("topic a\nuser bob\ntopic ${user}\ntopic $queue/q\nuser x\u{1}y\ntopic b\n", None);
        assert_eq!(reported(&it), [1, 3, 4, 5, 6]);
        assert_eq!(access(&it, "bob", "c", &["a", "bob", "b"]), "-- -- --");
        let it = translated("user bob\ntopic #\ntopc deny a\n", None);
        assert_eq!((reported(&it), access(&it, "bob", "c", &["a"]).as_str()), (vec![3], "--"));
    }

    #[test]
    fn user_with_a_slash_keeps_its_denies() {
        let acl = "pattern a/#\nuser site/7\ntopic deny a/b\n";
        let it = translate(Some(acl.as_bytes()), &BTreeSet::from([Name::new("site/7").unwrap()]), None);
        assert_eq!(access(&it, "site/7", "c", &["a/b", "a/c"]), "-- rw");
    }

    #[test]
    fn import_without_a_file_shares_no_role_with_another() {
        let open = translate(None, &BTreeSet::new(), None);
        let limited = translated("pattern a", None);
        assert!(open.roles.keys().all(|role| !limited.roles.contains_key(role)));
    }

    #[test]
    fn admin_and_names_with_a_slash_keep_their_lines() {
        let acl = "pattern a/#\npattern deny a/%u\npattern b/%u\nuser x/y\ntopic c\nuser admin\n";
        let topics = ["a/x/y", "b/x/y", "c"];
        assert_eq!(access(&translated(acl, Some(Version::V2_0)), "x/y", "c", &topics), "-- rw rw");
        assert_eq!(access(&translated(acl, Some(Version::V2_1)), "x/y", "c", &topics), "rw -- rw");
        let it = translated(acl, None);
        assert_eq!((reported(&it), access(&it, "x/y", "c", &topics).as_str()), (vec![1, 2, 3], "-- -- rw"));
        assert_eq!(access(&it, "admin", "c", &["a/admin", "b/admin", "b/mosquitto:admin"]), "-- rw --");
    }

    #[test]
    fn notes_name_the_lines_that_depend_on_the_client() {
        let it = translated("pattern c/%c\nuser bob\ntopic read a/#\ntopic deny a/b\ntopic deny b\n", None);
        let notes = Vec::from_iter(it.notes.iter().map(|note| (note.message, note.lines.clone())));
        assert_eq!(notes, [(CLIENT_ID_NOTE, BTreeSet::from([1])), (SHARED_NOTE, BTreeSet::from([4]))]);
        for (bytes, expected) in [(240, "rw"), (241, "--")] {
            let id = "x".repeat(bytes);
            assert_eq!(access(&it, "bob", &id, &[format!("c/{id}").as_str()]), expected);
        }
    }

    #[test]
    fn denies_survive_the_limit_on_permissions() {
        let lines = Vec::from_iter((0..1000).map(|number| format!("topic t/{number}"))).join("\n");
        let it = translated(&format!("user bob\n{lines}\ntopic deny t/0"), None);
        assert_eq!(access(&it, "bob", "c", &["t/0", "t/900", "t/999"]), "-- rw --");
        assert_eq!((it.users["bob"].len(), it.reports.len()), (ROLES_PER_USER_MAX, 41));
    }
}
