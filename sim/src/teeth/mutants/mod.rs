//! Mutants: small faults that are made by rule and not by thought, so that nobody can have aimed a test at them.
//!
//! Sabotages ask whether the search finds what we fear. Mutants ask what it does not look at: where a file may be changed at random and
//! no run fails, there is an equivalent, a matter of speed, or a gap.

mod find;
mod own_tests;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::find::Site;
use self::own_tests::OwnTests;
use self::write::Written;
use super::Patches;
use super::command::{cores, first_seed, say};
use super::measure::{Found, Simulator, on_threads};
use super::patch::Files;
use super::scratch::{self, Scratch};

/// A seed takes a second or two: one that takes longer than this is hanging.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Files that are there for tests.
const TESTS: [&str; 3] = ["tests.rs", "testing.rs", "fake.rs"];

/// Makes small changes to the code by rule, and counts how many of them a search notices.
///
/// Each is tried alone, on the same seeds. Exit code 0, however many live: some change nothing that matters.
#[derive(Debug, Args)]
pub struct Mutants {
    /// Files or directories of the tree whose code is changed.
    #[arg(required = true)]
    paths: Vec<String>,
    /// How many mutants are tried, drawn out of all.
    #[arg(long, default_value_t = 200)]
    sample: usize,
    /// Another number draws other mutants.
    #[arg(long, default_value_t = 0)]
    draw: u64,
    /// The first seed, as `A..`.
    #[arg(long, default_value = "0..", value_parser = first_seed)]
    seeds: u64,
    /// Seeds that a mutant has to survive.
    #[arg(long, default_value_t = 20)]
    limit: u64,
    /// Mutants tried at once.
    #[arg(long, default_value_t = cores())]
    jobs: usize,
    /// The tree.
    #[arg(long, default_value = ".")]
    tree: PathBuf,
    /// Runs the changed module's own tests first, and the search only for what they do not notice.
    #[arg(long)]
    tests: bool,
    /// Says what there is and does nothing.
    #[arg(long)]
    list: bool,
}

/// A change, and where.
struct Mutant {
    file: String,
    line: usize,
    site: Site,
}

impl Mutants {
    /// Does it. Gives the exit code.
    ///
    /// # Errors
    /// What stands in the way, for a person: a path with no code, a copy that does not build.
    pub fn execute(self) -> Result<u8, String> {
        let mut files = scratch::files_of(&self.tree)?;
        Patches::of(&self.tree)?.switch.1.apply(&mut files)?;
        let all = self.all(&files)?;
        if all.is_empty() {
            return Err(format!("there is nothing to change in {}", self.paths.join(", ")));
        }
        let (found, mut chosen) = (all.len(), drawn(all, self.sample, self.draw));
        if self.list {
            return say(&chosen.iter().map(|(_, mutant)| format!("{}\n", mutant.line())).collect::<String>())
                .map(|()| 0);
        }
        eprintln!("{} mutants of {found}; building the scratch copy", chosen.len());
        let scratch = build(&self.tree, &files, &mut chosen)?;
        let simulator = Simulator::new(scratch.simulator()).with_timeout(TIMEOUT);
        let tests = if self.tests { Some(OwnTests::build(&scratch)?) } else { None };
        if let Some(tests) = &tests {
            let files: BTreeSet<&String> = chosen.iter().map(|(_, mutant)| &mutant.file).collect();
            for file in files {
                if tests.notice(file, None)? {
                    return Err(format!("the own tests of {file} fail without any mutant"));
                }
            }
        }
        let seeds = self.seeds..self.seeds + self.limit;
        let results = on_threads(&chosen, self.jobs, |(number, mutant)| {
            let noticed = tests.as_ref().map_or(Ok(false), |tests| tests.notice(&mutant.file, Some(*number)));
            let found = noticed.and_then(|noticed| match noticed {
                true => Ok(Fate::Tests),
                false => simulator.first_own_failure(&format!("#{number}"), seeds.clone()).map(Fate::Search),
            });
            eprintln!("{}: {}", mutant.line(), told(found.as_ref()));
            found
        });
        let results = results.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mutants: Vec<_> = chosen.iter().map(|(_, mutant)| mutant).zip(&results).collect();
        say(&score(&mutants, found, &seeds)).map(|()| 0)
    }

    /// Every mutant of the files that were named, in their order.
    fn all(&self, files: &Files) -> Result<Vec<Mutant>, String> {
        let named =
            |file: &str| self.paths.iter().any(|path| Path::new(file).starts_with(path.trim_start_matches("./")));
        let for_tests = |file: &str| file.contains("/tests/") || TESTS.iter().any(|end| file.ends_with(end));
        let mut all = Vec::new();
        for (file, text) in files.iter().filter(|(file, _)| file.ends_with(".rs") && named(file) && !for_tests(file)) {
            for site in find::sites(text).map_err(|problem| format!("{file}: {problem}"))? {
                let line = text[..site.at.start].matches('\n').count() + 1;
                all.push(Mutant { file: file.clone(), line, site });
            }
        }
        Ok(all)
    }
}

