//! Checks the source text for determinism rules that clippy cannot express.
//!
//! `clippy.toml` bans individual functions. These tests also catch whole modules, a `select!` without `biased;`, and
//! production code that depends on the simulator. They also check that the reference documentation names existing tests
//! and states the real limits, that the modules of `state` and `broker` depend only downwards, and that no statement
//! assigns a tuple of values.
#![expect(clippy::disallowed_methods, reason = "these tests read the repository's files")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use restante_proto::limits;

/// Sources of nondeterminism, each with its replacement in `restante_runtime`.
const BANNED: &[(&str, &str)] = &[
    ("tokio::spawn", "spawn"),
    ("task::spawn(", "spawn"),
    ("spawn_blocking", "blocking"),
    ("block_in_place", "blocking"),
    ("thread::spawn", "blocking"),
    ("thread::sleep", "sleep"),
    ("std::fs", "Disk"),
    ("tokio::fs", "Disk"),
    ("tokio::net", "Network"),
    ("std::net::Tcp", "Network"),
    (" Instant::now", "now"),
    ("::Instant::now", "now"),
    ("(Instant::now", "now"),
    ("SystemTime::now", "unix_millis"),
    ("tokio::sync::watch", "watch"),
];
/// Code that may use [`BANNED`] items: runtime implementations, and the load generator, which is never simulated.
const EXEMPT: &[&str] =
    &["crates/runtime/", "crates/store-backends/", "crates/bench/", "crates/storage/src/testing.rs"];
/// The main types of the `state` crate, each with the only folder that may give it methods.
const STATE_OWNERS: &[(&str, &str)] =
    &[("StateMachine", "machine"), ("Reader", "read"), ("Logs", "logs"), ("Catalog", "catalog"), ("Index", "index")];

struct Source {
    /// The path relative to the repository root, with `/` as separator.
    path: String,
    text: String,
}

impl Source {
    /// Yields each line with its 1-based number, without comments.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text.lines().enumerate().map(|(at, line)| (at + 1, without_comment(line)))
    }

    /// The code before the file's inline test module, without comments.
    fn product_code(&self) -> String {
        self.code().map(|(_, line)| line).take_while(|line| *line != "mod tests {").collect::<Vec<_>>().join("\n")
    }

    /// The file's module path within its crate.
    fn module(&self) -> Vec<&str> {
        let (_, path) = self.path.split_once("src/").expect("a path in a crate's sources");
        path.trim_end_matches(".rs").split('/').filter(|part| !["mod", "lib"].contains(part)).collect()
    }
}

/// Strips a trailing `//` comment that is outside a string literal.
fn without_comment(line: &str) -> &str {
    let quotes_before = |at: usize| line[..at].matches('"').count() - line[..at].matches("\\\"").count();
    line.match_indices("//").find(|&(at, _)| quotes_before(at).is_multiple_of(2)).map_or(line, |(at, _)| &line[..at])
}

fn sources(directory: &str) -> Vec<Source> {
    fn collect(root: &Path, directory: &Path, into: &mut Vec<Source>) {
        let entries = std::fs::read_dir(directory).unwrap_or_else(|e| panic!("{}: {e}", directory.display()));
        for entry in entries {
            let path = entry.expect("a readable directory entry").path();
            if path.is_dir() {
                collect(root, &path, into);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
                let path =
                    path.strip_prefix(root).expect("a path inside the repository").to_string_lossy().replace('\\', "/");
                into.push(Source { path, text });
            }
        }
    }
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    collect(&root, &root.join(directory), &mut found);
    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(found.len() > 10, "{directory} has only {} source files; update this test if it moved", found.len());
    found
}

fn all_sources() -> Vec<Source> {
    ["crates", "src", "sim/src"].into_iter().flat_map(sources).collect()
}

fn report(rule: &str, problems: &[String]) {
    assert!(problems.is_empty(), "{rule}\n  {}", problems.join("\n  "));
}

