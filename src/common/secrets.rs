//! Reading passwords and tokens. They are never arguments, which other users can see.

use std::io::{self, IsTerminal as _, Read};
use std::path::Path;

use restante_proto::security::auth::Secret;

use crate::common::failure::{Exit, Failure};
use crate::common::files;

/// The environment variable that holds a token.
pub const TOKEN_VARIABLE: &str = "RESTANTE_TOKEN";
/// The environment variables that hold or locate credentials. Child processes do not get them.
pub const VARIABLES: [&str; 4] = [TOKEN_VARIABLE, "RESTANTE_TOKEN_FILE", "RESTANTE_CERT", "RESTANTE_CERT_KEY"];
/// More than any server accepts. It stops a read from an endless file.
const BYTES_MAX: u64 = 64 << 10;

fn read(from: impl Read, source: &str) -> Result<String, Failure> {
    io::read_to_string(from.take(BYTES_MAX))
        .map_err(|error| Failure::new(Exit::Usage, format!("cannot read {source}: {error}")))
}

/// Checks that `text`, which came from `source`, can be a token.
pub fn token(text: &str, source: &str) -> Result<Secret, Failure> {
    let text = text.trim();
    if text.is_empty() {
        return Err(Failure::new(Exit::Usage, format!("{source} is empty, so it does not hold a token"))
            .hint("Give an API token or a JWT. To use other credentials, or none, leave it unset."));
    }
    match text.len() < BYTES_MAX as usize && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(Secret::new(text)),
        false => Err(Failure::new(Exit::Usage, format!("{source} does not hold a token"))
            .hint("It must contain only an API token or a JWT, on one line.")),
    }
}

pub fn token_from_file(path: &Path) -> Result<Secret, Failure> {
    let source = path.display().to_string();
    let file = files::open(path).map_err(|failure| Failure { exit: Exit::Usage, ..failure })?;
    token(&read(file, &source)?, &source)
}

/// Reads a token from stdin, without echo if that is a terminal.
pub fn token_from_stdin() -> Result<Secret, Failure> {
    token(&if io::stdin().is_terminal() { prompt("Token")? } else { read(io::stdin(), "stdin")? }, "stdin")
}

/// Reads a password from stdin, or else asks for it on the terminal.
pub fn password(from_stdin: bool, label: &str) -> Result<String, Failure> {
    if !from_stdin || io::stdin().is_terminal() {
        return prompt(label);
    }
    let text = read(io::stdin(), "stdin")?;
    let line = text.strip_suffix('\n').unwrap_or(&text);
    Ok(line.strip_suffix('\r').unwrap_or(line).to_owned())
}

/// Like [`password`], but asks twice on a terminal.
pub fn new_password(from_stdin: bool) -> Result<String, Failure> {
    let password = password(from_stdin, "New password")?;
    if io::stdin().is_terminal() && prompt("Repeat it")? != password {
        return Err(Failure::new(Exit::Usage, "the passwords differ; nothing was changed"));
    }
    Ok(password)
}

fn prompt(label: &str) -> Result<String, Failure> {
    let terminal = console::Term::stderr();
    if !terminal.is_term() || !io::stdin().is_terminal() {
        return Err(Failure::new(Exit::Usage, "cannot prompt without a terminal")
            .hint("Pipe the password into the command, and pass --password-stdin."));
    }
    let answer = terminal.write_str(&format!("{label}: ")).and_then(|()| terminal.read_secure_line());
    answer.map_err(|error| Failure::new(Exit::Failed, format!("cannot read from the terminal: {error}")))
}
