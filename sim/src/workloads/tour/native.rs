//! Episodes about the native operations and queries, written as frames.

use bytes::BytesMut;
use restante_proto::access::AccessChange;
use restante_proto::client::{Reply, Request};
use restante_proto::command::{self, Command, encode_content};
use restante_proto::consumer::{Attach, ConsumerSource};
use restante_proto::internal::ANONYMOUS;
use restante_proto::operation::Operation;
use restante_proto::query::Query;
use restante_proto::queue::QueueSetting;
use restante_proto::quota::ClusterQuota;
use restante_proto::retention::{Bookmark, OpenCursor, Retention, Start};
use restante_proto::sharing::{Address, Target, WhenFull};
use restante_proto::{Epoch, ErrorCode, Id, Offset, Sequence, frame, samples};
use restante_state::check_command;
use serde_json::{Value, json};

use super::episode::{Episode, Step, Stop, name, variant};
use crate::options::{command_samples, request_samples};

fn outcome(outcome: Value) -> Value {
    json!({ "Operated": { "outcome": outcome } })
}

fn rejected(error_code: &str) -> Value {
    json!({ "Rejected": { "error_code": error_code } })
}

/// An answer that contains `answer`, with runs that start at these offsets.
pub(super) fn answer(answer: Value, offsets: &[u64]) -> Value {
    let runs: Value = offsets.iter().map(|offset| json!({ "first": { "offset": offset } })).collect();
    json!({ "Answer": { "answer": answer, "messages": runs } })
}

fn id(value: &Value) -> Id {
    Id(value.as_u64().unwrap_or_default())
}

impl Episode {
    pub(super) async fn operate(&mut self, operation: Operation, expected: Value) -> Step<Value> {
        let request_id = self.request_id();
        self.expect_command(&Command::Operate { request_id, operation }, &[], expected).await
    }

    pub(super) async fn query(&mut self, query: Query, expected: Value) -> Step<Value> {
        self.expect_native(|request_id| Request::Query { request_id, query, wait_ms: 0 }, expected).await
    }

    /// Sends a run of three messages anonymously.
    async fn send_run(&mut self, to: Target<'_>) -> Step {
        let open = samples::open_producer(self.request_id(), ANONYMOUS);
        let opened = self.expect_command(&open, &[], json!({})).await?;
        let (producer, content) =
            (id(&opened["Operated"]["outcome"]["ProducerOpened"]["producer"]), encode_content(&Vec::new(), b"text"));
        let sizes = vec![content.len() as u32; 3];
        let run = Command::SendBatch { producer, sequence: Sequence(1), confirmed: Sequence(0), to, sizes };
        self.expect_command(&run, &content.repeat(3), json!({ "PublishAcks": { "first": 1 } })).await.map(drop)
    }
}

/// An operation is applied once per request id, and listings continue after their last item.
pub(super) async fn operations(episode: &mut Episode) -> Step {
    let [a, b, topic] = ["a", "b", "topic"].map(|suffix| name(&episode.name(suffix)));
    let create = |queue: &_, settings| Operation::CreateQueue { queue: Clone::clone(queue), settings };
    let first = Command::Operate { request_id: episode.request_id(), operation: create(&a, Vec::new()) };
    for _ in 0..2 {
        episode.expect_command(&first, &[], outcome(json!("Created"))).await?;
    }
    episode.operate(create(&a, Vec::new()), outcome(json!("Done"))).await?;
    episode.operate(create(&a, vec![QueueSetting::Paused(true)]), rejected("QueueExists")).await?;
    episode.operate(create(&b, Vec::new()), outcome(json!("Created"))).await?;
    let second = answer(json!({ "Queues": { "items": [{ "name": b }] } }), &[]);
    episode.query(Query::Queues { after: Some(a.clone()), limit: 1 }, second).await?;

    for queue in [&a, &b] {
        let subscribe = Operation::Subscribe {
            subscriber: Address::Queue(queue.clone()),
            filter: topic.clone(),
            when_full: WhenFull::Skip,
        };
        episode.operate(subscribe, outcome(json!("Done"))).await?;
    }
    let mut after = None;
    for (queue, more) in [(&a, true), (&b, false)] {
        let page = json!({ "Subscriptions": { "items": [{ "subscriber": { "Queue": queue } }], "more": more } });
        let query = Query::Subscriptions { of: Address::Topic(topic.clone()), after, limit: 1 };
        let page = episode.query(query, answer(page, &[])).await?;
        after = Some((id(&page["Answer"]["answer"]["Subscriptions"]["items"][0]["subscriber_id"]), topic.clone()));
    }

    episode.send_run(Target::Queue(&a)).await?;
    let purge =
        Command::Operate { request_id: episode.request_id(), operation: Operation::Purge(Address::Queue(a.clone())) };
    let removed = outcome(json!({ "Removed": { "messages": 3 } }));
    episode.expect_command(&purge, &[], removed.clone()).await?;
    episode.send_run(Target::Topic(&topic)).await?;
    // The retry must not remove the messages that arrived in between.
    episode.expect_command(&purge, &[], removed).await?;
    let peek = Query::Peek { queue: a.clone(), after: Offset(4), limit: 9 };
    episode.query(peek, answer(json!({ "Peek": { "states": { "items": ["Ready", "Ready"] } } }), &[5, 6])).await?;
    let stats = json!({ "ready": 3, "counters": { "received": 6, "purged": 3 } });
    episode.query(Query::Queue(a), answer(json!({ "Queue": { "stats": stats } }), &[])).await.map(drop)
}

