//! Generates the output of `restante config example`.

use super::schema::Setting;

/// Sample values for deployment-specific settings, which have no default.
const SAMPLES: &[(&str, &str)] = &[
    ("name", "\"a\""),
    ("listen", "\"127.0.0.1:8080\""),
    ("advertise", "\"127.0.0.1:8080\""),
    ("cluster", "[\"a=127.0.0.1:8080\", \"b=127.0.0.1:8081\", \"c=127.0.0.1:8082\"]"),
    ("data", "\"/var/lib/restante/a\""),
    ("allow-host", "[\"mq.example.com\", \"*.svc.cluster.local\"]"),
    ("allow-origin", "[\"http://localhost:8000\"]"),
    ("base-path", "\"/restante\""),
    ("trusted-proxies", "[\"10.0.0.5\", \"10.1.0.0/16\"]"),
    ("amqp-ports", "5672"),
    ("mqtt-ports", "1883"),
    ("mqtt-deny-filters", "[\"#\"]"),
    ("object-store", "\"s3://BUCKET/PREFIX\""),
    ("object-store-endpoint", "\"https://s3.example.com\""),
    ("encryption-key", "\"store.key\""),
    ("local-topic-bytes", "\"1GiB\""),
    ("backup-log-bytes", "\"4GiB\""),
    ("tls-cert", "\"server.pem\""),
    ("tls-key", "\"server.key\""),
    ("client-ca", "\"client-ca.pem\""),
    ("client-crl", "\"client-crl.pem\""),
    ("listener", "[{ address = 1883, plaintext = true }, { address = 9001, protocols = [\"websocket\"] }]"),
    ("remote", "[{ name = \"cloud\", url = [\"restantes://hub.example.com\"], token-file = \"cloud.token\" }]"),
    ("peer-ca", "\"server-ca.pem\""),
    ("peer-cert", "\"peer.pem\""),
    ("peer-key", "\"peer.key\""),
    ("peer-listen", "\"10.0.0.1:9080\""),
    ("admin-token-hash", "\"64 hexadecimal digits\""),
    ("metrics-token-hash", "\"64 hexadecimal digits\""),
    ("audit-log", "\"/var/log/restante/audit.jsonl\""),
    ("jwt-key", "\"provider.pem\""),
    ("jwt-secret-file", "\"jwt-secret\""),
    ("jwt-jwks-url", "\"https://id.example.com/jwks.json\""),
    ("jwt-jwks-ca", "\"provider-ca.pem\""),
    ("jwt-issuer", "\"https://id.example.com\""),
    ("jwt-audience", "\"restante\""),
    ("jwt-user-claim", "\"sub\""),
    ("jwt-roles-claim", "\"roles\""),
    ("jwt-roles-prefix", "\"restante-\""),
    ("jwt-default-roles", "\"device\""),
    ("jwt-namespace", "\"default\""),
    ("jwt-namespace-claim", "\"tenant\""),
    ("peer-port-offset", "1000"),
    ("servers", "[\"127.0.0.1:8080\", \"127.0.0.1:8081\", \"127.0.0.1:8082\"]"),
    ("context", "\"production\""),
    ("timeout", "\"10s\""),
    ("namespace", "\"default\""),
    ("token-file", "\"/etc/restante/app.token\""),
    ("ca", "\"/etc/restante/ca.pem\""),
    ("cert", "\"/etc/restante/app.pem\""),
    ("cert-key", "\"/etc/restante/app.key\""),
    ("checkpoint-interval-bytes", "\"128MiB\""),
    ("segment", "\"16MiB\""),
    ("disk-reserve", "\"256MiB\""),
    ("memory-limit", "\"1GiB\""),
    ("inbox-messages", "1000000"),
    ("inbox-bytes", "\"10GiB\""),
    ("storage-bytes", "\"100GiB\""),
    ("offline-session-bytes", "\"none\""),
    ("offline-bytes", "\"10GiB\""),
    ("offline-when-full", "\"skip\""),
    ("max-payload", "\"4MiB\""),
    ("clients", "10000000"),
    ("producers-per-client", "1024"),
    ("producer-max-in-flight", "4096"),
    ("producer-idle-timeout", "\"1h\""),
    ("idempotency-window", "\"24h\""),
    ("max-feature-level", "4"),
    ("zone", "\"eu-west-1a\""),
    ("voters", "5"),
    ("threads", "2"),
    ("log", "\"info,restante_broker::raft=debug\""),
];

/// Renders a config file with every setting described and commented out.
pub fn example(settings: &[Setting]) -> String {
    let mut text = "\
# Restante configuration. Lines starting with #: show a setting's default, or a sample if it has none.
# Precedence, highest first: command-line flags, environment variables, this file, defaults.
# Run `restante config check FILE` to validate a file and see the effective settings.
"
    .to_owned();
    let mut heading = "";
    for setting in settings {
        if setting.heading != heading {
            heading = &setting.heading;
            text.push_str(&format!("\n# --- {heading}\n"));
        }
        let scope = match setting.commands.as_slice() {
            [] => String::new(),
            commands => format!(" ({})", commands.join(", ")),
        };
        text.push_str(&format!("\n# {}{scope}.\n# Environment variable: {}.\n", setting.help, setting.variable));
        text.push_str(&format!("#: {} = {}\n", setting.name, value(setting)));
    }
    text
}

fn value(setting: &Setting) -> String {
    let sample = SAMPLES.iter().find(|(name, _)| *name == setting.name).map(|(_, sample)| (*sample).to_owned());
    let default = setting.default.as_ref().map(|default| match default {
        plain if setting.is_switch || plain.parse::<u64>().is_ok() => plain.clone(),
        list if list.contains(',') => {
            format!("[{}]", list.split(',').map(|item| format!("{item:?}")).collect::<Vec<_>>().join(", "))
        }
        text => format!("{text:?}"),
    });
    sample.or(default).unwrap_or_else(|| "\"\"".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::super::{file, schema};
    use super::*;
    use crate::cli::Arguments;

    #[test]
    fn example_lists_every_setting_with_its_default() {
        let settings = schema::settings(&Arguments::command());
        let text = example(&settings);
        assert_eq!(file::parse(&text, &settings).map(|values| values.len()), Ok(0), "every setting is commented out");
        let values =
            file::parse(&text.replace("#: ", ""), &settings).unwrap_or_else(|problems| panic!("{problems:#?}"));
        assert!(settings.len() > 20, "every flag with an environment variable is a setting");
        for setting in &settings {
            let (value, _) = &values[&setting.name];
            let is_sample = SAMPLES.iter().any(|(name, _)| *name == setting.name);
            assert!(is_sample || setting.default.as_ref() == Some(value), "{}: {value}", setting.name);
        }
    }
}