/// Lists each `select!` that does not begin with `biased;`.
fn unbiased_selects(source: &Source) -> Vec<String> {
    let code: Vec<(usize, &str)> = source.code().collect();
    let mut problems = Vec::new();
    for (at, (number, line)) in code.iter().enumerate() {
        let Some((_, after)) = line.split_once("select!") else { continue };
        let rest = code[at + 1..].iter().map(|(_, line)| *line);
        let next: String = std::iter::once(after).chain(rest).take(4).collect::<Vec<_>>().join(" ");
        let begins = next.trim_start().trim_start_matches(['{', '(']).trim_start();
        if !begins.starts_with("biased;") {
            problems.push(format!("{}:{number}: {}", source.path, line.trim()));
        }
    }
    problems
}

/// Lists each use of a [`BANNED`] item.
fn banned_uses(source: &Source) -> Vec<String> {
    let banned = |line: &str| BANNED.iter().find(|(name, _)| line.contains(name));
    let found = source.code().filter_map(|(number, line)| banned(line).map(|found| (number, found)));
    found
        .map(|(number, (name, instead))| format!("{}:{number}: {name}: use restante_runtime::{instead}", source.path))
        .collect()
}

/// Lists each reference to the simulator, including `cfg` switches.
fn simulator_references(source: &Source) -> Vec<String> {
    let mentions_simulator = |line: &str| {
        let switch =
            (line.contains("cfg(") || line.contains("cfg_attr(") || line.contains("cfg!(")) && line.contains("sim");
        switch || line.contains("turmoil") || line.contains("restante_sim")
    };
    let found = source.code().filter(|(_, line)| mentions_simulator(line));
    found.map(|(number, line)| format!("{}:{number}: {}", source.path, line.trim())).collect()
}

/// If `text` begins with a tuple of several elements, returns what follows it.
fn after_tuple(text: &str) -> Option<&str> {
    let inside = text.strip_prefix('(')?;
    let mut depth = 0;
    let mut has_comma = false;
    for (at, c) in inside.char_indices() {
        match c {
            ')' if depth == 0 => return has_comma.then(|| inside[at + 1..].trim_start()),
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => has_comma = true,
            _ => {}
        }
    }
    None
}

/// Lists each statement or match arm that builds a tuple only to assign its elements.
fn tuple_assignments(source: &Source) -> Vec<String> {
    let assigns_tuple = |statement: &str| {
        let value = after_tuple(statement).and_then(|rest| rest.strip_prefix('='));
        value.and_then(|value| after_tuple(value.trim_start())).is_some_and(|rest| rest.starts_with([';', ',', '}']))
    };
    let mut problems = Vec::new();
    let mut rest = source.text.as_str();
    for (at, line) in source.text.split_inclusive('\n').enumerate() {
        let statement = rest.trim_start_matches(' ').trim_start_matches("let ");
        let arm = line.find("=> ").map(|arrow| &rest[arrow + "=> ".len()..]);
        if assigns_tuple(statement) || arm.is_some_and(assigns_tuple) {
            problems.push(format!("{}:{}: {}", source.path, at + 1, line.trim()));
        }
        rest = &rest[line.len()..];
    }
    problems
}

#[test]
fn each_value_has_its_own_statement() {
    let sources = ["crates", "src", "sim", "fuzz/src", "tests/processes"].into_iter().flat_map(sources);
    let problems: Vec<_> = sources.flat_map(|source| tuple_assignments(&source)).collect();
    report("assign each value in a statement of its own, or use `std::mem::swap`", &problems);
}

#[test]
fn every_select_is_biased() {
    let problems: Vec<_> = all_sources().iter().flat_map(unbiased_selects).collect();
    report("an unbiased `select!` uses tokio's own RNG: begin it with `biased;`", &problems);
}

