//! The flags of `restante serve` for a server behind a load balancer, a proxy or a name of its own.

use clap::Args;
use restante_broker::{AllowLists, AllowedHosts, AllowedOrigins, BasePath, Settings, TrustedProxies};

/// Host names, origins, the base path and trusted proxies.
#[derive(Debug, Args)]
#[command(next_help_heading = "Proxies and browsers")]
pub struct ProxyArgs {
    /// Host names that HTTP requests may use, as NAME,… or *.DOMAIN [default: any with --auth or TLS, otherwise none]
    ///
    /// IP addresses, localhost and the hosts in --cluster are always allowed. Health checks and /metrics answer under any
    /// name. `*` allows every name.
    #[arg(long, value_name = "HOSTS", env = "RESTANTE_ALLOW_HOST")]
    allow_host: Option<AllowedHosts>,
    /// Origins whose web pages may use the HTTP API, as https://HOST[:PORT],… [default: any with --auth, otherwise none]
    ///
    /// Without --auth these pages have full access. With --auth they need a token. A host may start with `*.`.
    #[arg(long, value_name = "ORIGINS", env = "RESTANTE_ALLOW_ORIGIN")]
    allow_origin: Option<AllowedOrigins>,
    /// Path under which a proxy publishes the console and the HTTP API, e.g. /restante
    #[arg(long, value_name = "PATH", env = "RESTANTE_BASE_PATH")]
    base_path: Option<BasePath>,
    /// Proxies that may state a client's address, as IP addresses or networks, e.g. 10.0.0.5,10.1.0.0/16
    ///
    /// They do so with X-Forwarded-For and X-Forwarded-Proto, or with the PROXY protocol. The audit log and the login
    /// throttle then see the client. Do not list a load balancer that forwards TCP without the PROXY protocol, because
    /// its clients could then claim any address.
    #[arg(long, value_name = "NETWORKS", env = "RESTANTE_TRUSTED_PROXIES")]
    trusted_proxies: Option<TrustedProxies>,
}

impl ProxyArgs {
    pub fn apply(&self, settings: &mut Settings) {
        settings.allow_lists = AllowLists {
            hosts: self.allow_host.clone().unwrap_or_default(),
            origins: self.allow_origin.clone().unwrap_or_default(),
        };
        settings.base_path = self.base_path.clone().unwrap_or_default();
        settings.trusted_proxies = self.trusted_proxies.clone().unwrap_or_default();
    }
}
