//! The unversioned routes, as `docs/reference/legacy-http.md` describes them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use restante_proto::Name;
use serde_json::{Value, json};

use super::api::Api;
use super::decode::{self, Decoded, malformed, optional, parse, pick, require, text};
use super::problem::{Error, Problem};
use super::request::{Request, merge, route};
use crate::history::{Delivery, Failure, Known, Outcome, Reply};
use crate::scenario;

/// The frozen `message` of an unknown client.
const INVALID_CLIENT: &str = "Invalid client_id";

/// Translates an error into that of `/v1`.
pub(super) fn error(request: &Request, status: u16, json: &Value) -> Error {
    let one_of = |codes: Value| Failure::Rejected(Known::partly(json!({ "$any": codes }))).into();
    let is_unregistered = |field| json["detail"] == format!("{} is not registered", text(&request.json[field]));
    let (code, outcome) = match (status, text(&json["reason"])) {
        (400 | 404, _) if json["message"] == INVALID_CLIENT => ("not_registered", "nothing_done"),
        (400, _) if is_unregistered("sender_id") => ("not_registered", "nothing_done"),
        (400, _) if is_unregistered("receiver_id") => ("no_such_client", "rejected"),
        (400, _) => return one_of(json!(["NoSuchServer", "ReservedName", "InvalidSetting", "OffsetOutOfRange"])),
        (401, _) => ("unauthenticated", "nothing_done"),
        (403, _) if json["permission"].is_string() => ("permission_denied", "nothing_done"),
        (403, _) => return one_of(json!(["PermissionDenied", "NotOwner", { "Unauthenticated": "OtherNamespace" }])),
        (404, _) => ("not_found", "nothing_done"),
        (408 | 503, _) => ("busy", "nothing_done"),
        (409, "fenced") => ("epoch_mismatch", "nothing_done"),
        (409, reason @ ("registration_ended" | "attached_by_session")) => (reason, "nothing_done"),
        (413, _) => ("too_large", "nothing_done"),
        (422, reason) => (reason, "rejected"),
        (429, _) => {
            let throttled = json!({ "Unauthenticated": "Throttled" });
            return one_of(json!(["TooManyClients", "TooManyProducers", "QuotaExceeded", "ShareExceeded", throttled]));
        }
        (504, _) => ("unknown", "unknown"),
        _ => return malformed(&format!("{status} is documented for {}", request.route), json).into(),
    };
    let json = merge(json.clone(), json!({ "status": status, "code": code, "outcome": outcome }));
    Error::Problem(Problem { json, follows_unknown: false })
}

/// Selects `server` by name, or in `field` by its port. Servers share ports, so a port may select another one.
fn selector(api: &Api, server: &Name, field: &str) -> Value {
    let plan = &api.ctx.plan;
    if plan.mix.port_change > 0 || !plan.servers.iter().any(|it| it == server.as_str()) || api.chance(0.6) {
        return json!({ "server": server });
    }
    json!({ field: scenario::address(server).rsplit(':').next() })
}

pub(super) async fn register(api: &Api, name: &Name, server: &Name) -> Outcome {
    let body = merge(json!({ "client_id": name }), selector(api, server, "port"));
    let json = api.send(route!("POST /register").body(body)).await?.json;
    let is_frozen = text(&json["message"]).starts_with(&format!("Client {name} registered on port "));
    require(is_frozen, "/register has its frozen message", &json).map(|()| Reply::Done)
}

/// Moves a client only if its server is down, which the log does not show.
pub(super) async fn check_and_move(api: &Api, name: &Name, server: &Name) -> Outcome {
    let body = merge(json!({ "client_id": name }), selector(api, server, "new_port"));
    let json = api.send(route!("POST /check_and_move").body(body)).await?.json;
    match text(&json["message"]) {
        "Port is working" => Ok(Reply::Unconfirmed),
        message if message.starts_with(&format!("Client {name} moved to port ")) => Ok(Reply::Done),
        _ => Err(malformed("/check_and_move has its frozen message", &json)),
    }
}

/// Sends a payload, and returns the publish ack that `/v1` would give.
pub(super) async fn share(api: &Api, from: &Name, to: &Name, payload: &[u8]) -> Result<Value, Error> {
    let message = str::from_utf8(payload).ok().filter(|_| api.chance(0.7));
    let encoded = message.is_none().then(|| STANDARD.encode(payload));
    let body = json!({ "sender_id": from, "receiver_id": to, "message": message, "message_base64": encoded });
    let shared = api.send(route!("POST /share").body(body)).await?;
    let echo = format!("Message from {from} to {to}: {}", String::from_utf8_lossy(payload));
    require(shared.json["message"] == echo, "/share has its frozen message", &shared.json)?;
    Ok(json!({ "offset": shared.response.header("restante-position").parse::<u64>().ok(), "inboxes": 1 }))
}

pub(super) fn message(message: &Value) -> Decoded<Delivery> {
    let receipt = message.get("receipt").map(|outcome| json!({ "outcome": outcome }));
    let history = match message.get("missed") {
        Some(missed) => json!({ "missed": missed }),
        None => json!({ "$any": [null, { "missed": 0 }] }),
    };
    let metadata = merge(
        pick(message, "offset message=message_id from=sender_id producer sequence redelivered topic ttl_ms"),
        json!({ "timestamp": decode::instant(&message["timestamp"])?, "receipt": receipt, "history": history }),
    );
    let headers = optional(&message["headers"], parse)?.unwrap_or_default();
    Ok(Delivery {
        metadata: Known::partly(metadata),
        headers: Some(headers),
        payload: decode::payload(message, "message")?,
    })
}
