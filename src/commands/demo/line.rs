//! The line between the demo's edge server and its cluster: TCP relays that can be cut.

use restante_runtime as runtime;
use restante_runtime::{
    AbortOnDrop, Connection, Listener, Network as _, RealNetwork, WatchReceiver, WatchSender, watch,
};

use crate::common::failure::{Exit, Failure};

pub struct Line {
    /// The address of the relay to each server.
    pub addresses: Vec<String>,
    is_up: WatchSender<bool>,
    _relays: Vec<AbortOnDrop<()>>,
}

impl Line {
    /// Starts a relay to each of `servers`, on a free port.
    pub async fn open(servers: &[String]) -> Result<Self, Failure> {
        let (is_up, _) = watch(true);
        let mut addresses = Vec::new();
        let mut relays = Vec::new();
        for server in servers {
            let listener = RealNetwork.listen("127.0.0.1:0").await;
            let listener =
                listener.map_err(|error| Failure::new(Exit::Failed, format!("cannot open the line: {error}")))?;
            addresses.push(listener.address());
            relays.push(AbortOnDrop(runtime::spawn(relay(listener, server.clone(), is_up.subscribe()))));
        }
        Ok(Self { addresses, is_up, _relays: relays })
    }

    /// Cuts the line or restores it. A cut closes all connections, with whatever they are carrying.
    pub fn set_up(&self, is_up: bool) {
        self.is_up.send_if_modified(|current| std::mem::replace(current, is_up) != is_up);
    }
}

async fn relay(mut listener: Box<dyn Listener>, server: String, mut is_up: WatchReceiver<bool>) {
    while let Ok(mut near) = listener.accept().await {
        if *is_up.borrow_and_update()
            && let Ok(Connection { mut reader, mut writer, .. }) = RealNetwork.connect(&server).await
        {
            let mut is_up = is_up.clone();
            drop(runtime::spawn(async move {
                tokio::select! {
                    biased;
                    _ = is_up.changed() => {}
                    _ = tokio::io::copy(&mut near.reader, &mut writer) => {}
                    _ = tokio::io::copy(&mut reader, &mut near.writer) => {}
                }
            }));
        }
    }
}
