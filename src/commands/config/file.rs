//! Parses and validates the TOML config file, whose keys are the long flag names.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::schema::Setting;
use crate::commands::serve::fields::{self, Syntax};
use crate::commands::serve::{listeners, remotes};
use crate::common::failure::{Exit, Failure};

/// The settings that a file gives as an array of tables, such as `[[listener]]`.
const TABLE_SETTINGS: [&Syntax; 2] = [&listeners::SYNTAX, &remotes::SYNTAX];

fn table_syntax(name: &str) -> Option<&'static Syntax> {
    TABLE_SETTINGS.into_iter().find(|syntax| syntax.setting == name)
}

/// A validated config file.
#[derive(Debug, Clone, Default)]
pub struct File {
    /// The path as the user gave it.
    pub path: String,
    /// Each setting's value in flag syntax, and its line number.
    pub values: BTreeMap<String, (String, usize)>,
}

/// An error at a location in a config file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Starts at 1.
    pub line: usize,
    /// In characters, starting at 1.
    pub column: usize,
    pub text: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.line, self.column, self.text)
    }
}

impl File {
    /// Reads and validates a config file, and resolves paths against its directory. The failure lists every error found.
    pub fn read(path: &Path, settings: &[Setting]) -> Result<Self, Failure> {
        let text = crate::common::files::read_text(path)?;
        let shown = path.display().to_string();
        let mut values = parse(&text, settings).map_err(|problems| failure(&shown, &problems))?;
        for setting in settings.iter().filter(|setting| setting.is_path) {
            if let (Some((value, _)), Some(directory)) = (values.get_mut(&setting.name), path.parent()) {
                *value = directory.join(&*value).display().to_string();
            }
        }
        for syntax in TABLE_SETTINGS {
            if let (Some((value, _)), Some(directory)) = (values.get_mut(syntax.setting), path.parent()) {
                *value = syntax.resolve_paths(value, directory);
            }
        }
        Ok(Self { path: shown, values })
    }

    /// Returns the values without their line numbers.
    pub fn values(&self) -> BTreeMap<String, String> {
        self.values.iter().map(|(name, (value, _))| (name.clone(), value.clone())).collect()
    }
}

fn failure(path: &str, problems: &[Problem]) -> Failure {
    let lines: Vec<String> = problems.iter().map(|problem| format!("{path}:{problem}")).collect();
    let errors = if lines.len() == 1 { "1 error".to_owned() } else { format!("{} errors", lines.len()) };
    Failure::new(Exit::Usage, format!("{path} has {errors}")).hint(lines.join("\n"))
}

/// Parses TOML into values and their line numbers, or returns all errors in file order.
pub fn parse(text: &str, settings: &[Setting]) -> Result<BTreeMap<String, (String, usize)>, Vec<Problem>> {
    let at = |offset: usize, what: String| {
        let (line, column) = line_and_column(text, offset);
        Problem { line, column, text: what }
    };
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut problems: Vec<Problem> = Vec::new();
    problems.extend(errors.iter().map(|e| at(e.span().map_or(0, |span| span.start), e.message().to_owned())));
    let mut values = BTreeMap::new();
    // After a syntax error the recovered table is unreliable, so its keys are not validated.
    for (key, value) in table.get_ref().iter().filter(|_| errors.is_empty()) {
        let name = key.get_ref().as_ref();
        let Some(setting) = settings.iter().find(|setting| setting.name == name) else {
            problems.push(at(key.span().start, unknown_key_message(name, value.get_ref().is_table(), settings)));
            continue;
        };
        if let Some(syntax) = table_syntax(name)
            && let DeValue::Array(items) = value.get_ref()
        {
            let found = Vec::from_iter(items.iter().filter_map(|item| table_problem(syntax, item, settings)));
            if !found.is_empty() {
                problems.extend(found.into_iter().map(|(offset, what)| at(offset, what)));
                continue;
            }
        }
        let converted = to_flag_value(setting, value).and_then(|value| setting.check(&value).map(|()| value));
        match converted {
            Ok(converted) => {
                drop(values.insert(name.to_owned(), (converted, line_and_column(text, key.span().start).0)))
            }
            Err(what) => problems.push(at(value.span().start, what)),
        }
    }
    problems.sort_by_key(|problem| (problem.line, problem.column));
    if problems.is_empty() { Ok(values) } else { Err(problems) }
}

