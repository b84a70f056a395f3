//! `POST /register`, `/share` and `/check_and_move`. Their requests and response messages are frozen.

use axum::Extension;
use restante_broker::{Caller, MoveOutcome, OutgoingMessage, RequestError};
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::request::command::encode_content;
use restante_proto::{ErrorCode, SendRejection, ServerAddress};

use super::extract::LegacyBody;
use super::response::LegacyResponse;

/// `POST /register`: registers a client, or reassigns it to the given server if it exists.
pub(super) async fn register(
    Extension(caller): Extension<Caller>,
    LegacyBody(fields, _permit): LegacyBody,
) -> Result<LegacyResponse, LegacyResponse> {
    let session = caller.connect()?;
    let name = fields.client()?;
    let target = fields.target_server()?;
    let server = session.register(&name, &target).await?;
    Ok(LegacyResponse::ok(format!("Client {name} registered on port {}", port(&server))))
}

/// `POST /share`: sends a message through one of the server's pooled producers.
pub(super) async fn share(
    Extension(caller): Extension<Caller>,
    LegacyBody(fields, permit): LegacyBody,
) -> Result<LegacyResponse, LegacyResponse> {
    let session = caller.connect()?;
    let sender = fields.sender()?;
    let receiver = fields.receiver()?;
    let message = fields.message()?;
    let content = encode_content(&Vec::new(), &message);
    let shared = match sender.as_str() {
        // This route has always required a registered sender.
        ANONYMOUS => Err(RequestError::Rejected(ErrorCode::NotRegistered)),
        _ => session.send_pooled(&sender, &OutgoingMessage::plain(&receiver, &content)).await,
    };
    match shared.and_then(|sent| sent.placement.offset()) {
        Ok(offset) => {
            let text = String::from_utf8_lossy(&message);
            let response = LegacyResponse::ok(format!("Message from {sender} to {receiver}: {text}"));
            // The response echoes the payload, so it keeps the request's buffer permit.
            Ok(response.with_offset(offset).with_permit(permit))
        }
        Err(RequestError::Rejected(ErrorCode::NotRegistered)) => {
            Err(LegacyResponse::invalid(format!("{sender} is not registered")))
        }
        Err(RequestError::Send(SendRejection::NoSuchClient)) => {
            Err(LegacyResponse::invalid(format!("{receiver} is not registered")))
        }
        Err(other) => Err(other.into()),
    }
}

/// `POST /check_and_move`: reassigns a client if its server is down.
pub(super) async fn check_and_move(
    Extension(caller): Extension<Caller>,
    LegacyBody(fields, _permit): LegacyBody,
) -> Result<LegacyResponse, LegacyResponse> {
    let session = caller.connect()?;
    let name = fields.client().map_err(LegacyResponse::invalid_client)?;
    let to = fields.new_target_server()?;
    match session.check_and_move(&name, &to).await {
        Ok(MoveOutcome::To(server)) => Ok(LegacyResponse::ok(format!("Client {name} moved to port {}", port(&server)))),
        Ok(MoveOutcome::ServerUp) => Ok(LegacyResponse::ok("Port is working")),
        Err(RequestError::Rejected(ErrorCode::NotRegistered)) => {
            Err(LegacyResponse::invalid_client(format!("{name} is not registered")))
        }
        Err(other) => Err(other.into()),
    }
}

fn port(server: &ServerAddress) -> &str {
    server.address.rsplit_once(':').map_or(&server.address, |(_, port)| port)
}