#[test]
fn rules_of_the_previous_release_are_in_one_module() {
    let names_a_level = |source: &Source| {
        let is_product = source.path.contains("/src/") && !source.path.contains("/tests/");
        is_product
            && ["FeatureLevel::V0_", "FeatureLevel::SESSIONS"].iter().any(|it| source.product_code().contains(it))
    };
    let sources = ["crates/state", "crates/model"].into_iter().flat_map(sources);
    let paths = Vec::from_iter(sources.filter(names_a_level).map(|source| source.path));
    assert_eq!(
        paths,
        ["crates/state/src/entry/previous.rs", "crates/model/src/rules/previous.rs"],
        "ask `Catalog::rules` instead of comparing feature levels"
    );
}

#[test]
fn library_crates_use_the_runtime() {
    let simulated =
        |source: &Source| source.path.contains("/src/") && !EXEMPT.iter().any(|path| source.path.starts_with(path));
    let problems: Vec<_> = sources("crates").iter().filter(|source| simulated(source)).flat_map(banned_uses).collect();
    report("these bypass the runtime, so a simulation could not reproduce them", &problems);
}

/// `Sleep::reset` bypasses the runtime, so the timer would not follow a server's simulated clock.
#[test]
fn servers_do_not_reset_timers() {
    let mut problems = Vec::new();
    for source in
        ["amqp", "broker", "http", "mqtt", "server"].iter().flat_map(|it| sources(&format!("crates/{it}/src")))
    {
        let resets = source.code().filter(|(_, line)| line.contains(".as_mut().reset("));
        problems.extend(resets.map(|(number, _)| format!("{}:{number}", source.path)));
    }
    report("replace the timer with a new `restante_runtime::sleep_until`", &problems);
}

#[test]
fn production_code_does_not_reference_the_simulator() {
    let problems: Vec<_> =
        ["crates", "src"].into_iter().flat_map(sources).flat_map(|source| simulator_references(&source)).collect();
    report("production code must be identical in simulations and releases", &problems);
}

/// The files of a crate's modules, without `lib.rs` and files of tests.
fn module_sources(directory: &str) -> Vec<Source> {
    let is_tests = |name: &&str| *name == "tests" || name.ends_with("_tests");
    let is_product = |source: &Source| !source.module().is_empty() && !source.module().iter().any(is_tests);
    sources(directory).into_iter().filter(is_product).collect()
}

