//! Reads the secret for a remote. It is read for each connection, so it can be replaced while the bridge runs.

use restante_broker::{Remote, RemoteSecret};
use restante_proto::bridge::{BridgeWait, BridgeWaitReason};
use restante_proto::security::auth::Secret;
use restante_runtime as runtime;

/// The password or the token, if the remote has one.
///
/// # Errors
/// Its file is unreadable or empty. Users of any namespace may see the error, so it does not have the file's path.
pub(crate) async fn read_secret(remote: &Remote) -> Result<Option<Secret>, BridgeWait> {
    let path = match &remote.secret {
        None => return Ok(None),
        Some(RemoteSecret::Value(secret)) => return Ok(Some(secret.clone())),
        Some(RemoteSecret::File(path)) => path.clone(),
    };
    let text = runtime::read_secret_file(path).await;
    let problem = match text.as_deref().map(str::trim) {
        Ok("") => "it is empty".to_owned(),
        Ok(secret) => return Ok(Some(Secret::new(secret))),
        Err(error) => error.to_string(),
    };
    Err(BridgeWait::new(
        BridgeWaitReason::Configuration,
        format_args!("the leader cannot read the file with the secret for the remote {}: {problem}", remote.name),
    ))
}
