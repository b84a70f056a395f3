//! Serves one connection's backup on a task of its own.

use std::time::Duration;

use restante_broker::{BackupReader, Replier, RequestSession};
use restante_proto::wire::client::Reply;
use restante_proto::{ErrorCode, RequestId};
use restante_runtime as runtime;
use restante_runtime::Probe;
use tokio::sync::mpsc;

use crate::native::rejection::rejection;
use restante_runtime::AbortOnDrop;

/// Queued backup requests per connection. A well-behaved client has only one outstanding.
const REQUEST_QUEUE_CAPACITY: usize = 4;

pub(crate) enum BackupRequest {
    /// Starts a backup, replacing the one in progress.
    Start(RequestSession),
    /// Reads the next part of the backup that the request `backup` started.
    Read { backup: RequestId, offset: u64 },
}

/// The task that answers backup requests. Dropping it aborts the task and the backup.
pub(crate) struct BackupWorker {
    queue: mpsc::Sender<(RequestId, BackupRequest)>,
    replier: Replier,
    _task: AbortOnDrop<()>,
}

impl BackupWorker {
    pub fn spawn(replier: Replier, idle_timeout: Duration) -> Self {
        let (queue, requests) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        let task = AbortOnDrop(runtime::spawn(serve(replier.clone(), requests, idle_timeout)));
        Self { queue, replier, _task: task }
    }

    pub fn submit(&self, request_id: RequestId, request: BackupRequest) {
        if self.queue.try_send((request_id, request)).is_err() {
            let error_code = aborted("the client requested another part before receiving the previous one");
            self.replier.send(Reply::Rejected { request_id: Some(request_id), error_code });
        }
    }
}

async fn serve(replier: Replier, mut requests: mpsc::Receiver<(RequestId, BackupRequest)>, idle_timeout: Duration) {
    let mut active: Option<(RequestId, BackupReader)> = None;
    loop {
        let next = if active.is_none() {
            Ok(requests.recv().await)
        } else {
            runtime::timeout(idle_timeout, requests.recv()).await
        };
        let Ok(next) = next else {
            tracing::warn!("aborting an idle backup");
            active = None;
            continue;
        };
        match next {
            None => return,
            Some((request_id, BackupRequest::Start(session))) => {
                // Free the previous backup's slot first.
                drop(active.take());
                replier.send(match session.start_backup().await {
                    Ok(reader) => {
                        active = Some((request_id, reader));
                        Reply::BackupStarted { request_id }
                    }
                    Err(error) => rejection(request_id, error),
                });
            }
            Some((request_id, BackupRequest::Read { backup, offset })) => {
                let part = match &mut active {
                    Some((id, reader)) if *id == backup => reader.read(offset).await,
                    _ => Err(aborted(
                        "unknown backup: it was not started on this connection, or it timed out while idle",
                    )),
                };
                match part {
                    Ok((bytes, last)) => {
                        replier.send_with(Reply::BackupPart { request_id, offset, last }, vec![bytes], None);
                        if last {
                            runtime::probe(Probe::BackupCompleted);
                            active = None;
                        }
                    }
                    Err(error_code) => {
                        if active.take().is_some() {
                            tracing::warn!(%error_code, "backup aborted");
                        }
                        replier.send(Reply::Rejected { request_id: Some(request_id), error_code });
                    }
                }
            }
        }
    }
}

fn aborted(reason: &str) -> ErrorCode {
    ErrorCode::BackupAborted { reason: reason.to_owned() }
}
