//! Every kind of call, and the results that it can have. A new operation does not compile until it is listed here.

use restante_proto::job::search::JobAction;
use restante_proto::limits::usage::UsageQuery;
use restante_proto::messaging::session;
use restante_proto::messaging::sharing::Recipients;
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::queue::Nack;
use restante_proto::request::operation::Operation as Op;
use restante_proto::request::query::Query as Q;
use restante_proto::security::access::{AccessChange as Change, AccessQuery as Ask};
use serde_json::Value;

use self::Class::{Denied, Rejected, Succeeded};
use crate::history::Action::{self, Consume, Operate, Query};
use crate::history::{Connect, Failure, Outcome, Reply, Settle, Source};

/// The class of a definite result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Class {
    Succeeded,
    /// It failed because of its arguments, or of the state of what they name.
    Rejected,
    /// The user lacks a permission, or a login has failed.
    Denied,
}

/// Classes that a kind of call cannot have, and the reason.
pub(super) type Impossible = (&'static [Class], &'static str);

const FOR_ANYONE: Impossible = (&[Denied], "it needs no permission");
const FOR_OWNER: Impossible = (&[Denied], "the state machine rejects another user's call");
const FILTERED: Impossible = (&[Denied], "it leaves out what the user may not see");
const INFALLIBLE: Impossible = (&[Rejected], "it has no argument that can be wrong");
const FOR_OPERATOR: Impossible = (&[Succeeded], "clients name no real server; faults change the membership");
const FOR_RUNNER: Impossible = (&[Succeeded, Rejected, Denied], "only the runner of a bridge does it");
const UNANSWERED: Impossible = (&[Succeeded, Denied], "its client records only whether it is malformed");

macro_rules! operations {
    ($($pattern:pat $(if $guard:expr)? => $name:literal $(, $impossible:ident)*;)*) => {
        /// The name of each kind of call, and the results that it cannot have.
        pub(super) const OPERATIONS: &[(&str, &[Impossible])] = &[$(($name, &[$($impossible),*])),*];

        pub(super) fn name(action: &Action) -> &'static str {
            match action {
                $($pattern $(if $guard)? => $name,)*
            }
        }
    };
}

