//! `restante context`: manages the stored servers and credentials of client commands.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use restante_proto::Name;
use serde::Serialize;
use serde_json::json;

use crate::common::connection::ConnectArgs;
use crate::common::contexts::{self, Contexts};
use crate::common::failure::{Exit, Failure};
use crate::common::output::{Output, print_stderr};
use crate::common::table::{Align, render};
use crate::common::{files, secrets, stats};

/// Store and choose the servers, TLS settings and credentials of client commands.
///
/// A context describes one cluster and one user. Commands use the current context, or the one that --context names.
/// Flags and environment variables override its settings. The current context is ignored if --servers names a server that
/// is not in it.
///
/// Contexts are stored in ~/.config/restante/contexts.toml, or in the file that RESTANTE_CONTEXTS names. Only its owner may
/// have access to it.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante context import admin.toml                        the file that `restante init` wrote
  restante context set prod --servers db1:8080 --ca ca.pem
  restante context set prod --token-stdin < token.txt
  restante context use prod
  restante --context staging status")]
pub struct Context {
    #[command(subcommand)]
    command: Command,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the contexts
    List,
    /// Show a context, without its token
    Show {
        /// Context name [default: the one that commands would use]
        name: Option<String>,
    },
    /// Make a context the current one
    Use {
        /// Context name
        name: String,
    },
    /// Create a context from the connection flags, or change those of its settings that are given
    Set {
        /// Context name
        name: Name,
        /// Read an API token or a JWT from stdin, and store it
        #[arg(long)]
        token_stdin: bool,
        /// Remove these settings
        #[arg(long, value_name = "SETTINGS", value_delimiter = ',')]
        unset: Vec<Setting>,
    },
    /// Delete a context. Its token stays valid; `restante logout` revokes it
    Delete {
        /// Context name
        name: String,
    },
    /// Add the contexts of another file, and switch to its current one
    Import {
        /// A contexts file. The certificates that it names must stay where they are
        file: PathBuf,
        /// Replace contexts of the same name
        #[arg(long)]
        replace: bool,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Setting {
    /// TLS, with the CA and the client certificate
    Tls,
    Ca,
    /// The client certificate and its key
    Cert,
    /// The token or the token file
    Token,
    Namespace,
    AllowPlaintext,
}

/// A context without its token, as printed by `--json`.
#[derive(Serialize)]
struct View<'a> {
    name: &'a str,
    current: bool,
    servers: &'a [String],
    tls: bool,
    ca: Option<String>,
    cert: Option<String>,
    key: Option<String>,
    allow_plaintext: bool,
    namespace: Option<&'a str>,
    has_token: bool,
    token_file: Option<String>,
}

impl<'a> View<'a> {
    fn new(contexts: &'a Contexts, name: &'a str) -> Result<Self, Failure> {
        let context = contexts.get(name)?;
        let text = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        Ok(Self {
            name,
            current: contexts.current.as_deref() == Some(name),
            servers: &context.servers,
            tls: context.uses_tls(),
            ca: text(&context.ca),
            cert: text(&context.cert),
            key: text(&context.key),
            allow_plaintext: context.allow_plaintext,
            namespace: context.namespace.as_deref(),
            has_token: context.token.is_some(),
            token_file: text(&context.token_file),
        })
    }

    fn credentials(&self) -> &'static str {
        match (&self.token_file, self.has_token, &self.cert) {
            (Some(_), ..) => "token file",
            (None, true, _) => "token",
            (None, false, Some(_)) => "certificate",
            (None, false, None) => "none",
        }
    }

    fn text(&self) -> String {
        let lines = [
            ("servers", Some(self.servers.join(","))),
            ("TLS", Some(yes_or_no(self.tls))),
            ("CA", self.ca.clone()),
            ("certificate", self.cert.clone()),
            ("key", self.key.clone()),
            ("plain text", self.allow_plaintext.then(|| "allowed".to_owned())),
            ("namespace", self.namespace.map(str::to_owned)),
            ("credentials", Some(self.credentials().to_owned())),
            ("token file", self.token_file.clone()),
        ];
        let lines: Vec<_> = lines.into_iter().filter_map(|(label, value)| Some((label, value?))).collect();
        stats::describe(&format!("context {}{}", self.name, if self.current { " (current)" } else { "" }), &lines)
    }
}

fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

