//! The contexts file: named sets of servers, TLS settings and credentials for client commands.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use restante_proto::Name;
use restante_proto::security::auth::Secret;
use serde::{Deserialize, Serialize};

use crate::common::failure::{Exit, Failure};
use crate::common::{files, values};

/// The contents of a contexts file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Contexts {
    /// The context that commands use without `--context`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    pub contexts: BTreeMap<String, Context>,
}

/// How to reach one cluster as one user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Context {
    pub servers: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_plaintext: bool,
    pub namespace: Option<Name>,
    pub token: Option<Secret>,
    /// `restante login` created the token, so no other copy of it exists.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub from_login: bool,
    pub token_file: Option<PathBuf>,
}

impl Context {
    pub fn uses_tls(&self) -> bool {
        self.tls || self.ca.is_some() || self.cert.is_some()
    }

    pub fn forget_token(&mut self) {
        self.token = None;
        self.from_login = false;
        self.token_file = None;
    }

    /// Makes the paths absolute, so that they stay valid in another file or working directory.
    pub fn resolve_paths(&mut self, base: &Path) {
        for path in [&mut self.ca, &mut self.cert, &mut self.key, &mut self.token_file].into_iter().flatten() {
            let joined = base.join(&*path);
            *path = std::path::absolute(&joined).unwrap_or(joined);
        }
    }
}

/// The location of the user's contexts file, unless the environment names no home.
fn location() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let config = || variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    variable("RESTANTE_CONTEXTS").or_else(|| Some(config()?.join("restante/contexts.toml")))
}

impl Contexts {
    /// Reads the user's contexts file, which need not exist. Fails if other users have access to it.
    pub fn load() -> Result<Self, Failure> {
        // The default file may hold more powerful credentials than the one that was meant.
        if std::env::var_os("RESTANTE_CONTEXTS").is_some_and(|path| path.is_empty()) {
            return Err(Failure::new(Exit::Usage, "RESTANTE_CONTEXTS is empty")
                .hint("Set it to the path of a contexts file, or unset it to use the default one."));
        }
        let Some(path) = location().filter(|path| path.exists()) else { return Ok(Self::default()) };
        if files::is_shared(&path) {
            let path = path.display();
            return Err(Failure::new(
                Exit::Usage,
                format!("other users have access to {path}, which holds credentials"),
            )
            .hint(format!("Run `chmod 600 {path}`, and revoke its tokens if others may have read them.")));
        }
        Self::read(&path)
    }

    /// Reads any contexts file. Its paths are relative to its directory.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let mut contexts = Self::parse(&files::read_text(path)?).map_err(|error| {
            Failure::new(Exit::Usage, format!("{} is not a valid contexts file: {error}", path.display()))
        })?;
        for context in contexts.contexts.values_mut() {
            context.resolve_paths(path.parent().unwrap_or(Path::new("")));
        }
        Ok(contexts)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let contexts: Self = toml::from_str(text).map_err(|error| {
            // The parser's own rendering quotes the line, and its message a misplaced value. Either may be a token.
            let line =
                error.span().and_then(|span| text.get(..span.start)).map_or(0, |text| text.matches('\n').count());
            let message = error.message();
            let message = match (message.split_once('"'), message.rsplit_once('"')) {
                (Some((before, _)), Some((_, after))) => format!("{}{after}", before.trim_end()),
                _ => message.to_owned(),
            };
            format!("line {}: {message}", line + 1)
        })?;
        for (name, context) in &contexts.contexts {
            for server in &context.servers {
                values::address(server).map_err(|error| format!("context {name}: {error}"))?;
            }
        }
        Ok(contexts)
    }

    /// Changes the user's contexts file atomically. Concurrent commands take turns.
    pub fn update<T>(change: impl FnOnce(&mut Self) -> Result<T, Failure>) -> Result<T, Failure> {
        let path = location().ok_or_else(|| {
            Failure::new(Exit::Usage, "there is no place for the contexts file").hint("Set HOME or RESTANTE_CONTEXTS.")
        })?;
        // Replace the target of a symbolic link, not the link.
        let path = path.canonicalize().unwrap_or(path);
        let _lock = files::lock_directory_of(&path)?;
        let mut contexts = Self::load()?;
        let result = change(&mut contexts)?;
        let text = toml::to_string(&contexts)
            .map_err(|error| Failure::new(Exit::Usage, format!("cannot store the context: {error}")))?;
        files::replace(&path, &text, files::Access::Owner)?;
        Ok(result)
    }

    pub fn get(&self, name: &str) -> Result<&Context, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            Failure::new(Exit::Usage, format!("there is no context named {name}"))
                .hint("List the contexts with `restante context list`, or create one with `restante context set`.")
        })
    }

    /// Stores a context. It becomes the current one if there is none.
    pub fn put(&mut self, name: &str, context: Context) {
        self.contexts.insert(name.to_owned(), context);
        self.current.get_or_insert_with(|| name.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_round_trips_and_debug_output_hides_the_token() {
        let text = "current = \"x\"\n\n[contexts.x]\nservers = [\"h:1\"]\nca = \"ca.pem\"\ntoken = \"hunter2\"\n";
        let contexts = Contexts::parse(text).unwrap();
        assert_eq!(toml::to_string(&contexts).unwrap(), text);
        assert!(contexts.get("x").unwrap().uses_tls() && !format!("{contexts:?}").contains("hunter2"));
    }

    #[test]
    fn errors_name_the_line_and_never_quote_a_token() {
        for line in ["token = \"hunter2", "token = hunter2", "tls = \"hunter2\"", "tokn = \"hunter2\""] {
            let error = Contexts::parse(&format!("[contexts.x]\n{line}\n")).unwrap_err();
            assert!(error.starts_with("line 2: ") && !error.contains("hunter2"), "{error}");
        }
    }
}