/// Converts a TOML value to the string that the equivalent flag accepts.
fn to_flag_value(setting: &Setting, value: &Spanned<DeValue<'_>>) -> Result<String, String> {
    let Setting { name, is_switch, .. } = setting;
    match value.get_ref() {
        DeValue::Boolean(on) if *is_switch => Ok(on.to_string()),
        _ if *is_switch => Err(format!("{name} must be true or false")),
        DeValue::Boolean(_) => Err(format!("{name} does not accept true or false")),
        DeValue::Array(items) if let Some(syntax) = table_syntax(name) => {
            Ok(items.iter().map(|item| table(syntax, item.get_ref())).collect::<Result<Vec<_>, _>>()?.join(";"))
        }
        single if let Some(syntax) = table_syntax(name) => table(syntax, single),
        DeValue::Array(items) => {
            let items = items.iter().map(|item| scalar(name, item.get_ref())).collect::<Result<Vec<_>, _>>()?;
            Ok(items.join(","))
        }
        DeValue::Table(entries) => {
            let entry = |(key, value): (&Spanned<_>, &Spanned<DeValue<'_>>)| {
                let key: &std::borrow::Cow<'_, str> = key.get_ref();
                Ok::<_, String>(format!("{key}={}", scalar(name, value.get_ref())?))
            };
            Ok(entries.iter().map(entry).collect::<Result<Vec<_>, _>>()?.join(","))
        }
        other => scalar(name, other),
    }
}

/// The first error in one table of a setting, and its byte offset.
fn table_problem(syntax: &Syntax, item: &Spanned<DeValue<'_>>, settings: &[Setting]) -> Option<(usize, String)> {
    let setting = syntax.setting;
    if let DeValue::Table(entries) = item.get_ref() {
        for key in entries.keys() {
            let name: &str = key.get_ref();
            if !syntax.is_key(name) && settings.iter().any(|setting| setting.name == name) {
                let advice = format!("move it above the first [[{setting}]] and any other section");
                return Some((key.span().start, format!("{name} is a setting of the server; {advice}")));
            }
        }
    }
    let error = table(syntax, item.get_ref()).and_then(|text| (syntax.check)(&text)).err()?;
    Some((item.span().start, format!("in this {setting}: {error}")))
}

/// Converts one table of a setting to the syntax of its flag.
fn table(syntax: &Syntax, value: &DeValue<'_>) -> Result<String, String> {
    let DeValue::Table(entries) = value else { return scalar(syntax.setting, value) };
    let mut pairs = Vec::new();
    for (key, value) in entries.iter() {
        let key: &str = key.get_ref();
        let values = match value.get_ref() {
            DeValue::Boolean(on) => vec![on.to_string()],
            DeValue::Array(items) => items.iter().map(|item| scalar(key, item.get_ref())).collect::<Result<_, _>>()?,
            other => vec![scalar(key, other)?],
        };
        let values = if syntax.repeated_keys.contains(&key) { values } else { vec![values.join("+")] };
        pairs.extend(values.iter().map(|value| format!("{key}={}", fields::escape(value))));
    }
    Ok(pairs.join(","))
}

fn scalar(name: &str, value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map(|number| number.to_string())
            .map_err(|error| format!("{name}: {error}")),
        DeValue::Float(number) => Ok(number.as_str().to_owned()),
        other => Err(format!("{name} must be a string or a number, not a {}", other.type_str())),
    }
}

fn unknown_key_message(name: &str, is_table: bool, settings: &[Setting]) -> String {
    let what = if is_table { "unknown section" } else { "unknown setting" };
    match nearest(name, settings.iter().map(|setting| setting.name.as_str())) {
        Some(near) => format!("{what} {name:?}; did you mean {near:?}?"),
        None => format!("{what} {name:?}; `restante config example` lists all settings"),
    }
}

/// Returns the closest known name, if it is within a small edit distance.
pub fn nearest<'a>(name: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let wanted = name.to_ascii_lowercase().replace('_', "-");
    let rated = names.map(|known| (strsim::damerau_levenshtein(&wanted, known), known));
    rated.min().filter(|(distance, known)| *distance <= (known.len() / 3).max(1)).map(|(_, known)| known)
}

