//! The values of the `$SYS/broker/` topics. Their names and formats are those of Mosquitto, which tools expect.

use restante_broker::Caller;
use restante_proto::security::permission::{Action, Kind};

use crate::session::Statistic;

/// The statistics that `caller` may subscribe to. Those that count the work of all users also need `monitor cluster`.
pub(crate) fn read(caller: &Caller) -> Vec<Statistic> {
    let grants = caller.grants();
    let usage = caller.broker().usage();
    let mqtt = &caller.broker().metrics().mqtt;
    let mut statistics = vec![
        ("$SYS.broker.version", concat!("restante version ", env!("CARGO_PKG_VERSION")).to_owned()),
        ("$SYS.broker.uptime", format!("{} seconds", usage.uptime.as_secs())),
    ];
    if grants.monitors_cluster() {
        let counts = [
            ("$SYS.broker.clients.connected", mqtt.connections.get()),
            ("$SYS.broker.clients.total", usage.totals.clients),
            ("$SYS.broker.bytes.received", mqtt.received.bytes.get()),
            ("$SYS.broker.bytes.sent", mqtt.sent.bytes.get()),
            ("$SYS.broker.messages.received", mqtt.received.packets.get()),
            ("$SYS.broker.messages.sent", mqtt.sent.packets.get()),
            ("$SYS.broker.publish.messages.received", mqtt.received.publishes.get()),
            ("$SYS.broker.publish.messages.sent", mqtt.sent.publishes.get()),
            ("$SYS.broker.store.messages.count", usage.totals.backlog),
            ("$SYS.broker.store.messages.bytes", usage.totals.backlog_bytes),
        ];
        statistics.extend(counts.map(|(topic, count)| (topic, count.to_string())));
    }
    statistics.retain(|(topic, _)| grants.allows(Action::Subscribe, Kind::Topic, topic));
    statistics
}
