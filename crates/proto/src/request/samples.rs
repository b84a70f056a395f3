//! Shorthands for the commands that tests and benchmarks build from literals. They panic on an invalid name.

use crate::messaging::sharing::{Address, InboxSettings, WhenFull};
use crate::request::command::Command;
use crate::request::operation::Operation;
use crate::types::{Name, Quotas, RegistrationId, RequestId};

fn name(text: &str) -> Name {
    Name::new(text).expect("a sample has valid names")
}

/// Registers a client.
pub fn register(request_id: RequestId, client: &str, server: &str) -> Command<'static> {
    Operation::Register { name: name(client), server: name(server) }.command(request_id)
}

/// Deregisters a client.
pub fn deregister(request_id: RequestId, client: &str, registration: Option<RegistrationId>) -> Command<'static> {
    Operation::Deregister { name: name(client), registration }.command(request_id)
}

/// Opens a producer.
pub fn open_producer(request_id: RequestId, client: &str) -> Command<'static> {
    Operation::OpenProducer { name: name(client) }.command(request_id)
}

/// Creates a topic.
pub fn create_topic(request_id: RequestId, topic: &str) -> Command<'static> {
    Operation::CreateTopic { topic: name(topic) }.command(request_id)
}

/// Deletes a topic.
pub fn delete_topic(request_id: RequestId, topic: &str) -> Command<'static> {
    Operation::DeleteTopic { topic: name(topic) }.command(request_id)
}

/// Subscribes an inbox.
pub fn subscribe(request_id: RequestId, client: &str, filter: &str, when_full: WhenFull) -> Command<'static> {
    Operation::Subscribe { subscriber: Address::Inbox(name(client)), filter: name(filter), when_full }
        .command(request_id)
}

/// Unsubscribes an inbox.
pub fn unsubscribe(request_id: RequestId, client: &str, filter: &str) -> Command<'static> {
    Operation::Unsubscribe { subscriber: Address::Inbox(name(client)), filter: name(filter) }.command(request_id)
}

/// Replaces an inbox's settings.
pub fn set_inbox(request_id: RequestId, client: &str, settings: InboxSettings) -> Command<'static> {
    Operation::SetInbox { client: name(client), settings }.command(request_id)
}

/// Replaces all quotas.
pub fn set_quotas(request_id: RequestId, quotas: Quotas) -> Command<'static> {
    Operation::UpdateQuotas(quotas.all().into()).command(request_id)
}

/// Passwords with their hashes: two from `mosquitto_passwd` 2.0, one from 2.1, and one from libargon2 with the sizes that 2.1 uses.
pub const PASSWORD_HASHES: [(&str, &str); 4] = [
    (
        "1234",
        "$7$101$TOkPLZdPoHzYWynG$vzn9lMIsVouXS/w1hZCN4Zovv0b3anqCsthDMO8WzTaA7pKx08dyENT2s4dkddFdKsnGki/hXHuK/gx91bo0OA==",
    ),
    (
        "x",
        "$6$PTACIh9Xpq39bSyk$RVaq7xZ+vAUm+Eo3rocvlQN/oArFgY9EQ3BZy641yCTB+DGbbbYnglqVNCJ0vMsrzmZtVAgnolukjsLZDULYqg==",
    ),
    (
        "password",
        "$7$3$I/2U8pH7y2ZhtFW3TeZur4r/z8B/m2xiPsYCtsS/CxnjORQKD+LUumO5+73QfHshCbSXknjYz08FZku/du0diA==$hD3fr+tDnY7C+S1dGibiLj2gD/x8RmwmcoEnEN9NyMGBC1YxqbLf3MpTWO1CmilIwo2fo2Ll6u1s2TihD+u0JQ==",
    ),
    (
        "pw",
        "$argon2id$v=19$m=8,t=1,p=1$dtM1ItgvCUbJXHHkrAO+jMw8OkC9ytF7MlXrFoGVrN449raYETbHdwIr/ZhNNnX2O+nLsQTqlvPWys6p4369/Q$K/n/pbNJSOBH+Ul+LOAy/v310g8idzw5slqvxsM9Z5Lp/gWpMTNFGd8rUAnoSWyK/obyS1EF6BVRuE0PcYj5pw",
    ),
];
