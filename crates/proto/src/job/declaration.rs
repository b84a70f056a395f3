//! The releases of applications, which declare queue settings and schedules.
//!
//! A worker [announces](Announcement) its release, and then declares one object per [`ReleaseChange`]. The state machine checks
//! each change against the releases that it knows, so old and new processes may interleave in any way.
//! `docs/reference/releases.md` has the rules. Restante's own releases are in [`crate::release`].

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::job::schedule::Schedule;
use crate::queue::QueueSetting;
use crate::{ErrorCode, Id, Name, Timestamp, limits};

/// Identifies a release among those of one user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReleaseName {
    /// The application, or null if it has no name.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub application: Option<Name>,
    /// A version, a commit, or a hash of what the release declares.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub release: Name,
}

impl fmt::Display for ReleaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "release {}", self.release)?;
        self.application.iter().try_for_each(|application| write!(f, " of {application}"))
    }
}

/// Says that a process of a release is running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// The release.
    pub name: ReleaseName,
    /// From 1 to [`limits::RELEASE_QUEUES_MAX`] of its queues, by which an application without a name is recognized. The caller
    /// needs `send` or `consume` on the first.
    pub queues: Vec<Name>,
}

impl Announcement {
    /// Checks the names and their number.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidSetting`] with what is wrong.
    pub fn check(&self) -> Result<(), ErrorCode> {
        let count = self.queues.len();
        let max = limits::RELEASE_QUEUES_MAX;
        if !(1..=max).contains(&count) {
            return Err(ErrorCode::InvalidSetting(format!("a release names 1 to {max} queues, not {count}")));
        }
        let mut names = self.queues.iter().chain(&self.name.application).chain([&self.name.release]);
        names.try_for_each(|name| Name::check(name)).map_err(|bad| ErrorCode::InvalidSetting(bad.to_string()))
    }
}

/// The state of a release after its announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = AnnouncedRelease))]
pub struct Announced {
    /// The release's id.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub id: Id,
    /// Whether another release of the application has taken effect since this one did.
    pub superseded: bool,
    /// Whether the caller should declare its queue settings and schedules now, and then finish the declaration.
    pub pending: bool,
}

/// A step of a declaration, which only the release's user can make, or a change that an administrator can make too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseChange {
    /// Declares settings of a queue that exists. Declarations without a release then leave those settings alone.
    Queue {
        /// The queue's name.
        queue: Name,
        /// The settings that the application's code gives.
        settings: Vec<QueueSetting>,
        /// If set, the settings that only an earlier release of the named application has declared return to these values, or
        /// else to those of a new queue.
        defaults: Option<Vec<QueueSetting>>,
    },
    /// Creates or replaces a schedule, and resumes it if it was paused because a release omitted it.
    Schedule {
        /// The schedule's name.
        name: Name,
        /// Its definition.
        schedule: Box<Schedule>,
    },
    /// Ends the declaration. Returns [`Outcome::Removed`](crate::request::operation::Outcome::Removed) with the number of schedules that
    /// it has paused.
    Finish {
        /// Whether the release has declared all schedules of its application, so that the others are paused.
        is_complete: bool,
    },
    /// Makes the release the newest of its application, as in a rollback. Its processes then declare again.
    Activate,
    /// Forgets the release. What it has declared stays.
    Delete,
}

/// A release that the cluster knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseInfo {
    /// Its id.
    pub id: Id,
    /// Its name and its application.
    pub name: ReleaseName,
    /// When it was first announced.
    pub created_at: Timestamp,
    /// The release of the application that is in effect instead.
    pub superseded_by: Option<Name>,
    /// Whether a process has yet to make or finish its declaration.
    pub pending: bool,
    /// Whether it is superseded, or another release of the application was announced more recently. While it is contested or
    /// pending, its processes announce it every 10 seconds. Otherwise they write nothing.
    pub contested: bool,
}