/// Converts a byte offset to a 1-based line and column.
fn line_and_column(text: &str, offset: usize) -> (usize, usize) {
    let before = text.get(..offset).unwrap_or(text);
    let line_begins = before.rfind('\n').map_or(0, |at| at + 1);
    (before.matches('\n').count() + 1, before[line_begins..].chars().count() + 1)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::super::schema;
    use super::*;
    use crate::cli::Arguments;

    fn parsed(text: &str) -> Result<BTreeMap<String, (String, usize)>, Vec<String>> {
        let settings = schema::settings(&Arguments::command());
        parse(text, &settings).map_err(|problems| problems.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn values_convert_to_flag_syntax() {
        let text = "heartbeat = \"50ms\"\nconnections = 7\ninsecure = true\nsegment = \"64MiB\"\nclients = 0x10\n\
                    servers = [\"h:1\", \"h:2\"]\nports = [1, 2]\n[cluster]\na = \"h:1\"\nb = \"h:2\"\n";
        let values = parsed(text).unwrap();
        let value = |name: &str| values[name].0.as_str();
        assert_eq!([value("heartbeat"), value("connections"), value("insecure")], ["50ms", "7", "true"]);
        assert_eq!([value("servers"), value("ports"), value("cluster")], ["h:1,h:2", "1,2", "a=h:1,b=h:2"]);
        assert_eq!(value("clients"), "16");
        assert_eq!(values["segment"].1, 4);
    }

    #[test]
    fn listener_tables_convert_to_flag_syntax() {
        let text =
            "[[listener]]\naddress = 1\nplaintext = true\n[[listener]]\naddress = 2\nprotocols = ['mqtt', 'http']";
        assert_eq!(parsed(text).unwrap()["listener"].0, "address=1,plaintext=true;address=2,protocols=mqtt+http");
    }

    #[test]
    fn remote_tables_repeat_the_keys_of_their_lists() {
        let text = "[[remote]]\nallow = 'a,b'\nname = 'hub'\nurl = ['mqtt://a', 'mqtt://b']";
        assert_eq!(parsed(text).unwrap()["remote"].0, "allow=a%2Cb,name=hub,url=mqtt://a,url=mqtt://b");
    }

    #[test]
    fn all_errors_are_reported_with_line_and_column() {
        let problems = parsed("hartbeat = \"1s\"\n  heartbeat = 50\nlog_format = \"human\"\ninsecure = 1\n[zebra]\n");
        let problems = problems.unwrap_err();
        assert_eq!(problems.len(), 5, "{problems:#?}");
        assert_eq!(problems[0], "1:1: unknown setting \"hartbeat\"; did you mean \"heartbeat\"?");
        assert!(problems[1].starts_with("2:15: ") && problems[1].contains("include a unit"), "{problems:#?}");
        assert!(problems[2].starts_with("3:1: ") && problems[2].contains("did you mean \"log-format\"?"));
        assert_eq!(problems[3], "4:12: insecure must be true or false");
        assert!(problems[4].starts_with("5:2: unknown section \"zebra\"; `restante config example`"));
        assert!(
            parsed("log-format = \"xml\"").unwrap_err()[0].contains("human, json"),
            "the error lists the valid values"
        );
    }

    #[test]
    fn syntax_errors_are_reported_with_line_and_column() {
        assert!(parsed("name = \"a\"\nname = \"b\"\n").unwrap_err()[0].starts_with("2:1: "), "set twice");
        assert!(parsed("\nname = \n").unwrap_err()[0].starts_with("2:"), "{:?}", parsed("\nname = \n"));
        assert!(parsed("when = 2020-01-01").is_err());
        assert!(parsed("name = 2020-01-01").unwrap_err()[0].contains("must be a string or a number"));
    }

    #[test]
    fn only_similar_names_are_suggested() {
        let names = ["heartbeat", "data", "name"];
        assert_eq!(nearest("Heart_beat", names.into_iter()), Some("heartbeat"));
        assert_eq!(nearest("dta", names.into_iter()), Some("data"));
        assert_eq!(nearest("quorum", names.into_iter()), None);
    }

    #[test]
    fn each_listener_reports_its_own_error() {
        let text = "[[listener]]\naddress = 1\n[[listener]]\naddress = 2\nprotocols = ['websockets']\n\
                    [[listener]]\naddress = 3\nheartbeat = '1s'";
        let problems = parsed(text).unwrap_err();
        assert!(problems[0].starts_with("3:1: in this listener: unknown protocol"), "{problems:#?}");
        assert!(problems[1].starts_with("8:1: heartbeat") && problems[1].contains("move it above"), "{problems:#?}");
    }
}
