//! `POST /register`, `/share` and `/check_and_move`. Their requests and response messages are frozen.

use super::answer::LegacyResponse;
use super::fields::Fields;
use restante_broker::{MoveOutcome, OutgoingMessage, Placement, RequestError, Session};
use restante_proto::command::encode_content;
use restante_proto::{ErrorCode, SendRejection, ServerAddress};

/// `POST /register`: registers a client, or reassigns it to the given server if it exists.
pub(super) async fn register(visit: &Session, fields: &Fields) -> Result<LegacyResponse, LegacyResponse> {
    let (name, home) = (fields.client()?, fields.target_server()?);
    let server = visit.register(&name, &home).await?;
    Ok(LegacyResponse::ok(format!("Client {name} registered on port {}", port(&server))))
}

/// `POST /share`: sends a message through one of the server's pooled producers.
pub(super) async fn share(visit: &Session, fields: &Fields) -> Result<LegacyResponse, LegacyResponse> {
    let (sender, receiver, message) = (fields.sender()?, fields.receiver()?, fields.message()?);
    let content = encode_content(&Vec::new(), &message);
    let shared = visit.send_pooled(&sender, &OutgoingMessage::plain(&receiver, &content)).await;
    match shared.and_then(Placement::offset) {
        Ok(offset) => {
            let text = String::from_utf8_lossy(&message);
            Ok(LegacyResponse::ok(format!("Message from {sender} to {receiver}: {text}")).with_offset(offset))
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
pub(super) async fn check_and_move(visit: &Session, fields: &Fields) -> Result<LegacyResponse, LegacyResponse> {
    let name = fields.client().map_err(LegacyResponse::invalid_client)?;
    let to = fields.new_target_server()?;
    match visit.check_and_move(&name, &to).await {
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