/// A cursor continues at its commit, and opening or moving it fences its consumer.
pub(super) async fn cursors(episode: &mut Episode) -> Step {
    let (topic, cursor) = (name(&episode.name("topic")), name("cursor"));
    let retain = |retention| Operation::SetRetention { topic: topic.clone(), retention };
    let read = |start, cursor| Query::Read { topic: topic.clone(), start, cursor, limit: 9 };
    let at = |after: u64| outcome(json!({ "Cursor": { "bookmark": { "after": after } } }));
    episode.query(read(Start::Earliest, None), rejected("NotRetained")).await?;
    episode.operate(retain(Some(Retention::default())), outcome(json!("Done"))).await?;
    episode.send_run(Target::Topic(&topic)).await?;

    let open = |request_id, epoch| Attach::cursor(request_id, &topic, cursor.clone(), Start::Earliest).at(epoch);
    let attached = |acked: u64| json!({ "Attached": { "attached": { "acked": acked } } });
    let first = open(episode.request_id(), Epoch(0));
    let opened = episode.expect_command(&first, &[], attached(0)).await?;
    let opened = &opened["Attached"]["attached"]["link"];
    let held = OpenCursor { topic: topic.clone(), name: cursor.clone(), epoch: Epoch(id(&opened["epoch"]).0) };
    let commit = |up_to| Operation::CommitCursor { cursor: held.clone(), up_to: Offset(up_to), close: false };
    let page = answer(json!({ "Read": { "next": { "after": 3 }, "missed": 0, "end": 3 } }), &[2]);
    episode.query(read(Start::Offset(Offset(2)), Some(held.clone())), page).await?;
    for up_to in [2, 1] {
        episode.operate(commit(up_to), outcome(json!("Done"))).await?;
    }
    let second = open(episode.request_id(), held.epoch);
    episode.expect_command(&second, &[], attached(2)).await?;
    episode.expect_command(&first, &[], json!({ "Rejected": { "error_code": { "EpochMismatch": {} } } })).await?;
    episode.operate(commit(3), rejected("CursorTaken")).await?;
    episode.operate(Operation::MoveCursor { topic: topic.clone(), name: cursor, to: Start::Latest }, at(3)).await?;
    episode.query(read(Start::Earliest, Some(held.clone())), rejected("CursorMoved")).await?;

    for retention in [None, Some(Retention::default())] {
        episode.operate(retain(retention), outcome(json!("Done"))).await?;
    }
    let bookmark = Bookmark { log: id(&opened["consumer"]), after: Offset(0) };
    episode.query(read(Start::Bookmark(bookmark), None), rejected("LogReplaced")).await.map(drop)
}

/// Whether a command has an operation that only servers may propose.
fn is_internal(command: &Command<'_>) -> bool {
    use AccessChange::{AddToken, InstallAdminToken, SetPasswordHash};
    let Command::Operate { operation, .. } = command else { return false };
    matches!(
        operation,
        Operation::AssignServer { .. }
            | Operation::Membership(_)
            | Operation::Access(SetPasswordHash { .. } | AddToken { .. } | InstallAdminToken { .. })
    )
}

/// Every form of the commands of these kinds is answered, and only a malformed one ends the connection.
pub(super) async fn every_command(episode: &mut Episode, kinds: &[&str]) -> Step {
    for mut command in command_samples() {
        if !kinds.contains(&variant(&format!("{command:?}"))) {
            continue;
        }
        if let Command::Operate { request_id, operation } = &mut command {
            *request_id = episode.request_id();
            match operation {
                // Other workloads depend on the quotas. The invalid value makes the cluster reject the whole update.
                Operation::UpdateQuotas(changes) => changes.push(ClusterQuota::Clients(0)),
                // The other samples and workloads expect no client and no producer of the sampled name.
                Operation::Register { name: client, .. } => *client = name(ANONYMOUS),
                _ => {}
            }
        }
        let (what, mut bytes) = (format!("{command:?}"), BytesMut::new());
        let has_content = command.request_id().is_none()
            || matches!(command, Command::Attach(Attach { source: ConsumerSource::Session { will: Some(_), .. }, .. }));
        command.put(&mut bytes, if has_content { &[0] } else { &[] });
        let is_malformed =
            check_command(command::KIND, &bytes[frame::HEADER_BYTES..]).is_err() || is_internal(&command);
        // A consumer must name the server that it is connected to, which may not be that of the sample.
        let may_be_malformed = is_malformed || matches!(command, Command::Attach(_));
        match episode.native_frame(&what, &bytes).await? {
            Reply::Rejected { error_code: ErrorCode::Malformed(_), .. } if may_be_malformed => {}
            // A command may need a higher feature level than the cluster has yet. The level rises only after every
            // server has declared the level that it supports.
            Reply::Rejected { error_code: ErrorCode::FeatureLevel { required, current }, .. }
                if required == command.feature_level() && current < required => {}
            reply if !is_malformed && !matches!(reply, Reply::Rejected { request_id: None, .. }) => {}
            reply => return Err(Stop::Wrong(format!("{what} was answered with {reply:?}"))),
        }
    }
    Ok(())
}

/// Every form of query is rejected, or gets the answer of its own kind.
pub(super) async fn every_query(episode: &mut Episode) -> Step {
    for request in request_samples() {
        let Request::Query { query, .. } = &request else { continue };
        let what = format!("{query:?}");
        let reply = episode.expect_native(|_| request, json!({})).await?;
        if reply["Answer"]["answer"][variant(&what)].is_null() && reply["Rejected"]["request_id"].is_null() {
            return Err(Stop::Wrong(format!("{what} was answered with {reply}")));
        }
    }
    Ok(())
}