operations! {
    Action::Connect(Connect { session: None, .. }) => "connect";
    Action::Connect(Connect { session: Some(_), .. }) => "connect a session";
    Action::Close(..) => "close";
    Action::SetPassword { .. } => "set password";
    Action::CreateToken { .. } => "create token";
    Action::Forge(_)
    | Operate(Op::Access(Change::SetPasswordHash { .. } | Change::AddToken { .. } | Change::InstallAdminToken { .. }))
        => "forge a command", UNANSWERED;
    Action::Status => "status", INFALLIBLE;
    Action::Backup => "backup";

    Action::OpenProducer(_) | Operate(Op::OpenProducer { .. }) => "open producer";
    Operate(Op::CloseProducer { .. }) => "close producer", FOR_ANYONE, INFALLIBLE;
    Action::Send { to: Recipients::Client(_), .. } => "send to a client";
    Action::Send { to: Recipients::Clients(_), .. } => "send to clients";
    Action::Send { to: Recipients::Queue(_), .. } => "send to a queue";
    Action::Send { to: Recipients::Job(_), .. } => "send a unique or dependent job";
    Action::Send { to: Recipients::Topic(_), .. } => "publish";
    Action::Send { to: Recipients::Broadcast, .. } => "broadcast";
    Action::Send { to: Recipients::Exchange(_), .. } => "send to an exchange";
    Action::Send { to: Recipients::Position(_), .. } => "advance a position", FOR_RUNNER;
    Action::Request { .. } => "request";

    Consume(Source::Inbox { .. }) => "consume an inbox";
    Consume(Source::Queue { .. }) => "consume a queue";
    Consume(Source::Topic { cursor: None, .. }) => "consume a topic";
    Consume(Source::Topic { cursor: Some(_), .. }) => "consume a cursor";
    Consume(Source::Presence) => "consume presence", FILTERED, INFALLIBLE;
    Action::Settle { settle: Settle::Ack, .. } => "ack";
    Action::Settle { settle: Settle::AckUpTo, .. } => "ack up to";
    Action::Settle { settle: Settle::Nack(Nack::Release), .. } => "release";
    Action::Settle { settle: Settle::Nack(Nack::Retry { .. } | Nack::RetryUpTo { .. }), .. } => "retry";
    Action::Settle { settle: Settle::Nack(Nack::DeadLetter { .. }), .. } => "dead-letter";
    Action::Settle { settle: Settle::Extend(_), .. } => "extend";
    Action::Settle { settle: Settle::Nack(Nack::Postpone { .. }), .. } => "postpone";
    Action::Settle { settle: Settle::Nack(Nack::Decline { .. }), .. } => "decline";
    Action::Settle { settle: Settle::Complete(_), .. } => "complete";
    Action::Settle { settle: Settle::Progress(_), .. } => "report progress";
    Action::Settle { settle: Settle::Return { .. }, .. } => "return";
    Action::Settle { settle: Settle::AckAndSend { .. }, .. }
    | Action::Send { to: Recipients::AckAndSend(_), .. } => "ack and send";

    Action::Subscribe(session::Source::Topics(_), _) => "subscribe a session to topics";
    Action::Subscribe(session::Source::Group { .. }, _) => "subscribe a session to a group";
    Action::Subscribe(session::Source::Queue(_), _) => "subscribe a session to a queue";
    Action::Unsubscribe(_) => "unsubscribe a session", FOR_ANYONE, INFALLIBLE;

    Operate(Op::Register { .. }) => "register";
    Operate(Op::Deregister { .. }) => "deregister";
    Operate(Op::AssignServer { .. }) => "assign server";
    Operate(Op::SetInbox { .. }) => "set inbox";
    Operate(Op::UpdateInboxRetry { .. }) => "update inbox retry";
    Operate(Op::NackInbox { .. }) => "nack inbox";
    Operate(Op::CreateQueue { .. }) => "create queue";
    Operate(Op::UpdateQueue { .. }) => "update queue";
    Operate(Op::DeleteQueue { .. }) => "delete queue";
    Operate(Op::DeleteMessage { .. }) => "delete message";
    Operate(Op::Purge(_)) => "purge";
    Operate(Op::Redrive { .. }) => "redrive";
    Operate(Op::CancelJob { .. }) => "cancel job";
    Operate(Op::RunNow { .. }) => "run now";
    Operate(Op::ChangeJobs(change)) if change.action == JobAction::Requeue => "requeue jobs";
    Operate(Op::ChangeJobs(_)) => "change jobs";
    Operate(Op::PauseQueue { .. }) => "pause queue";
    Operate(Op::PauseJobs { .. }) => "pause jobs";
    Operate(Op::MuteProblem { .. }) => "mute problem";
    Operate(Op::DisconnectConsumer { .. }) => "disconnect consumer";
    Operate(Op::PutSchedule { .. }) => "put schedule";
    Operate(Op::PauseSchedule { .. }) => "pause schedule", FOR_OWNER;
    Operate(Op::RunSchedule { .. }) => "run schedule";
    Operate(Op::DeleteSchedule { .. }) => "delete schedule", FOR_OWNER;
    Operate(Op::AnnounceRelease(_)) => "announce release";
    Operate(Op::ChangeRelease { .. }) => "change release";
    Operate(Op::CreateTopic { .. }) => "create topic";
    Operate(Op::DeleteTopic { .. }) => "delete topic";
    Operate(Op::SetSubscription { when_full: None, .. }) => "subscribe";
    Operate(Op::SetSubscription { when_full: Some(_), .. }) => "subscribe with a policy";
    Operate(Op::Subscribe { .. }) => "subscribe as in 0.4";
    Operate(Op::Unsubscribe { .. }) => "unsubscribe";
    Operate(Op::SetRetention { .. }) => "set retention";
    Operate(Op::MoveCursor { .. }) => "move cursor";
    Operate(Op::CommitCursor { .. }) => "commit cursor";
    Operate(Op::DeleteCursor { .. }) => "delete cursor";
    Operate(Op::CancelScheduled { .. }) => "cancel scheduled";
    Operate(Op::DeleteObjects { .. }) => "delete objects";
    Operate(Op::EndSession { .. }) => "end session";
    Operate(Op::DeleteLastValues { .. }) => "delete last values";
    Operate(Op::UpdateQuotas(_)) => "update quotas";
    Operate(Op::ReadClock) => "read clock", FOR_ANYONE, INFALLIBLE;
    Operate(Op::TakeDigest) => "take digest";
    Operate(Op::Routing { .. }) => "change routing";
    Operate(Op::Bridge { .. }) => "change bridge";
    Operate(Op::Resume) => "resume";
    Operate(Op::Membership(_)) => "membership", FOR_OPERATOR;

    Operate(Op::Access(Change::CreateUser { .. })) => "create user";
    Operate(Op::Access(Change::ImportUser { .. })) => "import user";
    Operate(Op::Access(Change::ImportPassword { .. })) => "import password";
    Operate(Op::Access(Change::UpdateUser { .. })) => "update user";
    Operate(Op::Access(Change::DeleteUser { also, .. })) if also.objects => "delete user with its objects";
    Operate(Op::Access(Change::DeleteUser { .. })) => "delete user";
    Operate(Op::Access(Change::CreateRole { .. })) => "create role";
    Operate(Op::Access(Change::UpdateRole { .. })) => "update role";
    Operate(Op::Access(Change::DeleteRole { .. })) => "delete role";
    Operate(Op::Access(Change::RevokeToken { .. })) => "revoke token";
    Operate(Op::Access(Change::CreateNamespace { .. })) => "create namespace";
    Operate(Op::Access(Change::UpdateNamespace { .. })) => "update namespace";
    Operate(Op::Access(Change::SetTopicCrossing { .. })) => "set topic crossing";
    Operate(Op::Access(Change::HandOver { .. })) => "hand over";
    Operate(Op::Access(Change::DeleteNamespace { .. })) => "delete namespace";

    Query { query: Q::Clients { .. }, .. } => "query clients", FILTERED, INFALLIBLE;
    Query { query: Q::Inbox(_), .. } => "query inbox";
    Query { query: Q::Backlog { .. }, .. } => "query backlog";
    Query { query: Q::Retained { .. }, .. } => "query retained";
    Query { query: Q::Presence { .. }, .. } => "query presence", FILTERED, INFALLIBLE;
    Query { query: Q::Queues { .. }, .. } => "query queues", FILTERED, INFALLIBLE;
    Query { query: Q::Queue(_), .. } => "query queue";
    Query { query: Q::Consumers { .. }, .. } => "query consumers";
    Query { query: Q::Peek { .. }, .. } => "query peek";
    Query { query: Q::Job { .. }, wait_ms: 0 } => "query job";
    Query { query: Q::Job { .. }, .. } => "wait for a job";
    Query { query: Q::Jobs(_), .. } => "search jobs";
    Query { query: Q::JobDetails(_), .. } => "query job details";
    Query { query: Q::JobQueues(_), .. } => "query the queues of a job", FILTERED;
    Query { query: Q::Dependencies { .. }, .. } => "query dependencies";
    Query { query: Q::Tasks(_), .. } => "query tasks";
    Query { query: Q::Why(WhySubject::Queue(_)), .. } => "explain a queue";
    Query { query: Q::Why(WhySubject::Job(_)), .. } => "explain a job";
    Query { query: Q::Why(WhySubject::Inbox(_)), .. } => "explain an inbox";
    Query { query: Q::Why(WhySubject::Bridge(_)), .. } => "explain a bridge";
    Query { query: Q::Bridge(_), .. } => "query bridge";
    Query { query: Q::Bridges { .. }, .. } => "query bridges", FILTERED, INFALLIBLE;
    Query { query: Q::Remotes, .. } => "query remotes", FILTERED, INFALLIBLE;
    Query { query: Q::Workers { .. }, .. } => "query workers", FILTERED, INFALLIBLE;
    Query { query: Q::Schedules { .. }, .. } => "query schedules", FILTERED, INFALLIBLE;
    Query { query: Q::Schedule(_), .. } => "query schedule", FILTERED;
    Query { query: Q::Releases { .. }, .. } => "query releases", FILTERED, INFALLIBLE;
    Query { query: Q::LastWithKey { .. }, .. } => "query last with key";
    Query { query: Q::Topics { .. }, .. } => "query topics", FILTERED, INFALLIBLE;
    Query { query: Q::Topic(_), .. } => "query topic";
    Query { query: Q::Subscribers { .. }, .. } => "query subscribers";
    Query { query: Q::Subscriptions { .. }, .. } => "query subscriptions";
    Query { query: Q::Read { .. }, .. } => "query read";
    Query { query: Q::Cursors { .. }, .. } => "query cursors";
    Query { query: Q::Cursor { .. }, .. } => "query cursor";
    Query { query: Q::Sessions { .. }, .. } => "query sessions", FILTERED, INFALLIBLE;
    Query { query: Q::LastValues { .. }, .. } => "query last values", FILTERED;
    Query { query: Q::LastValue(_), .. } => "query last value";
    Query { query: Q::Scheduled { .. }, .. } => "query scheduled";
    Query { query: Q::Overview(_), .. } => "query overview", FILTERED, INFALLIBLE;
    Query { query: Q::History { .. }, .. } => "query history";
    Query { query: Q::Usage(UsageQuery::Namespace), .. } => "query usage", FOR_ANYONE, INFALLIBLE;
    Query { query: Q::Usage(UsageQuery::Accounts { .. }), .. } => "query accounts", FILTERED, INFALLIBLE;
    Query { query: Q::Usage(UsageQuery::Objects { .. }), .. } => "query objects", FILTERED, INFALLIBLE;
    Query { query: Q::NamespaceStatus, .. } => "query namespace status", FOR_ANYONE, INFALLIBLE;
    Query { query: Q::Routing(_), .. } => "query routing";
    Query { query: Q::Totals, .. } => "query totals", INFALLIBLE;
    Query { query: Q::Quotas, .. } => "query quotas", INFALLIBLE;

    Query { query: Q::Access(Ask::Users { .. }), .. } => "query users", INFALLIBLE;
    Query { query: Q::Access(Ask::User(_)), .. } => "query user";
    Query { query: Q::Access(Ask::Roles { .. }), .. } => "query roles", INFALLIBLE;
    Query { query: Q::Access(Ask::Role(_)), .. } => "query role";
    Query { query: Q::Access(Ask::Tokens { .. }), .. } => "query tokens";
    Query { query: Q::Access(Ask::Namespaces { .. }), .. } => "query namespaces", FILTERED, INFALLIBLE;
    Query { query: Q::Access(Ask::Namespace(_)), .. } => "query namespace", FILTERED;
    Query { query: Q::Access(Ask::Identity), .. } => "query identity", FOR_ANYONE, INFALLIBLE;
    Query { query: Q::Access(Ask::HasPasswordHash { .. }), .. } => "query password hash";
    Query { query: Q::Access(Ask::Objects { .. }), .. } => "query shared objects";
    Query { query: Q::Access(Ask::Check { .. }), .. } => "query check";
}

