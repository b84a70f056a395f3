//! Reads the `connection` sections of a `mosquitto.conf`.

use std::path::{Path, PathBuf};

use super::Problem;
use crate::common::failure::Failure;
use crate::common::files;

/// One line of a file. It has no `Debug`, because its value may be a password.
pub struct Setting {
    file: PathBuf,
    line: usize,
    pub key: String,
    pub value: String,
}

impl Setting {
    pub fn problem(&self, message: impl ToString) -> Problem {
        Problem::new(Some(&self.file), Some(self.line), message.to_string())
    }

    /// The words of the value. One in double quotes may be empty or contain spaces.
    pub fn words(&self) -> Vec<&str> {
        let mut words = Vec::new();
        let mut rest = self.value.as_str();
        while !rest.is_empty() {
            let quoted = rest.strip_prefix('"').and_then(|rest| rest.split_once('"'));
            let (word, after) = quoted.or_else(|| rest.split_once([' ', '\t'])).unwrap_or((rest, ""));
            words.push(word);
            rest = after.trim_start();
        }
        words
    }
}

/// A `connection` line, and all that follow it until the next. Settings of the broker may be among them.
pub struct Section {
    pub start: Setting,
    pub settings: Vec<Setting>,
}

impl Section {
    /// The last line with this key.
    pub fn get(&self, key: &str) -> Option<&Setting> {
        self.settings.iter().rfind(|setting| setting.key == key)
    }

    pub fn value(&self, key: &str) -> Option<&str> {
        self.get(key).map(|setting| setting.value.as_str())
    }

    pub fn all(&self, key: &str) -> impl Iterator<Item = &Setting> {
        self.settings.iter().filter(move |setting| setting.key == key)
    }
}

/// The settings of one file, with the current names of their keys.
pub fn parse(file: &Path, text: &str) -> Vec<Setting> {
    let lines = (1..).zip(text.lines().map(str::trim)).filter(|(_, text)| !text.is_empty() && !text.starts_with('#'));
    let settings = lines.map(|(line, text)| {
        let (key, value) = text.split_once([' ', '\t']).unwrap_or((text, ""));
        let key = match key {
            "addresses" => "address".to_owned(),
            "clientid" | "username" | "password" => format!("remote_{key}"),
            _ => key.to_owned(),
        };
        Setting { file: file.to_owned(), line, key, value: value.trim_start().to_owned() }
    });
    settings.collect()
}

pub fn sections(settings: Vec<Setting>) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    for setting in settings {
        match sections.last_mut() {
            _ if setting.key == "connection" => sections.push(Section { start: setting, settings: Vec::new() }),
            Some(section) => section.settings.push(setting),
            None => {}
        }
    }
    sections
}

/// Reads a file, and those of its `include_dir` lines. As in Mosquitto, an included file includes no further ones.
pub fn read(file: &Path, problems: &mut Vec<Problem>) -> Result<Vec<Section>, Failure> {
    let read_file = |file: &Path| files::read(file).map(|bytes| parse(file, &String::from_utf8_lossy(&bytes)));
    let mut settings = Vec::new();
    for setting in read_file(file)? {
        if setting.key != "include_dir" {
            settings.push(setting);
            continue;
        }
        match included_files(Path::new(&setting.value)) {
            Ok(included) => {
                for file in included {
                    settings.extend(read_file(&file)?);
                }
            }
            Err(error) => problems.push(setting.problem(format!("cannot read {}: {error}", setting.value))),
        }
    }
    Ok(sections(settings))
}

fn included_files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = directory.read_dir()?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
    paths.sort_by_key(|path| (path.to_string_lossy().to_lowercase(), path.clone()));
    Ok(paths)
}