impl Context {
    pub fn run(&self, flags: &ConnectArgs) -> Result<(), Failure> {
        let output = Output { json: self.json };
        match &self.command {
            Command::List => {
                let contexts = Contexts::load()?;
                let views = contexts.contexts.keys().map(|name| View::new(&contexts, name));
                let views = views.collect::<Result<Vec<_>, _>>()?;
                output.print(&json!({ "contexts": views }), |_| list(&views))
            }
            Command::Show { name } => {
                let contexts = Contexts::load()?;
                let name = name.as_deref().or(flags.context_name(&contexts)).ok_or_else(no_context)?;
                output.print(&View::new(&contexts, name)?, View::text)
            }
            Command::Use { name } => {
                Contexts::update(|contexts| {
                    contexts.get(name)?;
                    contexts.current = Some(name.clone());
                    Ok(())
                })?;
                output.print(&json!({ "action": "selected", "context": name }), |_| format!("using context {name}"))
            }
            Command::Set { name, token_stdin, unset } => {
                let contexts = set(flags, name, *token_stdin, unset)?;
                output.print(&View::new(&contexts, name)?, View::text)
            }
            Command::Delete { name } => {
                Contexts::update(|contexts| {
                    contexts.get(name)?;
                    contexts.contexts.remove(name);
                    contexts.current.take_if(|current| current == name);
                    Ok(())
                })?;
                output.print(&json!({ "action": "deleted", "context": name }), |_| format!("deleted context {name}"))
            }
            Command::Import { file, replace } => import(file, *replace, output),
        }
    }
}

/// The failure of a command that needs a context when none is selected.
pub fn no_context() -> Failure {
    Failure::new(Exit::Usage, "no context is selected").hint("Pass --context, or run `restante context use NAME`.")
}

fn set(flags: &ConnectArgs, name: &str, token_stdin: bool, unset: &[Setting]) -> Result<Contexts, Failure> {
    let token = token_stdin.then(secrets::token_from_stdin).transpose()?;
    Contexts::update(|contexts| {
        let mut context = flags.apply_to(contexts.contexts.remove(name).unwrap_or_default());
        for setting in unset {
            remove(&mut context, *setting);
        }
        if token.is_some() {
            context.forget_token();
            context.token = token;
        }
        flags.connection(&context)?;
        contexts.put(name, context);
        Ok(contexts.clone())
    })
}

fn remove(context: &mut contexts::Context, setting: Setting) {
    match setting {
        Setting::Tls => {
            context.tls = false;
            context.ca = None;
            context.cert = None;
            context.key = None;
        }
        // Removing a file must not turn TLS off.
        Setting::Ca => {
            context.tls = context.uses_tls();
            context.ca = None;
        }
        Setting::Cert => {
            context.tls = context.uses_tls();
            context.cert = None;
            context.key = None;
        }
        Setting::Token => context.forget_token(),
        Setting::Namespace => context.namespace = None,
        Setting::AllowPlaintext => context.allow_plaintext = false,
    }
}

fn import(file: &Path, replace: bool, output: Output) -> Result<(), Failure> {
    let imported = Contexts::read(file)?;
    if imported.contexts.is_empty() {
        return Err(Failure::new(Exit::Usage, format!("{} has no contexts", file.display())));
    }
    if files::is_shared(file) && imported.contexts.values().any(|context| context.token.is_some()) {
        print_stderr(&format!("warning: other users have access to {}, which holds a token", file.display()));
    }
    let current = Contexts::update(|contexts| {
        for (name, context) in &imported.contexts {
            if !replace && contexts.contexts.get(name).is_some_and(|existing| existing != context) {
                return Err(Failure::new(Exit::Usage, format!("a different context named {name} exists"))
                    .hint("Pass --replace, or rename the context in the imported file."));
            }
            contexts.put(name, context.clone());
        }
        if let Some(name) = imported.current.clone().filter(|name| imported.contexts.contains_key(name)) {
            contexts.current = Some(name);
        }
        Ok(contexts.current.clone().unwrap_or_default())
    })?;
    let names: Vec<&str> = imported.contexts.keys().map(String::as_str).collect();
    let done = json!({ "action": "imported", "contexts": names, "current": current });
    output.print(&done, |_| format!("imported {}; using context {current}", names.join(", ")))
}

fn list(views: &[View<'_>]) -> String {
    if views.is_empty() {
        return "no contexts; create one with `restante context set` or `restante login`".to_owned();
    }
    let row = |view: &View<'_>| {
        [
            if view.current { "*" } else { "" }.to_owned(),
            view.name.to_owned(),
            view.servers.join(","),
            yes_or_no(view.tls),
            view.credentials().to_owned(),
            view.namespace.unwrap_or("-").to_owned(),
        ]
    };
    let columns = ["", "CONTEXT", "SERVERS", "TLS", "CREDENTIALS", "NAMESPACE"].map(|title| (title, Align::Left));
    render(columns, &views.iter().map(row).collect::<Vec<_>>())
}
