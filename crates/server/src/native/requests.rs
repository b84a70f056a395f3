//! Translates native requests into session calls, and their results into replies.

use std::sync::Arc;
use std::time::Duration;

use restante_broker::metrics::limits::Limit;
use restante_broker::{Caller, Pipeline, QueryResult, Replier, RequestError};
use restante_proto::RequestId;
use restante_proto::request::operation::Outcome;
use restante_proto::request::query::Query;
use restante_proto::wire::client::{Reply, Request};
use restante_runtime as runtime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::native::backup::{BackupRequest, BackupWorker};
use crate::native::rejection::rejection;
use restante_runtime::AbortOnDrop;

/// Maximum concurrent presence polls and views of the cluster per session.
const POLLS_PER_SESSION: usize = 16;
/// Maximum concurrent reads of retained topics per session.
const READS_PER_SESSION: usize = 1024;
/// Maximum concurrent queries per session, apart from polls and reads. At the limit, the connection stops reading requests.
const QUERIES_PER_SESSION: usize = 64;
/// Maximum number of tokens that a session creates at once. They share log entries, which makes provisioning fast.
const TOKENS_PER_SESSION: usize = 256;

/// Handles the requests of one connection.
pub(crate) struct RequestHandler<'a> {
    caller: &'a Caller,
    pipeline: &'a Pipeline,
    replier: Replier,
    /// One permit per presence poll or view of the cluster.
    poll_slots: Arc<Semaphore>,
    /// One permit per query that is neither a poll nor a read.
    query_slots: Arc<Semaphore>,
    /// One permit per token that is being created.
    token_slots: Arc<Semaphore>,
    /// The reads of retained topics, which end with the connection.
    reads: Vec<AbortOnDrop<()>>,
    /// Started by the first backup request.
    backups: Option<BackupWorker>,
}

impl<'a> RequestHandler<'a> {
    pub fn new(caller: &'a Caller, pipeline: &'a Pipeline) -> Self {
        Self {
            caller,
            pipeline,
            replier: pipeline.replier(),
            poll_slots: Arc::new(Semaphore::new(POLLS_PER_SESSION)),
            query_slots: Arc::new(Semaphore::new(QUERIES_PER_SESSION)),
            token_slots: Arc::new(Semaphore::new(TOKENS_PER_SESSION)),
            reads: Vec::new(),
            backups: None,
        }
    }

    /// Answers a request. Queries, views of the cluster, new tokens and backups continue in the background, so that they do
    /// not block the client's other requests. Any query can take long, because it waits for overdue timers and unfinished work.
    pub async fn handle(&mut self, request: Request) {
        match request {
            Request::Status { request_id, detail } => {
                let reply = self.caller.status_with(detail).await.map(|mut status| {
                    // Exclude the requesting session.
                    status.sessions = status.sessions.saturating_sub(1);
                    Reply::Status { request_id, status: Box::new(status) }
                });
                self.answer(request_id, reply);
            }
            Request::Cluster { request_id, digest } => self.survey_cluster(request_id, digest),
            Request::SetPassword { request_id, user, password } => {
                let set = self.pipeline.session().set_password(request_id, &user, password).await;
                self.answer_done(request_id, set);
            }
            Request::CreateToken { request_id, user, token, description, expires_at } => {
                let slot = self.token_slots.clone().acquire_owned().await;
                let session = self.pipeline.session();
                let replier = self.replier.clone();
                drop(runtime::spawn(async move {
                    let id = session.create_token(request_id, &user, &token, description, expires_at).await;
                    drop(slot);
                    replier.send(match id {
                        Ok(id) => Reply::Operated { request_id, outcome: Outcome::TokenCreated(id) },
                        Err(error) => rejection(request_id, error),
                    });
                }));
            }
            Request::ChangeMembership { request_id, change } => {
                self.answer_done(request_id, self.pipeline.session().change_membership(request_id, change).await)
            }
            Request::TransferLeadership { request_id, server } => {
                self.answer_done(request_id, self.pipeline.session().transfer_leadership(&server).await)
            }
            Request::Query { request_id, query: query @ Query::Presence { .. }, wait_ms } => {
                self.poll_presence(request_id, query, Duration::from_millis(wait_ms.into()))
            }
            Request::Query { request_id, query: query @ (Query::Read { .. } | Query::Jobs(_)), wait_ms } => {
                self.start_read(request_id, query, Duration::from_millis(wait_ms.into()))
            }
            Request::Query { request_id, query: query @ Query::Job { .. }, wait_ms: wait_ms @ 1.. } => {
                self.start_read(request_id, query, Duration::from_millis(wait_ms.into()))
            }
            Request::Query { request_id, query, .. } => {
                let slot = self.query_slots.clone().acquire_owned().await;
                self.spawn_query(request_id, query, Duration::ZERO, slot.expect("the semaphore is never closed"));
            }
            Request::Backup { request_id } => {
                let start = BackupRequest::Start(self.pipeline.session());
                self.submit_backup(request_id, start);
            }
            Request::ReadBackup { request_id, backup, offset } => {
                self.submit_backup(request_id, BackupRequest::Read { backup, offset })
            }
            // The reader handles these.
            Request::Hello { .. } | Request::Ping(_) | Request::Flush | Request::Goodbye => {}
        }
    }