/// The modules in the first column of the table in a crate's documentation, from the top layer down.
fn layers(lib: &str) -> Vec<&str> {
    let cells = lib.lines().filter_map(|line| line.strip_prefix("//! |")?.split('|').next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

fn leading_identifier(text: &str) -> &str {
    text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// The identifier after each `prefix` in `code`. For a group such as `{a::{b, c}, d}`, those are `a` and `d`.
fn names_after<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let mut names = Vec::new();
    for rest in code.split(prefix).skip(1) {
        names.push(leading_identifier(rest));
        let mut depth = 0;
        for (at, c) in rest.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (..=0, _) => break,
                (1, '{' | ',') => names.push(leading_identifier(&rest[at + 1..])),
                _ => {}
            }
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

/// Lists each path to a higher layer, or to a re-export of the crate's root, which could hide one.
fn upward_paths(source: &Source, layers: &[&str]) -> Vec<String> {
    let code = source.product_code();
    let module = source.module();
    let Some(own) = layers.iter().position(|layer| *layer == module[0]) else {
        return vec![format!("{}: `{}` is not in the table", source.path, module[0])];
    };
    let names = [names_after(&code, "crate::"), names_after(&code, &"super::".repeat(module.len()))].concat();
    let upward = names.into_iter().filter(|name| own > 0 && !layers[own..].contains(name));
    upward.map(|name| format!("{}: crate::{name}", source.path)).collect()
}

/// Whether `code`, which is in the module `own`, names the module `other` by an absolute or a relative path.
fn imports(code: &str, own: &[&str], other: &[&str]) -> bool {
    let Some((name, parents)) = other.split_last() else { return false };
    let path = |parts: &[&str]| String::from_iter(parts.iter().map(|part| format!("{part}::")));
    let shared = own.iter().zip(parents).take_while(|(a, b)| a == b).count();
    let absolute = format!("crate::{}", path(parents));
    let relative = "super::".repeat(own.len() - shared) + &path(&parents[shared..]);
    [absolute, relative].iter().any(|prefix| !prefix.is_empty() && names_after(code, prefix).contains(name))
}

/// Whether `source` imports `other`, a file of the same layer, or calls a method that `other` adds to a shared type.
fn uses_sibling(source: &Source, other: &Source) -> bool {
    let module = source.module();
    let other_module = other.module();
    if module.len() < 2 || other_module.len() < 2 || module[0] != other_module[0] || module == other_module {
        return false;
    }
    let code = source.product_code();
    let other_code = other.product_code();
    let types = names_after(&code, "\nimpl ");
    let functions = names_after(&code, "fn ");
    let blocks = other_code.split("\nimpl ").skip(1).filter(|block| types.contains(&leading_identifier(block)));
    let mut methods = blocks.flat_map(|block| names_after(block, "fn "));
    imports(&code, &module, &other_module)
        || methods.any(|method| !functions.contains(&method) && code.contains(&format!("self.{method}(")))
}

/// Lists the dependencies between the files that form cycles.
fn sibling_cycles(sources: &[Source]) -> Vec<String> {
    let pairs = sources.iter().flat_map(|source| sources.iter().map(move |other| (source, other)));
    let mut edges: Vec<_> =
        pairs.filter(|(from, to)| uses_sibling(from, to)).map(|(from, to)| (&from.path, &to.path)).collect();
    for _ in sources {
        let (users, used): (BTreeSet<_>, BTreeSet<_>) = edges.iter().copied().unzip();
        edges.retain(|(from, to)| used.contains(from) && users.contains(to));
    }
    edges.iter().map(|(from, to)| format!("{from} uses {to}")).collect()
}

/// Lists each type of [`STATE_OWNERS`] that `source` extends from another folder.
fn foreign_impls(source: &Source) -> Vec<String> {
    let mut problems = Vec::new();
    for (number, line) in source.code().filter(|(_, line)| line.starts_with("impl")) {
        let names = |name: &str| line.split(|c: char| !c.is_alphanumeric()).any(|word| word == name);
        let foreign = STATE_OWNERS.iter().filter(|(name, folder)| names(name) && source.module()[0] != *folder);
        problems.extend(foreign.map(|(name, folder)| format!("{}:{number}: {name} belongs to {folder}", source.path)));
    }
    problems
}

#[test]
fn modules_depend_only_downwards() {
    for (directory, lib) in [
        ("crates/state/src", include_str!("../crates/state/src/lib.rs")),
        ("crates/broker/src", include_str!("../crates/broker/src/lib.rs")),
        ("sim/src", include_str!("../sim/src/lib.rs")),
    ] {
        let layers = layers(lib);
        let problems: Vec<_> =
            module_sources(directory).iter().flat_map(|source| upward_paths(source, &layers)).collect();
        report(&format!("a module may use only those after it in the table in {directory}/lib.rs"), &problems);
    }
}

#[test]
fn state_files_form_no_cycle() {
    report("move what these files share into a lower one", &sibling_cycles(&module_sources("crates/state/src")));
}

#[test]
fn state_types_are_extended_only_in_their_folders() {
    let sources = module_sources("crates/state/src");
    let problems: Vec<_> = sources.iter().flat_map(foreign_impls).collect();
    report("move these methods to the type's folder, or make them functions", &problems);
    let files = sources.iter().filter(|source| source.text.contains("impl StateMachine")).count();
    assert!(files <= 4, "{files} files extend StateMachine: put the logic in the layer that owns its data");
}

#[test]
fn layer_checks_detect_violations() {
    let source = |path: &str, text: &str| Source { path: format!("src/{path}.rs"), text: text.into() };
    let layers = layers("//! | module | x |\n//! | `top` | `Type` |\n//! | [`middle`], `low` | x |");
    assert_eq!(layers, ["top", "middle", "low"]);
    for bad in ["use crate::top::A;", "use crate::{low::{a, b},\n top};", "super::super::top::f()", "use crate::A;"] {
        assert_eq!(upward_paths(&source("middle/a", bad), &layers).len(), 1, "{bad}");
    }
    assert!(upward_paths(&source("middle/a", "use crate::low::A; use super::b; // crate::top"), &layers).is_empty());
    assert_eq!(upward_paths(&source("unlisted", ""), &layers).len(), 1);
    for (text, edges) in [("use super::{a, c};", 2), ("\nimpl T { fn g() { self.f() } }", 2), ("use super::c;", 0)] {
        let files = [source("x/a", "use super::b::B;\nimpl T { fn f() {} }"), source("x/b", text), source("x/c", "")];
        assert_eq!(sibling_cycles(&files).len(), edges, "{text}");
    }
    let nested =
        [source("x/a", "use super::y::b;"), source("x/y/b", "use super::c;"), source("x/y/c", "use crate::x::a;")];
    assert_eq!(sibling_cycles(&nested).len(), 3);
    assert_eq!(foreign_impls(&source("apply/a", "impl Logs<'_> {\nimpl StateMachine {")).len(), 2);
    assert!(foreign_impls(&source("logs/a", "impl Logs<'_> {")).is_empty());
}

/// Extracts test references of the form `` `file.rs`: `one`, `another` ``. Files are separated by `;` or `|`.
fn named_tests(text: &str) -> Vec<(String, String)> {
    let mut named = Vec::new();
    for part in text.lines().flat_map(|line| line.split([';', '|'])) {
        let mut quoted = part.split('`').skip(1).step_by(2);
        let Some(file) = quoted.next().filter(|file| file.ends_with(".rs") && part.contains("`:")) else { continue };
        named.extend(quoted.map(|test| (file.to_owned(), test.to_owned())));
    }
    named
}

#[test]
fn tests_named_by_the_guarantees_exist() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let named = named_tests(&read("docs/reference/guarantees.md"));
    assert!(named.len() > 50, "docs/reference/guarantees.md names {} tests: has its format changed?", named.len());
    let missing = named.iter().filter(|(file, test)| !read(file).contains(&format!("fn {test}(")));
    let problems: Vec<_> = missing.map(|(file, test)| format!("{file}: {test}")).collect();
    report("docs/reference/guarantees.md names tests that do not exist", &problems);
}

#[test]
fn every_operational_rule_names_a_test() {
    let (_, section) =
        include_str!("../docs/reference/guarantees.md").split_once("## Operational rules").expect("a section");
    let rows: Vec<&str> =
        section.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| rule ")).collect();
    assert!(rows.len() > 20, "found {} rules: has the table's format changed?", rows.len());
    let problems: Vec<_> = rows.into_iter().filter(|row| named_tests(row).is_empty()).map(str::to_owned).collect();
    report("docs/reference/guarantees.md states rules that no test checks", &problems);
}

/// Tests use the constants, so they would not notice a changed value.
#[test]
fn limits_reference_states_the_real_values() {
    let count = |value: u64| value.to_string();
    let bytes = |value: u64| {
        let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
        let (shift, unit) =
            units.into_iter().find(|(shift, _)| value.trailing_zeros() >= *shift).unwrap_or((0, "bytes"));
        format!("{} {unit}", value >> shift)
    };
    let seconds = |value: std::time::Duration| format!("{} s", value.as_secs());
    let expected = [
        ("`--inbox-bytes`", format!("{} bytes", limits::MESSAGE_OVERHEAD_BYTES)),
        ("`--clients`", count(limits::CLIENTS_DEFAULT)),
        ("`--producers-per-client`", count(limits::PRODUCERS_PER_CLIENT_DEFAULT.into())),
        ("`--producer-max-in-flight`", count(limits::PRODUCER_IN_FLIGHT_DEFAULT.into())),
        ("`--producer-idle-timeout`", format!("{} hour", limits::PRODUCER_IDLE_MS_DEFAULT / 3_600_000)),
        ("`--connections`", count(limits::CONNECTIONS_DEFAULT as u64)),
        ("`--memory-limit`", bytes(limits::MEMORY_LIMIT_MIN)),
        ("Changes since the last checkpoint", bytes(limits::UNFLUSHED_BYTES_MAX as u64)),
        ("Pending commands", bytes(limits::PENDING_BYTES_DEFAULT as u64)),
        ("Recent log entries", bytes(limits::LOG_CACHE_BYTES_MAX as u64)),
        ("Cached blocks of the checkpoint", bytes(limits::CHECKPOINT_CACHE_BYTES_MAX as u64)),
        ("`--checkpoint-interval-bytes`", bytes(limits::CHECKPOINT_INTERVAL_BYTES_DEFAULT)),
        ("`--segment`", bytes(limits::SEGMENT_BYTES_DEFAULT)),
        ("`--disk-reserve`", bytes(limits::DISK_RESERVE_BYTES_DEFAULT)),
        ("`--disk-stall-timeout`", seconds(limits::DISK_STALL_TIMEOUT_DEFAULT)),
        ("`--local-topic-bytes`", bytes(limits::LOCAL_TOPIC_BYTES_DEFAULT)),
        ("`--backup-log-bytes`", bytes(limits::BACKUP_LOG_BYTES_DEFAULT)),
        ("`--backups`", count(limits::BACKUPS_DEFAULT as u64)),
        ("`--max-payload`", bytes(limits::PAYLOAD_BYTES_DEFAULT as u64)),
        ("`--max-payload`", bytes(limits::PAYLOAD_BYTES_MAX as u64)),
        (
            "`--offline-session-bytes`",
            match limits::OFFLINE_SESSION_BYTES_DEFAULT {
                u64::MAX => "no limit".to_owned(),
                limit => bytes(limit),
            },
        ),
        ("Client queue or cursor name", bytes(limits::NAME_BYTES_MAX as u64)),
        ("Topic name", bytes(limits::TOPIC_BYTES_MAX as u64)),
        ("Server name", bytes(limits::SERVER_NAME_BYTES_MAX as u64)),
        ("Headers", bytes(limits::HEADERS_BYTES_MAX as u64)),
        ("Named recipients", count(limits::RECIPIENTS_MAX as u64)),
        ("Inboxes and queues reached", count(limits::FANOUT_MAX as u64)),
        ("Topics", count(limits::TOPICS_MAX)),
        ("Levels", count(limits::TOPIC_LEVELS_MAX as u64)),
        ("Subscriptions", count(limits::SUBSCRIPTIONS_MAX as u64)),
        ("Delayed publishes", count(limits::SCHEDULED_MAX.into())),
        ("Queues", count(limits::QUEUES_MAX)),
        ("Consumers of all queues", count(limits::CONSUMERS_MAX)),
        ("Leased messages", count(limits::IN_FLIGHT_MAX)),
        ("Unacked messages of one AMQP", count(limits::BOUND_PREFETCH_MAX.into())),
        ("Lease from", format!("{} hours", limits::LEASE_MS_MAX / 3_600_000)),
        ("Priority", count(limits::PRIORITY_MAX.into())),
        ("Results of one", count(limits::RESULTS_MAX as u64)),
        ("Named cursors", count(limits::CURSORS_MAX)),
        ("Producers of the anonymous", count(limits::ANONYMOUS_PRODUCERS_MAX.into())),
        ("Idempotency keys per", format!("{} bytes", limits::IDEMPOTENCY_KEY_COST_BYTES)),
        ("Retained messages", count(limits::RETAINED_MESSAGES_MAX.into())),
        ("Prefetch", format!("{} (default {})", limits::PREFETCH_MAX, limits::PREFETCH_DEFAULT)),
        ("Ranges", count(limits::ACK_RANGES_MAX as u64)),
        ("Servers", count(limits::SERVERS_MAX as u64)),
        ("Error or reason", bytes(limits::ERROR_BYTES_MAX as u64)),
        ("Result of a job", bytes(limits::JOB_RESULT_BYTES_MAX as u64)),
        ("Schedules", count(limits::SCHEDULES_MAX)),
        ("Payload and headers of a schedule", bytes(limits::SCHEDULE_CONTENT_BYTES_MAX as u64)),
        ("Request line", bytes(limits::HTTP_HEAD_BYTES_MAX as u64)),
        ("Request line", seconds(limits::HTTP_HEAD_TIMEOUT)),
        ("Request body", bytes(limits::HTTP_BODY_BYTES_MIN as u64)),
        ("Request body", seconds(limits::HTTP_BODY_TIMEOUT)),
        ("Messages in one batch", count(limits::HTTP_BATCH_MAX as u64)),
        ("Messages in one inbox", count(limits::HTTP_INBOX_MESSAGES_MAX as u64)),
        ("Long poll", seconds(limits::HTTP_WAIT_MAX)),
        ("Long poll", seconds(limits::PRESENCE_WAIT_MAX)),
        ("`Idempotency-Key`", bytes(limits::IDEMPOTENCY_KEY_BYTES_MAX as u64)),
        ("`Idempotency-Key`", format!("{} hours", limits::IDEMPOTENCY_WINDOW_MS_DEFAULT / 3_600_000)),
    ];
    let reference = include_str!("../docs/reference/limits.md").replace([',', ';', '.'], "");
    let is_stated = |item: &str, value: &str| {
        reference.lines().any(|row| row.starts_with(&format!("| {item}")) && row.contains(&format!(" {value} ")))
    };
    let wrong = expected.iter().filter(|(item, value)| !is_stated(item, value));
    let problems: Vec<_> = wrong.map(|(item, value)| format!("{item}: {value}")).collect();
    report("docs/reference/limits.md does not state these values", &problems);
}

#[test]
fn checks_detect_violations() {
    let source = |text: &str| Source { path: "src/x.rs".into(), text: text.into() };
    for allowed in
        ["tokio::select! {\n    biased;\n", "select! { biased;", "// select! {\n", "let x = 1; // tokio::spawn"]
    {
        assert!(unbiased_selects(&source(allowed)).is_empty(), "{allowed}");
        assert!(banned_uses(&source(allowed)).is_empty(), "{allowed}");
    }
    for bad in ["tokio::select! {\n    x = y => {}\n", "futures::select!{ a = b => {} }", "select! {\n // biased;\n x"]
    {
        assert_eq!(unbiased_selects(&source(bad)).len(), 1, "{bad}");
    }
    for bad in ["tokio::spawn(async {})", "use std::fs;", "let url = \"http://x\"; std::fs::read(url)"] {
        assert_eq!(banned_uses(&source(bad)).len(), 1, "{bad}");
    }
    for bad in ["#[cfg(sim)]", "#[cfg(feature = \"simulation\")]", "if cfg!(sim) {", "use turmoil::net;"] {
        assert_eq!(simulator_references(&source(bad)).len(), 1, "{bad}");
    }
    for bad in ["let (a, b) = (f(x, y), z);", "    (self.a, self.b) =\n (x, y);", "None => (a, b) = (x, y),"] {
        assert_eq!(tuple_assignments(&source(bad)).len(), 1, "{bad}");
    }
    for allowed in ["let (a, b) = f(x, y);", "let (Some(a), b) = (x, y) else {", "(a, b) => (x, y),"] {
        assert!(tuple_assignments(&source(allowed)).is_empty(), "{allowed}");
    }
    let pair = |file: &str, test: &str| (file.to_owned(), test.to_owned());
    assert_eq!(
        named_tests("- The check: `a.rs`: `b`, `c`; `d.rs`: `e`\n`a.rs` has no test\n- `--flag`: x"),
        [pair("a.rs", "b"), pair("a.rs", "c"), pair("d.rs", "e")]
    );
    assert_eq!(named_tests("| A rule about `x`. | `a.rs`: `b` |"), [pair("a.rs", "b")]);
    assert!(simulator_references(&source("#[cfg(test)]\n// turmoil cannot pause a host\nlet similar = 1;")).is_empty());
}
