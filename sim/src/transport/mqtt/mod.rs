//! An MQTT 3.1, 3.1.1 and 5 client, over TCP or a WebSocket.
//!
//! A connection ends with its socket. If a later one of the same process resumes the session, it resends the publishes
//! that have no ack. Every packet is journaled as a [`Wire`](crate::history::Wire) event.

mod codec;
mod driver;
mod exchanges;
mod packets;
mod socket;

use std::sync::Arc;

use futures::channel::oneshot;
use futures::future::{FutureExt, TryFutureExt, join_all, ready};
use mqtt_proto::Pid;
use mqtt_proto::v5::{self, Packet};
use parking_lot::Mutex;
use restante_proto::SendOutcome;
use restante_runtime::{self as runtime, BoxFuture};
use serde_json::json;
use tokio::sync::mpsc;

use self::driver::{Command, Driver};
use self::exchanges::Exchanges;
pub(super) use self::packets::restrict;
use super::{Connected, Transport};
use crate::checkers::mqtt::mapping::filter_of;
use crate::history::{Action, CallId, Closing, Connect, DeliveryId, Failure, Known, Outcome, Received, Reply};
use crate::scenario::ClientContext;

/// The sessions of one process that have no connection, each with the CONNECT that opened it.
#[derive(Debug, Clone, Default)]
pub(super) struct Sessions(Arc<Mutex<Vec<(Connect, Exchanges)>>>);

impl Sessions {
    /// Removes what a connection with the same protocol, login and client id has left.
    fn take(&self, connect: &Connect) -> Exchanges {
        let key = |it: &Connect| (Connect { session: None, ..it.clone() }, it.session.clone().map(|it| it.client));
        let mut sessions = self.0.lock();
        let latest = sessions.extract_if(.., |(earlier, _)| key(earlier) == key(connect)).last();
        latest.map(|(_, exchanges)| exchanges).unwrap_or_default()
    }

    fn put(&self, connect: Connect, exchanges: Exchanges) {
        self.0.lock().push((connect, exchanges));
    }
}

/// Opens the connection `id`. Dropping it drops the socket.
pub(super) async fn connect(ctx: ClientContext, id: CallId, connect: Connect, sessions: Sessions) -> Connected {
    let (commands, inputs) = mpsc::unbounded_channel();
    let (outputs, received) = mpsc::unbounded_channel();
    let (connected, outcome) = oneshot::channel();
    runtime::spawn(Driver::new(ctx, id, inputs, outputs).run(connect, sessions, connected));
    let reply = outcome.await.map_err(|_| closed())??;
    Ok((Arc::new(Client { commands, received: received.into() }), reply))
}

fn closed() -> Failure {
    Failure::Closed("the connection has ended".to_owned())
}

/// The handle of a connection's [`Driver`].
struct Client {
    commands: mpsc::UnboundedSender<Command>,
    received: tokio::sync::Mutex<mpsc::UnboundedReceiver<Received>>,
}

impl Client {
    fn command(&self, command: Command) -> Outcome {
        self.commands.send(command).map(|()| Reply::Unconfirmed).map_err(|_| closed())
    }

    /// Queues a packet at once. The future returns the reason code of its answer, if it is a packet that gets one.
    fn request(&self, packet: Option<impl Into<Packet>>) -> BoxFuture<'static, Result<Option<u8>, Failure>> {
        let (responder, response) = oneshot::channel();
        let _ = self.command(Command::Request(Box::new(packet.expect("the action was restricted").into()), responder));
        response.unwrap_or_else(|_| Err(closed())).boxed()
    }

    /// Sends a DISCONNECT, and waits for the server to close the socket.
    fn disconnect(self: Arc<Self>, packet: v5::Disconnect) -> BoxFuture<'static, Outcome> {
        let sent = self.request(Some(packet));
        Box::pin(async move {
            sent.await?;
            self.commands.closed().await;
            Ok(Reply::Unconfirmed)
        })
    }
}

impl Transport for Client {
    fn call(self: Arc<Self>, _: CallId, action: Action) -> BoxFuture<'static, Outcome> {
        match action {
            Action::Send { to, messages, .. } => {
                join_all(messages.iter().map(|message| self.request(packets::publish(&to, message)))).map(sent).boxed()
            }
            Action::Subscribe(source, options) => {
                let code = self.request(packets::subscribe(&source, options));
                Box::pin(async {
                    match code.await?.unwrap_or_default() {
                        qos @ 0..=2 => Ok(Reply::Subscribed(qos)),
                        code => Err(packets::failure(code)),
                    }
                })
            }
            Action::Unsubscribe(source) => {
                let packet = filter_of(&source).map(|filter| v5::Unsubscribe::new(Pid::default(), vec![filter]));
                self.request(packet).map_ok(|_| Reply::Done).boxed()
            }
            Action::Settle { delivery: DeliveryId::Packet { id, .. }, settle, .. } => {
                ready(self.command(Command::Settle(id, settle))).boxed()
            }
            Action::Close(_, Closing::Abrupt) => ready(self.command(Command::Vanish)).boxed(),
            Action::Close(_, Closing::Graceful) => self.disconnect(v5::Disconnect::new_normal()),
            Action::Close(_, Closing::Disconnect { publishes_will, expiry_s }) => {
                self.disconnect(packets::disconnect(publishes_will, expiry_s))
            }
            other => unreachable!("MQTT cannot express {other:?}"),
        }
    }

    fn receive(self: Arc<Self>, _: CallId) -> BoxFuture<'static, Received> {
        Box::pin(async move { self.received.lock().await.recv().await.unwrap_or_else(|| Received::Ended(closed())) })
    }
}

/// The outcome of a send whose publishes got these reason codes.
fn sent(codes: Vec<Result<Option<u8>, Failure>>) -> Outcome {
    if codes.iter().all(|code| *code == Ok(None)) {
        return Ok(Reply::Unconfirmed);
    }
    let outcomes = codes.into_iter().map(|code| match code? {
        None => Err(Failure::Unknown("a publish at QoS 0 gets no ack".to_owned())),
        Some(..0x80) => Ok(Known::partly(json!({ "$any": ["Accepted", "Reached", "Retained"] }))),
        Some(0x87) => Ok(Known::partly(json!({ "Rejected": "PermissionDenied" }))),
        Some(0x90) => Ok(Known::partly(json!({ "Rejected": { "$any": ["NoSuchClient", "NoSuchQueue"] } }))),
        Some(_) => Ok(Known::partly(json!("Rejected"))),
    });
    Ok(Reply::Sent(outcomes.map(|outcome: Result<Known<SendOutcome>, _>| outcome.map(Known::from)).collect()))
}
