//! The releases of applications, and their declarations.

use restante_proto::job::declaration::{Announcement, ReleaseInfo, ReleaseName};
use serde::{Deserialize, Serialize};

use super::{QueueSettingsRequest, name};
use crate::v1::problem::Problem;

/// A release of which a process is running.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"application": "shop", "release": "1.4.0", "queues": ["jobs"]}))))]
#[serde(deny_unknown_fields)]
pub struct ReleaseRequest {
    /// The application's name, if it has one.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub application: Option<String>,
    /// A version, a commit, or a hash of what the release declares.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub release: String,
    /// Its queues, by which an application without a name is recognized. The caller needs `send` or `consume` on the first.
    #[cfg_attr(test, schema(min_items = 1, max_items = 32))]
    pub queues: Vec<String>,
}

impl ReleaseRequest {
    /// Validates the names.
    pub fn announcement(&self) -> Result<Announcement, Problem> {
        let application = self.application.as_deref().map(|text| name("application", text)).transpose()?;
        Ok(Announcement {
            name: ReleaseName { application, release: name("release", &self.release)? },
            queues: self.queues.iter().map(|text| name("queues", text)).collect::<Result<_, _>>()?,
        })
    }
}

/// The settings that a release declares for a queue.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"settings": {"concurrency_limit": 5}}))))]
#[serde(deny_unknown_fields)]
pub struct QueueDeclarationRequest {
    /// The settings that the application's code gives.
    pub settings: QueueSettingsRequest,
    /// If given, the settings that only an earlier release of the named application has declared return to these values, or else
    /// to those of a new queue.
    pub defaults: Option<QueueSettingsRequest>,
}

/// The end of a declaration.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"complete": true}))))]
#[serde(deny_unknown_fields)]
pub struct FinishDeclarationRequest {
    /// Whether the release has declared all schedules of its named application, so that the others are paused.
    pub complete: bool,
}

/// The result of a step of a declaration.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Declared {
    /// Whether a newer release has kept some or all of it from taking effect.
    pub superseded: bool,
    /// Number of omitted schedules that the end of the declaration has paused.
    pub paused: u64,
}

/// A release of an application.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ApplicationRelease {
    /// Its id.
    pub id: u64,
    /// The application, or null if it has no name.
    pub application: Option<String>,
    /// Its name.
    pub release: String,
    /// When it was first announced, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub created_at: String,
    /// The release of the application that is in effect instead.
    pub superseded_by: Option<String>,
    /// Whether a process has yet to make or finish its declaration.
    pub pending: bool,
    /// Whether it is superseded, or another release of the application was announced more recently.
    pub contested: bool,
}

impl From<ReleaseInfo> for ApplicationRelease {
    fn from(ReleaseInfo { id, name, created_at, superseded_by, pending, contested }: ReleaseInfo) -> Self {
        Self {
            id: id.0,
            application: name.application.map(|it| it.to_string()),
            release: name.release.to_string(),
            created_at: created_at.to_string(),
            superseded_by: superseded_by.map(|it| it.to_string()),
            pending,
            contested,
        }
    }
}

/// A page of releases.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Releases {
    /// The releases, oldest first.
    pub releases: Vec<ApplicationRelease>,
    /// Whether another page follows.
    pub more: bool,
}
