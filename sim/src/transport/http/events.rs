//! Event streams that resume at any server, like a browser's `EventSource`.

use std::io::ErrorKind;
use std::time::Duration;

use restante_runtime as runtime;
use serde_json::{Value, json};

use super::api::{Api, lost};
use super::decode::{parse, require};
use super::problem::Problem;
use super::request::{Request, route};
use super::socket::{Event, Events};
use crate::history::{Failure, Stage};
use crate::plan::Feature;
use crate::transport::retry::RETRY_DELAY;

/// How often an idle stream sends a comment.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct EventSource {
    request: Request,
    /// Returns the query that stands for an event id.
    resume: fn(&str) -> Value,
    last_id: Option<String>,
    events: Option<Events>,
}

impl EventSource {
    /// `request` is for the first stream.
    pub fn new(request: Request, resume: fn(&str) -> Value) -> Self {
        Self { request, resume, last_id: None, events: None }
    }

    /// Returns the events up to the next one with an id. Those before it would be repeated after a reconnect.
    pub async fn next(&mut self, api: &Api) -> Result<Vec<Event>, Failure> {
        let mut batch = Vec::new();
        loop {
            let mut events = match self.events.take() {
                Some(events) => events,
                None => {
                    batch.clear();
                    Events::new(api.poll(self.next_request(api)).await?.into_stream()?)
                }
            };
            let Some(event) = read(api, &mut events).await? else { continue };
            let id = event.id.clone();
            batch.push(event);
            self.events = Some(events).filter(|_| id.is_none() || !api.ctx.plan.has(Feature::Churn) || api.chance(0.8));
            if id.is_some() {
                self.last_id = id;
                return Ok(batch);
            }
        }
    }

    fn next_request(&self, api: &Api) -> Request {
        let mut request = self.request.clone().header("accept", api.maybe("text/event-stream").unwrap_or("*/*"));
        match &self.last_id {
            None => request,
            Some(id) if api.chance(0.7) => request.header("Last-Event-ID", id),
            Some(id) => {
                request.query.retain(|name, _| name == "consumer");
                request.query((self.resume)(id))
            }
        }
    }
}

/// Reads an event. Returns `None` if the stream has to be opened again.
async fn read(api: &Api, events: &mut Events) -> Result<Option<Event>, Failure> {
    // During the faults, waiting for a keepalive would leave too little time to find another server.
    let is_healed = api.ctx.stages.have_reached(Stage::Heal);
    let silence = if is_healed { KEEPALIVE_INTERVAL } else { api.poll_wait() } + api.ctx.plan.round_trip();
    events.set_read_timeout(KEEPALIVE_INTERVAL + api.ctx.plan.stall_time());
    match events.next(silence).await {
        Ok(event) if event.name == "end" => {
            let problem = Problem::parse(event.data)?;
            if !problem.is_transient() && problem.status() != 504 {
                return Err(problem.cause());
            }
            runtime::sleep(RETRY_DELAY).await;
            Ok(None)
        }
        Ok(event) => Ok(Some(event)),
        Err(error) if error.kind() == ErrorKind::InvalidData => Err(lost(error)),
        Err(_) => Ok(None),
    }
}

/// Reads a server's event log, and returns the status that follows it.
pub(super) async fn status(api: &Api) -> Result<Value, Failure> {
    let mut last = 0;
    let mut has_resumed = false;
    loop {
        let request = match route!("GET /v1/events") {
            request if api.chance(0.5) => request.header("Last-Event-ID", last.to_string()),
            request => request.query(json!({ "after": api.unless(0, last) })),
        };
        let mut events = Events::new(api.send(request).await?.into_stream()?);
        // Each server has ids of its own.
        last = 0;
        while let Some(event) = read(api, &mut events).await? {
            match event.name.as_str() {
                "status" if std::mem::replace(&mut has_resumed, true) => return Ok(event.data),
                "status" => break,
                "event" => {
                    let id: u64 = parse(&event.data["id"])?;
                    require(std::mem::replace(&mut last, id) < id, "the ids of events increase", &event.data)?;
                }
                _ => {}
            }
        }
    }
}
