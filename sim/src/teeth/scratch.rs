//! Scratch copies: a tree in `target/teeth` with every sabotage in it, and one in `target/mutants`.
//!
//! It is built into the same target directory as this tree, so that the dependencies are there already; cargo tells the
//! packages of the two trees apart by where they are. Its simulator has a name of its own.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::patch::Files;

/// What of a tree the simulator and the own tests of the code are built from.
const PARTS: [&str; 13] = [
    "Cargo.toml",
    "Cargo.lock",
    "README.md",
    "src",
    "benches",
    "tests/post_office_model",
    "tests/wire_golden",
    "tests/golden",
    "sim/Cargo.toml",
    "sim/src",
    "fuzz/Cargo.toml",
    "fuzz/src",
    "fuzz/fuzz_targets",
];

/// The text files of a tree that the simulator is built from.
pub(super) fn files_of(tree: &Path) -> Result<Files, String> {
    let mut files = Files::new();
    for part in PARTS {
        collect(tree, Path::new(part), &mut files)
            .map_err(|error| format!("{}: {error}", tree.join(part).display()))?;
    }
    Ok(files)
}

#[expect(clippy::disallowed_methods, reason = "the tree lies on the real machine")]
fn collect(tree: &Path, part: &Path, files: &mut Files) -> io::Result<()> {
    let path = tree.join(part);
    if !path.is_dir() {
        let text = fs::read_to_string(&path)?;
        files.insert(part.to_string_lossy().replace('\\', "/"), text);
        return Ok(());
    }
    for entry in fs::read_dir(&path)? {
        collect(tree, &part.join(entry?.file_name()), files)?;
    }
    Ok(())
}

/// A scratch copy of a tree, in a directory of its own under `target`.
pub(super) struct Scratch {
    directory: PathBuf,
    /// Where cargo builds: what is built of the tree is there already.
    target: PathBuf,
    cargo: OsString,
    /// What tells this copy from others, and what is built of it from what is built of them.
    name: &'static str,
    /// The profile that cargo builds it with.
    profile: String,
}

impl Scratch {
    /// The copy of that name. Nothing is written yet.
    pub(super) fn new(tree: &Path, name: &'static str) -> Self {
        Self {
            directory: tree.join("target").join(name),
            target: std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| tree.join("target"), PathBuf::from),
            cargo: std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()),
            name,
            profile: "dev".to_owned(),
        }
    }

    /// The same, built with another one of cargo's profiles.
    pub(super) fn with_profile(self, profile: &str) -> Self {
        Self { profile: profile.to_owned(), ..self }
    }

    /// Makes the copy be `files`, but for what its packages and its simulator are called.
    pub(super) fn write(&self, mut files: Files) -> Result<(), String> {
        if let Some(manifest) = files.get_mut("sim/Cargo.toml") {
            *manifest = manifest.replace("[package]\n", "[package]\nautobins = false\n");
            manifest.push_str(&format!("\n[[bin]]\nname = \"{}\"\npath = \"src/main.rs\"\n", self.binary()));
        }
        // cargo names what it builds by package and version, and not by where the workspace is: with the same ones, what was built of
        // the tree itself would count as built of the copy, without a sabotage in it.
        if let Some(workspace) = files.get_mut("Cargo.toml") {
            let version = concat!("version = \"", env!("CARGO_PKG_VERSION"), "\"");
            let own = format!("version = \"{}-{}\"", env!("CARGO_PKG_VERSION"), self.name);
            let marked = workspace.replacen(version, &own, 1);
            if marked == *workspace {
                return Err(format!("Cargo.toml says nothing of {version}, which the copy has to change"));
            }
            *workspace = marked;
        }
        write(&self.directory, &files).map_err(|error| format!("{}: {error}", self.directory.display()))
    }

    /// The command by which cargo does something (`build`, `check`, `test`) with the copy.
    pub(super) fn cargo(&self, does: &str) -> Command {
        let mut command = Command::new(&self.cargo);
        command.args([does, "--quiet", "--manifest-path"]).arg(self.directory.join("Cargo.toml"));
        command.arg("--target-dir").arg(&self.target).args(["--profile", &self.profile]);
        command
    }

    /// The same, for the copy's simulator.
    pub(super) fn cargo_simulator(&self, does: &str) -> Command {
        let mut command = self.cargo(does);
        command.args(["--package", "restante-sim", "--bin", &self.binary()]);
        command
    }

    /// Has cargo do something with the copy's simulator; its words go to where ours go.
    pub(super) fn run(&self, does: &str) -> Result<(), String> {
        match self.cargo_simulator(does).status() {
            Ok(status) if status.success() => Ok(()),
            Ok(_) => Err(format!(
                "the scratch copy at {} does not build: see above which change is at fault",
                self.directory.display()
            )),
            Err(error) => Err(format!("cargo cannot be started: {error}")),
        }
    }

    /// The simulator that `build` makes.
    pub(super) fn simulator(&self) -> PathBuf {
        self.target.join(if self.profile == "dev" { "debug" } else { &self.profile }).join(self.binary())
    }

    fn binary(&self) -> String {
        format!("restante-sim-{}", self.name)
    }
}

/// Writes what is not there as it should be: cargo builds what has another date.
#[expect(clippy::disallowed_methods, reason = "the copy lies on the real machine")]
fn write(copy: &Path, files: &Files) -> io::Result<()> {
    let mut there = Files::new();
    for part in PARTS {
        if copy.join(part).exists() {
            collect(copy, Path::new(part), &mut there)?;
        }
    }
    let gone: BTreeSet<&String> = there.keys().filter(|path| !files.contains_key(*path)).collect();
    for path in gone {
        fs::remove_file(copy.join(path))?;
    }
    for (path, text) in files.iter().filter(|(path, text)| there.get(*path) != Some(*text)) {
        let path = copy.join(path);
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        fs::write(path, text)?;
    }
    Ok(())
}
