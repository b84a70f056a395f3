//! Checks the source text for determinism rules that clippy cannot express.
//!
//! `clippy.toml` bans individual functions. These tests also catch whole modules, a `select!` without `biased;`, and
//! production code that depends on the simulator.
#![expect(clippy::disallowed_methods, reason = "these tests read the repository's files")]

use std::path::{Path, PathBuf};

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
    ("SystemTime", "unix_millis"),
    ("tokio::sync::watch", "watch"),
];
/// Code that may use [`BANNED`] items: runtime implementations, and the load generator, which is never simulated.
const EXEMPT: &[&str] = &["crates/runtime/", "crates/bench/", "crates/storage/src/testing.rs"];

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

#[test]
fn every_select_is_biased() {
    let problems: Vec<_> = all_sources().iter().flat_map(unbiased_selects).collect();
    report("an unbiased `select!` uses tokio's own RNG: begin it with `biased;`", &problems);
}

#[test]
fn library_crates_use_the_runtime() {
    let simulated =
        |source: &Source| source.path.contains("/src/") && !EXEMPT.iter().any(|path| source.path.starts_with(path));
    let problems: Vec<_> = sources("crates").iter().filter(|source| simulated(source)).flat_map(banned_uses).collect();
    report("these bypass the runtime, so a simulation could not reproduce them", &problems);
}

#[test]
fn production_code_does_not_reference_the_simulator() {
    let problems: Vec<_> =
        ["crates", "src"].into_iter().flat_map(sources).flat_map(|source| simulator_references(&source)).collect();
    report("production code must be identical in simulations and releases", &problems);
}

/// Extracts test references of the form `` `file.rs`: `one`, `another` ``. Files are separated by `;`.
fn named_tests(text: &str) -> Vec<(String, String)> {
    let mut named = Vec::new();
    for part in text.lines().flat_map(|line| line.split(';')) {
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
    let pair = |file: &str, test: &str| (file.to_owned(), test.to_owned());
    assert_eq!(
        named_tests("- The check: `a.rs`: `b`, `c`; `d.rs`: `e`\n`a.rs` has no test\n- `--flag`: x"),
        [pair("a.rs", "b"), pair("a.rs", "c"), pair("d.rs", "e")]
    );
    assert!(simulator_references(&source("#[cfg(test)]\n// turmoil cannot pause a host\nlet similar = 1;")).is_empty());
}
