//! What a server does after a change to a user has succeeded, whichever protocol has brought the change.

use restante_proto::Name;
use restante_proto::limits::usage::Resource;
use restante_proto::monitoring::cluster::Severity;
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::security::access::AccessChange;
use restante_runtime::{self as runtime, JoinHandle};
use tokio::sync::oneshot;

use crate::api::session::RequestSession;
use crate::request_error::RequestError;

/// The kinds of objects whose end loses messages, or stops those that would have come.
const REPORTED_KINDS: [Resource; 5] =
    [Resource::Sessions, Resource::Subscriptions, Resource::DeadLetterRoutes, Resource::Schedules, Resource::Cursors];

/// Work that is due once a command has succeeded.
enum Work {
    /// Revokes the login tokens of a user whose password has changed.
    EndLogins(Name),
    /// Records this warning about the objects of a deleted user.
    ReportEnded(String),
}

/// A task that waits for the outcome of a command, and then does what must follow it.
///
/// Dropping this tells the task that the outcome is unknown, as when the caller disconnects. The password may have
/// changed, so the task still revokes the login tokens.
pub(crate) struct FollowUp {
    has_succeeded: oneshot::Sender<bool>,
    task: JoinHandle<Result<(), RequestError>>,
}

impl FollowUp {
    /// Reports the outcome of the command. The result resolves when the work is done, and need not be awaited.
    ///
    /// # Errors
    /// [`RequestError::Unknown`] if some of the work may be left undone.
    pub(crate) fn finish(self, has_succeeded: bool) -> impl Future<Output = Result<(), RequestError>> {
        let _ = self.has_succeeded.send(has_succeeded);
        async { self.task.await.unwrap_or(Err(RequestError::Unknown)) }
    }
}

impl RequestSession {
    /// Starts what must follow `command`. Call it before proposing the command, while a deleted user still has its objects.
    pub(crate) fn follow_up(&self, command: &Command<'_>) -> Option<FollowUp> {
        let Command::Operate { operation: Operation::Access(change), .. } = command else { return None };
        let work = match change {
            AccessChange::ImportPassword { user, .. } => Work::EndLogins(user.clone()),
            AccessChange::DeleteUser { user, .. } => Work::ReportEnded(self.describe_ending(user)?),
            _ => return None,
        };
        let (has_succeeded, outcome) = oneshot::channel();
        let session = self.with_new_deadline();
        let task = runtime::spawn(async move {
            match (work, outcome.await) {
                (Work::EndLogins(user), Ok(true) | Err(_)) => return session.end_logins(&user).await,
                (Work::ReportEnded(message), Ok(true)) => {
                    session.metrics().events.record(Severity::Warning, "user_objects_ended", None, message);
                }
                _ => {}
            }
            Ok(())
        });
        Some(FollowUp { has_succeeded, task })
    }

    fn describe_ending(&self, user: &Name) -> Option<String> {
        let state = self.node.replica.store.state_machine.lock();
        let (namespace, _) = state.namespace(self.namespace())?;
        let ending = state.ending_with_user(self.namespace(), user).into_iter();
        let reported = ending.filter(|(kind, _)| REPORTED_KINDS.contains(kind));
        let counts =
            Vec::from_iter(reported.map(|(kind, count)| format!("{}: {count}", kind.name().replace('-', " "))));
        (!counts.is_empty()).then(|| {
            format!(
                "user {user} in namespace {namespace} was deleted, which has ended its objects that have no other owner ({}). \
                 Create those again that are still needed. `restante user delete --hand-over-to` keeps subscriptions, routes and \
                 schedules",
                counts.join(", ")
            )
        })
    }
}
