//! `restante register`.

use clap::Args;
use restante_client::Error;
use restante_proto::{ErrorCode, Name, RegistrationId};
use serde::Serialize;

use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::output::{Output, joined};

/// Register clients and create their inboxes.
///
/// Messages to a registered client are stored until it consumes them, from any server. Names are unique; `deregister`
/// frees a name.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante register alice
  restante register alice bob carol
  restante register bob --server b               prefer server b
  restante register bob --if-not-exists          succeed if bob is already registered")]
pub struct Register {
    /// Client names: 1 to 255 bytes of UTF-8 without control characters
    #[arg(value_name = "NAME", required = true)]
    names: Vec<Name>,
    /// Name of the server to assign the clients to; another is used if it is unreachable
    #[arg(long, value_name = "SERVER", value_parser = Name::server)]
    server: Option<Name>,
    /// Skip clients that are already registered, instead of failing
    #[arg(long)]
    if_not_exists: bool,
    #[command(flatten)]
    output: Output,
}

/// The fields of [`restante_http::json::Client`] that a registration returns.
#[derive(Serialize)]
struct Registered<'a> {
    name: &'a str,
    registration: RegistrationId,
    /// The assigned server. `None` if the client was already registered.
    #[serde(skip_serializing_if = "Option::is_none")]
    server: Option<&'a str>,
}

impl Register {
    /// Registers the names in order. One that exists is reported at the end, and any other error stops at once.
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.connect(self.server.clone()).await?;
        let mut existing = Vec::new();
        for (index, name) in self.names.iter().enumerate() {
            let (id, server) = match client.register(name).await {
                Err(Error::Rejected(ErrorCode::AlreadyRegistered { registration })) if self.if_not_exists => {
                    (registration, None)
                }
                Err(Error::Rejected(ErrorCode::AlreadyRegistered { .. })) => {
                    existing.push(name.as_str());
                    continue;
                }
                Err(error) => {
                    let mut failure = Failure::from(error).context(format_args!("cannot register {name}"));
                    if !existing.is_empty() {
                        failure.text += &format!("; already registered: {}", joined(&existing));
                    }
                    if index + 1 < self.names.len() {
                        failure.text += &format!("; not attempted: {}", joined(&self.names[index + 1..]));
                    }
                    return Err(failure);
                }
                Ok(new) => (new.id, Some(new.server)),
            };
            let registered = Registered { name, registration: id, server: server.as_deref() };
            self.output.print(&registered, |r| match r.server {
                Some(server) => format!("registered {} at server {server}", r.name),
                None => format!("{} is already registered", r.name),
            })?;
        }
        client.close().await;
        let reason = match existing.len() {
            0 => return Ok(()),
            1 => "the name is already registered",
            _ => "the names are already registered",
        };
        Err(Failure::new(Exit::Rejected, format!("cannot register {}: {reason}", existing.join(", ")))
            .hint("Pass --if-not-exists to accept existing names."))
    }
}
