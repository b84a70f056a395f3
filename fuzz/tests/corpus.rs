//! Runs every fuzz target over its corpus, the golden files and random bytes. Past findings are kept in the corpus.
#![expect(clippy::disallowed_methods, reason = "a test reads the files of its repository")]

use std::fs;
use std::path::{Path, PathBuf};

use restante_fuzz::TARGETS;

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn corpus(target: &str) -> Vec<PathBuf> {
    let directory = root().join("corpus").join(target);
    let files = fs::read_dir(&directory).unwrap_or_else(|e| panic!("{}: {e}", directory.display()));
    // Ignore untracked files left by local fuzzing runs.
    let is_seed = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("seed-"));
    let mut files: Vec<PathBuf> = files.map(|file| file.unwrap().path()).filter(is_seed).collect();
    files.sort();
    files
}

/// Returns the name and bytes of every golden example.
fn goldens() -> Vec<(String, Vec<u8>)> {
    let directories = ["../crates/proto/tests/golden", "../crates/broker/tests/golden"];
    let mut found = Vec::new();
    let files = directories.iter().flat_map(|directory| fs::read_dir(root().join(directory)).unwrap());
    for path in files.map(|file| file.unwrap().path()).filter(|path| path.extension() == Some("hex".as_ref())) {
        let stem = path.file_stem().unwrap().to_string_lossy().into_owned();
        for line in fs::read_to_string(&path).unwrap().lines().filter(|line| !line.starts_with('#')) {
            let Some((name, hex)) = line.split_once(": ") else { continue };
            let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            found.push((format!("{stem}-{name}"), (0..hex.len()).step_by(2).map(byte).collect()));
        }
    }
    found.sort();
    found
}

/// Returns the target whose corpus contains this golden example.
fn target_of(name: &str) -> Option<&'static str> {
    match name.split('-').next()? {
        "commands" | "contents" | "requests" | "replies" => Some("wire"),
        "entries" | "peer" | "raft" => Some("peer"),
        _ => None,
    }
}

#[test]
fn wire_seeds_match_golden_files() {
    let write = std::env::var_os("RESTANTE_WRITE_SEEDS").is_some();
    for (name, bytes) in goldens() {
        let Some(target) = target_of(&name) else { continue };
        let path = root().join("corpus").join(target).join(format!("seed-{name}"));
        if write {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, &bytes).unwrap();
        }
        let seed = fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}: see fuzz/README.md", path.display()));
        assert_eq!(seed, bytes, "{} differs from its golden example: see fuzz/README.md", path.display());
    }
}

#[test]
fn targets_accept_their_corpus() {
    for (target, run) in TARGETS {
        let files = corpus(target);
        assert!(!files.is_empty(), "{target} has no corpus");
        for file in files {
            let bytes = fs::read(&file).unwrap();
            let _context = PanicContext(format!("target {target}, {}", file.display()));
            run(&bytes);
        }
    }
}

#[test]
fn targets_accept_golden_files() {
    for (name, bytes) in goldens() {
        for (target, run) in TARGETS {
            let _context = PanicContext(format!("target {target}, golden {name}"));
            run(&bytes);
        }
    }
}

#[test]
fn targets_accept_random_bytes() {
    let rounds: u64 = std::env::var("RESTANTE_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(100);
    for (target, run) in TARGETS {
        for round in 0..rounds {
            let mut rng = SplitMix64(round);
            let bytes: Vec<u8> = (0..rng.next() % 3000).map(|_| rng.next() as u8).collect();
            let small: Vec<u8> = bytes.iter().map(|byte| byte % 24).collect();
            let _context = PanicContext(format!("target {target}, round {round}"));
            run(&bytes);
            run(&small);
        }
    }
}

/// A small deterministic random number generator.
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// Prints which input was running if it panics.
struct PanicContext(String);

impl Drop for PanicContext {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.0);
        }
    }
}

#[test]
fn every_target_has_a_binary() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    for (target, _) in TARGETS {
        assert!(root().join("fuzz_targets").join(format!("{target}.rs")).exists(), "{target}");
        assert!(manifest.contains(&format!("name = \"{target}\"\n")), "{target}");
    }
    let programs = fs::read_dir(Path::new(&root()).join("fuzz_targets")).unwrap().count();
    assert_eq!(programs, TARGETS.len());
}