/// The classes of the results in `outcome`. An unknown outcome or a lost connection has none.
pub(super) fn classes(action: &Action, outcome: &Outcome) -> Vec<Class> {
    let of_error = |error: &Value| {
        let mentions = |codes: &[&str]| codes.iter().any(|code| error.to_string().contains(code));
        let is_login = matches!(action, Action::Connect(_));
        if mentions(&["PermissionDenied"]) || (is_login && mentions(&["Unauthenticated"])) {
            return Some(Denied);
        }
        // Any call can get these, so they say nothing about this one.
        let is_general = mentions(&["Unauthenticated", "PermissionsChanged", "Connections", "Busy", "NoLeader"]);
        // Any call finds out that its namespace was deleted and, over HTTP, that it has too many connections.
        let names_access = match action {
            Query {
                query: Q::Access(Ask::Users { .. } | Ask::Roles { .. } | Ask::Namespaces { .. } | Ask::Identity),
                ..
            } => false,
            action => matches!(action, Operate(Op::Access(_)) | Query { query: Q::Access(_), .. }),
        };
        let lacks_namespace = error == "NotFound" || error["NotFound"]["kind"] == "Namespace";
        let is_general = is_general || error == "QuotaExceeded" || (lacks_namespace && !names_access);
        (is_login || !is_general).then_some(Rejected)
    };
    let of_failure = |failure: &Failure| match failure {
        Failure::Rejected(code) => of_error(code.pattern()),
        Failure::Invalid(_) => Some(Rejected),
        _ => None,
    };
    match outcome {
        Ok(Reply::Sent(outcomes)) => Vec::from_iter(outcomes.iter().filter_map(|sent| match sent {
            Ok(sent) if sent.pattern().to_string().contains("Rejected") => of_error(sent.pattern()),
            Ok(_) => Some(Succeeded),
            Err(failure) => of_failure(failure),
        })),
        Ok(Reply::DeliveryEnded(_)) => vec![Rejected],
        Ok(Reply::Unconfirmed) => Vec::new(),
        Ok(_) => vec![Succeeded],
        Err(failure) => Vec::from_iter(of_failure(failure)),
    }
}