impl Mutant {
    fn line(&self) -> String {
        format!("{}:{}: {}", self.file, self.line, self.site.what)
    }
}

/// So many of them, with their numbers. The same ones are drawn again while their files stay as they are.
fn drawn(all: Vec<Mutant>, sample: usize, draw: u64) -> Vec<(u32, Mutant)> {
    let mut ranked: Vec<_> =
        (0..all.len()).map(|at| (xxh3_64_with_seed(all[at].line().as_bytes(), draw), at)).collect();
    ranked.sort_unstable();
    let chosen: BTreeSet<usize> = ranked.into_iter().take(sample).map(|(_, at)| at).collect();
    let kept = all.into_iter().enumerate().filter(|(at, _)| chosen.contains(at));
    (0..).zip(kept.map(|(_, mutant)| mutant)).collect()
}

/// What became of a mutant.
enum Fate {
    /// Its module's own tests noticed it.
    Tests,
    /// They did not, or were not asked, and the search found this.
    Search(Found),
}

/// Builds a copy with all of them in it, without those that no compiler takes.
fn build(tree: &Path, files: &Files, mutants: &mut Vec<(u32, Mutant)>) -> Result<Scratch, String> {
    let scratch = Scratch::new(tree, "mutants");
    loop {
        let mut changed = files.clone();
        let mut written = BTreeMap::new();
        for (file, text) in &mut changed {
            let of_file = mutants.iter().filter(|(_, mutant)| mutant.file == *file);
            let of_file: Vec<_> = of_file.map(|(number, mutant)| (*number, &mutant.site)).collect();
            if !of_file.is_empty() {
                let new = Written::new(text, &of_file);
                text.clone_from(&new.text);
                written.insert(file.clone(), new);
            }
        }
        scratch.write(changed)?;
        let checked = scratch.cargo_simulator("check").arg("--message-format=json").output();
        let checked = checked.map_err(|error| format!("cargo cannot be started: {error}"))?;
        if checked.status.success() {
            scratch.run("build")?;
            return Ok(scratch);
        }
        let rejected = rejected(&String::from_utf8_lossy(&checked.stdout), &written);
        if rejected.is_empty() {
            // It says why, for a person.
            scratch.run("check")?;
            return Err("the scratch copy does not build, and no mutant is at fault".to_owned());
        }
        eprintln!("{} of them do not compile", rejected.len());
        mutants.retain(|(number, _)| !rejected.contains(number));
    }
}

/// A line of what cargo prints with `--message-format=json`, as far as it matters here.
#[derive(Deserialize)]
struct Line {
    message: Option<Diagnostic>,
}

#[derive(Deserialize)]
struct Diagnostic {
    level: String,
    spans: Vec<Span>,
}

#[derive(Deserialize)]
struct Span {
    file_name: String,
    byte_start: usize,
    byte_end: usize,
    is_primary: bool,
}

/// The mutants that the compiler's errors are about.
fn rejected(messages: &str, written: &BTreeMap<String, Written>) -> BTreeSet<u32> {
    let lines = messages.lines().filter_map(|line| serde_json::from_str::<Line>(line).ok());
    let errors = lines.filter_map(|line| line.message).filter(|message| message.level == "error");
    let mut rejected = BTreeSet::new();
    for mut error in errors {
        // Where it shows comes first, then what it has to do with.
        error.spans.sort_by_key(|span| !span.is_primary);
        let mutant = |span: &Span| written.get(&span.file_name)?.mutant_at(&(span.byte_start..span.byte_end));
        if let Some(mutant) = error.spans.iter().find_map(mutant) {
            rejected.insert(mutant);
            continue;
        }
        // What is missed may be a statement that is left out somewhere between what the error shows.
        let Some(file) = error.spans.first().map(|span| span.file_name.clone()) else { continue };
        let spans = || error.spans.iter().filter(|span| span.file_name == file);
        let from = spans().map(|span| span.byte_start).min().unwrap_or_default();
        let to = spans().map(|span| span.byte_end).max().unwrap_or_default();
        rejected.extend(written.get(&file).into_iter().flat_map(|written| written.mutants_in(from..to)));
    }
    rejected
}

