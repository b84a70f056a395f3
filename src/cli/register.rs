//! `restante register`.

use clap::Args;
use restante_client::Error;
use restante_proto::{Name, Refusal};
use serde::Serialize;

use super::failure::{Failure, WhileDoing as _};
use super::output::Output;
use super::reach::Reach;

/// Register clients: each gets an inbox.
///
/// From then on messages to them are accepted, and wait until they listen, at whichever server. A name can be
/// registered once at a time; `deregister` frees it.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante register alice
  restante register alice bob carol
  restante register bob --home b                 at server b, if that is live
  restante register bob --keep                   whether or not it is registered already")]
pub struct Register {
    /// The clients' names: 1 to 64 of A-Z a-z 0-9 . _ -
    #[arg(value_name = "NAME", required = true)]
    names: Vec<Name>,
    /// The server to register at, by its name; another one if that is not live
    #[arg(long, value_name = "SERVER")]
    home: Option<Name>,
    /// Leave a client that is registered already as it is, instead of failing
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    output: Output,
}

/// A client that is registered now.
#[derive(Serialize)]
struct Registered<'a> {
    name: &'a str,
    /// Too large for a number of JavaScript.
    registration: String,
    /// Where it was registered; `None` if it was before.
    #[serde(skip_serializing_if = "Option::is_none")]
    home: Option<&'a str>,
}

impl Register {
    /// Registers one after the other.
    ///
    /// # Errors
    /// A name is taken, or the cluster did not answer. Those before it are registered.
    pub async fn run(&self, reach: &Reach) -> Result<(), Failure> {
        let client = reach.connect(self.home.clone()).await?;
        for name in &self.names {
            let (id, home) = match client.register(name).await {
                Err(Error::Refused(Refusal::AlreadyRegistered { registration })) if self.keep => (registration, None),
                asked => {
                    let new = asked.while_doing(format_args!("cannot register {name}"))?;
                    (new.id, Some(new.home))
                }
            };
            let registered = Registered { name, registration: id.to_string(), home: home.as_deref() };
            self.output.print(&registered, |r| match r.home {
                Some(home) => format!("registered {} at server {home}", r.name),
                None => format!("{} is registered already", r.name),
            })?;
        }
        client.close().await;
        Ok(())
    }
}
