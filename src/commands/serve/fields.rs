//! The syntax that `--listener` and `--remote` share: `KEY=VALUE` pairs between commas, and entries between semicolons.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// A setting whose value is a list of entries. In a config file, each entry is a table.
#[derive(Debug)]
pub struct Syntax {
    /// The name of the setting.
    pub setting: &'static str,
    /// An entry, for error messages.
    pub example: &'static str,
    /// The keys whose values are paths.
    pub path_keys: &'static [&'static str],
    /// The keys that an entry may have several times.
    pub repeated_keys: &'static [&'static str],
    pub other_keys: &'static [&'static str],
    /// Validates one value of the flag.
    pub check: fn(&str) -> Result<(), String>,
}

impl Syntax {
    fn keys(&self) -> impl Iterator<Item = &'static str> {
        self.other_keys.iter().chain(self.repeated_keys).chain(self.path_keys).copied()
    }

    /// Whether an entry can have this key.
    pub fn is_key(&self, key: &str) -> bool {
        self.keys().any(|known| known == key)
    }

    /// Splits one value of the flag into its entries. An error quotes no value, which may be a misplaced secret.
    pub fn entries<'a>(&self, text: &'a str) -> Result<Vec<Fields<'a>>, String> {
        text.split(';').filter(|entry| !entry.trim().is_empty()).map(|entry| self.fields(entry)).collect()
    }

    fn fields<'a>(&self, entry: &'a str) -> Result<Fields<'a>, String> {
        let mut fields = BTreeMap::<_, Vec<_>>::new();
        for (number, field) in (1..).zip(entry.split(',')) {
            let pair = field.trim().split_once('=');
            let (key, value) = pair
                .filter(|(key, _)| key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_')))
                .ok_or_else(|| format!("part {number} is not KEY=VALUE, as in {}", self.example))?;
            if !self.is_key(key) {
                return Err(format!("unknown key {key:?}; use {}", Vec::from_iter(self.keys()).join(", ")));
            }
            if fields.contains_key(key) && !self.repeated_keys.contains(&key) {
                return Err(format!("{key} is given twice"));
            }
            fields.entry(key).or_default().push(unescape(value));
        }
        Ok(Fields(fields))
    }

    /// Resolves the relative paths in a value of the flag against `directory`.
    pub fn resolve_paths(&self, text: &str, directory: &Path) -> String {
        let field = |field: &str| match field.trim().split_once('=') {
            Some((key, path)) if self.path_keys.contains(&key) => {
                format!("{key}={}", escape(&directory.join(unescape(path)).to_string_lossy()))
            }
            _ => field.to_owned(),
        };
        let entry = |entry: &str| entry.split(',').map(field).collect::<Vec<_>>().join(",");
        text.split(';').map(entry).collect::<Vec<_>>().join(";")
    }
}

/// The values of one entry, by key.
pub struct Fields<'a>(BTreeMap<&'a str, Vec<String>>);

impl Fields<'_> {
    pub fn all(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.all(key).first().map(String::as_str)
    }

    pub fn path(&self, key: &str) -> Option<PathBuf> {
        self.get(key).map(PathBuf::from)
    }

    pub fn switch(&self, key: &str) -> Result<bool, String> {
        self.get(key).map_or(Ok(false), |value| value.parse().map_err(|_| format!("{key} must be true or false")))
    }
}

/// Percent-encodes the separators in a value.
pub fn escape(value: &str) -> String {
    value.replace('%', "%25").replace(',', "%2C").replace(';', "%3B")
}

fn unescape(value: &str) -> String {
    value.replace("%3B", ";").replace("%2C", ",").replace("%25", "%")
}