fn told(fate: Result<&Fate, &String>) -> String {
    match fate {
        Err(problem) => problem.clone(),
        Ok(Fate::Tests) => "caught by its own tests".to_owned(),
        Ok(Fate::Search(Found::Nothing)) => "LIVES".to_owned(),
        Ok(Fate::Search(Found::Failure { after, broken, text, .. })) => {
            format!("caught after {after} seeds by {}: {text}", broken.join(", "))
        }
    }
}

/// How many of each directory were noticed, and which ones were not.
fn score(mutants: &[(&Mutant, &Fate)], found: usize, seeds: &Range<u64>) -> String {
    let mut directories: BTreeMap<&str, [usize; 3]> = BTreeMap::new();
    let mut living = String::new();
    for (mutant, fate) in mutants {
        let directory = mutant.file.rsplit_once('/').map_or("", |(directory, _)| directory);
        let [all, by_tests, by_search] = directories.entry(directory).or_default();
        *all += 1;
        match fate {
            Fate::Tests => *by_tests += 1,
            Fate::Search(Found::Failure { .. }) => *by_search += 1,
            Fate::Search(Found::Nothing) => living.push_str(&format!("  {}\n", mutant.line())),
        }
    }
    let mut text = String::from("| code | mutants | caught by its own tests | by the search |\n|---|---|---|---|\n");
    let mut caught = 0;
    for (directory, [all, by_tests, by_search]) in &directories {
        text.push_str(&format!("| `{directory}` | {all} | {by_tests} | {by_search} |\n"));
        caught += by_tests + by_search;
    }
    let (tried, share) = (mutants.len(), 100 * caught / mutants.len().max(1));
    text.push_str(&format!(
        "\n{caught} of {tried} mutants ({share} %) are caught, the search's within seeds {}..{}, out of {found} that there are.\n",
        seeds.start, seeds.end
    ));
    if !living.is_empty() {
        text.push_str(&format!("These live:\n{living}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mutant(file: &str, text: &str, at: usize) -> Mutant {
        Mutant { file: file.to_owned(), line: 1, site: find::sites(text).unwrap().remove(at) }
    }

    #[test]
    fn a_sample_stays_the_same_while_other_files_change() {
        let text = "fn f(a: u32) -> bool { a < 3 }";
        let all = |files: &[&str]| -> Vec<Mutant> {
            files.iter().flat_map(|file| (0..4).map(|at| mutant(file, text, at))).collect()
        };
        let lines = |drawn: Vec<(u32, Mutant)>| drawn.iter().map(|(_, mutant)| mutant.line()).collect::<Vec<_>>();
        let few = lines(drawn(all(&["a.rs", "b.rs"]), 4, 0));
        assert_eq!(few.len(), 4);
        assert_eq!(few, lines(drawn(all(&["a.rs", "b.rs"]), 4, 0)));
        assert!((1..9).any(|draw| few != lines(drawn(all(&["a.rs", "b.rs"]), 4, draw))));
        let more = lines(drawn(all(&["a.rs", "b.rs", "c.rs"]), 12, 0));
        assert!(few.iter().all(|line| more.contains(line)));
    }

    #[test]
    fn the_compiler_names_the_mutant_that_it_rejects() {
        let text = "fn f(a: u32) -> bool { a < 3 }";
        let site = mutant("a.rs", text, 2).site;
        let written = Written::new(text, &[(7, &site)]);
        let at = written.text.find("a <= 3").unwrap();
        let error = |level: &str, at: usize| {
            format!(
                r#"{{"reason":"compiler-message","message":{{"level":"{level}","spans":[
                {{"file_name":"a.rs","byte_start":{at},"byte_end":{},"is_primary":true}}]}}}}"#,
                at + 2
            )
            .replace('\n', "")
        };
        let written = BTreeMap::from([("a.rs".to_owned(), written)]);
        assert_eq!(rejected(&error("error", at), &written), BTreeSet::from([7]));
        assert_eq!(rejected(&error("warning", at), &written), BTreeSet::new());
        assert_eq!(rejected(&error("error", 0), &written), BTreeSet::new());
    }

    #[test]
    fn the_score_names_who_lives() {
        let one = mutant("src/x/a.rs", "fn f(a: u32) -> bool { a < 3 }", 0);
        let caught = Found::Failure { after: 1, seed: 0, broken: vec!["once".to_owned()], text: String::new() };
        let fates = [Fate::Search(caught), Fate::Search(Found::Nothing), Fate::Tests, Fate::Tests];
        let text = score(&fates.iter().map(|fate| (&one, fate)).collect::<Vec<_>>(), 9, &(0..20));
        assert!(text.contains("| `src/x` | 4 | 2 | 1 |\n\n3 of 4 mutants (75 %) are caught"), "{text}");
        assert!(text.ends_with("These live:\n  src/x/a.rs:1: `f` returns true at once\n"), "{text}");
    }
}
