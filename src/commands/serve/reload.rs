//! Reloads a server's settings on SIGHUP.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use restante_broker::Broker;
use restante_runtime as runtime;

use super::{Serve, systemd};
use crate::common::failure::{Exit, Failure};
use crate::common::interrupt::Hangup;
use crate::common::logging::{Logging, Logs};

/// The value of each setting of `serve` that has one, by name and in flag syntax. Some are secrets.
pub type Values = BTreeMap<String, String>;

/// The flags, the environment and the config file, as read at one time.
pub struct Configuration {
    pub serve: Box<Serve>,
    pub logging: Logging,
    pub values: Values,
}

/// Applies the settings that can change while a server runs.
pub struct Reloader {
    /// Reads the configuration again. Blocks.
    pub read: fn() -> Result<Configuration, Failure>,
    pub logs: Logs,
    /// The settings in effect.
    pub values: Values,
}

impl Reloader {
    pub async fn run(mut self, broker: &Broker, mut hangup: Hangup) -> Infallible {
        loop {
            hangup.next().await;
            if *broker.stopping().borrow_watched() {
                continue;
            }
            systemd::reloading();
            // Log rotation must work whatever is in the config file.
            if let Err(Failure { text, .. }) = self.logs.reopen_audit_log() {
                tracing::error!(error = text, "cannot reopen the audit log; keeping the previous file");
            }
            if let Err(Failure { text, hint, .. }) = self.reload(broker).await {
                tracing::error!(error = text, detail = hint, "cannot reload the settings; keeping the previous ones");
            }
            systemd::ready();
        }
    }

    /// Changes nothing unless the whole configuration is valid.
    async fn reload(&mut self, broker: &Broker) -> Result<(), Failure> {
        let read = self.read;
        let tls = broker.settings().tls.clone();
        let loaded = runtime::blocking(move || {
            let configuration = read()?;
            let settings = configuration.serve.settings()?;
            let filter = configuration.logging.filter(true)?;
            let reloaded = tls.map_or(Ok(false), |tls| tls.reload());
            let has_new_tls = reloaded.map_err(|error| Failure::new(Exit::Usage, error.to_string()))?;
            Ok::<_, Failure>((configuration.values, settings, filter, has_new_tls))
        });
        let (values, settings, filter, has_new_tls) = loaded.await?;
        // An origin that is meant to need a token must not get full access to a server that still runs without them.
        let keeps_auth = settings.auth.is_some() == broker.settings().auth.is_some();
        let names: BTreeSet<_> = self.values.keys().chain(values.keys()).cloned().collect();
        let differing = names.into_iter().filter(|name| self.values.get(name) != values.get(name));
        let (mut changed, postponed): (Vec<_>, Vec<_>) = differing.partition(|name| is_reloadable(name, keeps_auth));
        for name in &changed {
            match values.get(name) {
                Some(value) => self.values.insert(name.clone(), value.clone()),
                None => self.values.remove(name),
            };
        }
        if keeps_auth {
            broker.set_allow_lists(settings.allow_lists);
            broker.set_metrics_token_hash(settings.auth.as_ref().and_then(|auth| auth.metrics_token_hash));
        }
        let has_new_jwt = keeps_auth && broker.set_jwt(settings.auth.and_then(|auth| auth.jwt));
        if has_new_jwt && !changed.iter().any(|name| name.starts_with("jwt-")) {
            changed.push("JWT keys".to_owned());
        }
        if has_new_tls {
            changed.push("TLS files".to_owned());
        }
        self.logs.set_filter(filter);
        for setting in postponed {
            tracing::warn!(setting, "a setting has changed, but takes effect only after a restart");
        }
        let changed = if changed.is_empty() { "nothing".to_owned() } else { changed.join(", ") };
        tracing::info!(changed, "reloaded the settings");
        Ok(())
    }
}

/// Whether a reload applies the setting `name`. Those that depend on `auth` wait for a restart if that changes too.
fn is_reloadable(name: &str, keeps_auth: bool) -> bool {
    match name {
        "log" => true,
        // The connection to the identity provider keeps its CA file, and rereads it by itself.
        "jwt-jwks-ca" => false,
        _ => {
            keeps_auth
                && (name.starts_with("jwt-") || matches!(name, "allow-host" | "allow-origin" | "metrics-token-hash"))
        }
    }
}