    fn answer(&self, request_id: RequestId, reply: Result<Reply, RequestError>) {
        self.replier.send(reply.unwrap_or_else(|error| rejection(request_id, error)));
    }

    fn answer_done(&self, request_id: RequestId, result: Result<(), RequestError>) {
        self.answer(request_id, result.map(|()| Reply::Operated { request_id, outcome: Outcome::Done }));
    }

    fn poll_presence(&self, request_id: RequestId, query: Query, wait: Duration) {
        let Ok(slot) = self.poll_slots.clone().try_acquire_owned() else {
            return self.replier.send(rejection(request_id, RequestError::Busy));
        };
        self.spawn_query(request_id, query, wait, slot);
    }

    fn spawn_query(&self, request_id: RequestId, query: Query, wait: Duration, slot: OwnedSemaphorePermit) {
        let session = self.pipeline.session();
        let replier = self.replier.clone();
        drop(runtime::spawn(async move {
            let result = session.query(&query, wait).await;
            drop(slot);
            send_answer(&replier, request_id, result);
        }));
    }

    fn survey_cluster(&self, request_id: RequestId, digest: bool) {
        let Ok(slot) = self.poll_slots.clone().try_acquire_owned() else {
            return self.replier.send(rejection(request_id, RequestError::Busy));
        };
        let caller = self.caller.clone();
        let replier = self.replier.clone();
        drop(runtime::spawn(async move {
            let reply = caller.cluster(digest).await.map(|mut view| {
                // Exclude the requesting session.
                let own = view.servers.iter_mut().find(|server| server.name == view.answered_by);
                if let Some(details) = own.and_then(|server| server.details.as_mut()) {
                    details.sessions = details.sessions.saturating_sub(1);
                }
                Reply::Cluster { request_id, view: Box::new(view) }
            });
            drop(slot);
            replier.send(reply.unwrap_or_else(|error| rejection(request_id, error)));
        }));
    }

    fn start_read(&mut self, request_id: RequestId, query: Query, wait: Duration) {
        self.reads.retain(|read| !read.0.is_finished());
        if self.reads.len() >= READS_PER_SESSION {
            self.caller.broker().metrics().hit(Limit::TopicReads);
            return self.replier.send(rejection(request_id, RequestError::Busy));
        }
        let Some(slot) = self.caller.broker().try_start_read() else {
            return self.replier.send(rejection(request_id, RequestError::Busy));
        };
        let session = self.pipeline.session();
        let replier = self.replier.clone();
        self.reads.push(AbortOnDrop(runtime::spawn(async move {
            let result = session.query(&query, wait).await;
            drop(slot);
            send_answer(&replier, request_id, result);
        })));
    }

    fn submit_backup(&mut self, request_id: RequestId, request: BackupRequest) {
        let idle_timeout = self.caller.broker().settings().backup_idle_timeout;
        let worker = self.backups.get_or_insert_with(|| BackupWorker::spawn(self.replier.clone(), idle_timeout));
        worker.submit(request_id, request);
    }
}

fn send_answer(replier: &Replier, request_id: RequestId, result: Result<QueryResult, RequestError>) {
    match result {
        Ok(QueryResult { answer, runs, permit }) => {
            let (messages, contents) = runs.into_iter().unzip();
            replier.send_with(Reply::Answer { request_id, answer: Box::new(answer), messages }, contents, permit);
        }
        Err(error) => replier.send(rejection(request_id, error)),
    }
}
