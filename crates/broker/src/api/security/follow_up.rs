//! What a server does after a change to a user has succeeded, whichever protocol has brought the change.

use restante_proto::Name;
use restante_proto::limits::usage::Resource;
use restante_proto::monitoring::cluster::Severity;
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::security::access::AccessChange;

use crate::api::session::RequestSession;
use crate::request_error::RequestError;

/// The kinds of objects whose end loses messages, or stops those that would have come.
const REPORTED_KINDS: [Resource; 6] = [
    Resource::Sessions,
    Resource::Subscriptions,
    Resource::DeadLetterRoutes,
    Resource::Schedules,
    Resource::Cursors,
    Resource::DelayedMessages,
];

/// Work that is due once a command has succeeded.
pub(crate) enum FollowUp {
    /// Revokes the login tokens of a user whose password has changed.
    EndLogins(Name),
    /// Records this warning about the objects of a deleted user.
    ReportEnded(String),
}

impl RequestSession {
    /// What must follow the success of `command`. Call it before proposing the command, while a deleted user still has its objects.
    pub(crate) fn follow_up_of(&self, command: &Command<'_>) -> Option<FollowUp> {
        match command {
            Command::Operate { operation: Operation::Access(change), .. } => match change {
                AccessChange::ImportPassword { user, .. } => Some(FollowUp::EndLogins(user.clone())),
                AccessChange::DeleteUser { user } => self.describe_ending(user).map(FollowUp::ReportEnded),
                _ => None,
            },
            _ => None,
        }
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

    /// Does the work that follows a command.
    ///
    /// # Errors
    /// [`RequestError::Unknown`] if some of it may be left undone.
    pub(crate) async fn follow_up(&self, follow_up: FollowUp) -> Result<(), RequestError> {
        match follow_up {
            FollowUp::EndLogins(user) => self.end_logins(&user).await,
            FollowUp::ReportEnded(message) => {
                self.metrics().events.record(Severity::Warning, "user_objects_ended", None, message);
                Ok(())
            }
        }
    }
}
