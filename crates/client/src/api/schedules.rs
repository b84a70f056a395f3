//! Schedules: messages that the cluster sends by a cron expression or at an interval.

use super::client::Client;
use super::manage::{PAGE_SIZE, mismatch};
use crate::error::Error;
use restante_proto::job::schedule::{Schedule, ScheduleInfo};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::{BadName, MessageId, Name};

/// A schedule, by name. Creating the handle does not contact the cluster.
///
/// Every method can fail with a timeout or [`Error::InvalidName`]. Except for [`ScheduleHandle::put`], they are rejected
/// with `NoSuchSchedule` if the schedule does not exist or the user may not see it.
///
/// ```no_run
/// # use restante_client::{Address, Client, Error, Name, Schedule, Timing};
/// # async fn example(client: Client) -> Result<(), Error> {
/// let nightly = Timing::Cron { expression: "30 3 * * *".into(), zone: "Europe/Paris".into() };
/// let to = Address::Queue(Name::new("reports")?);
/// client.schedule("nightly-report").put(Schedule::new(nightly, to, "sales")).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct ScheduleHandle {
    client: Client,
    name: Result<Name, BadName>,
}

impl Client {
    /// Returns a handle for the schedule `name`.
    pub fn schedule(&self, name: &str) -> ScheduleHandle {
        ScheduleHandle { client: self.clone(), name: Name::new(name) }
    }

    /// Lists the schedules that the user owns or whose destination it may monitor, sorted by name. Their headers and
    /// payloads are left out.
    ///
    /// # Errors
    /// A timeout.
    pub async fn schedules(&self) -> Result<Vec<ScheduleInfo>, Error> {
        let query = |last: Option<&ScheduleInfo>| Query::Schedules {
            after: last.map(|last| last.name.clone()),
            limit: PAGE_SIZE,
        };
        self.list(query, |answer| match answer {
            Answer::Schedules(page) => Ok(page),
            other => Err(mismatch(&other)),
        })
        .await
    }
}

impl ScheduleHandle {
    /// The schedule's name.
    pub fn name(&self) -> Result<Name, Error> {
        Ok(self.name.clone()?)
    }

    /// Creates or replaces the schedule, and returns whether it is new. Each occurrence is sent once, with this user's
    /// permissions.
    ///
    /// It is safe to call this at every start of a program: the schedule stays paused if it is, and keeps its place unless
    /// its timing changes.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `InvalidSetting`, which names a bad expression, zone or field, or with `NoSuchQueue`.
    pub async fn put(&self, schedule: Schedule) -> Result<bool, Error> {
        let put = Operation::PutSchedule { name: self.name()?, schedule: Box::new(schedule) };
        Ok(self.client.operate(put).await? == Outcome::Created)
    }

    /// Returns the schedule's definition, what it has sent, and its next occurrences.
    pub async fn info(&self) -> Result<ScheduleInfo, Error> {
        match self.client.query(Query::Schedule(self.name()?)).await? {
            Answer::Schedule(info) => Ok(*info),
            other => Err(mismatch(&other)),
        }
    }

    /// Stops sending. The occurrences during a pause do not count as missed.
    pub async fn pause(&self) -> Result<(), Error> {
        self.client.operate(Operation::PauseSchedule { name: self.name()?, paused: true }).await.map(drop)
    }

    /// Undoes [`ScheduleHandle::pause`].
    pub async fn resume(&self) -> Result<(), Error> {
        self.client.operate(Operation::PauseSchedule { name: self.name()?, paused: false }).await.map(drop)
    }

    /// Sends the message now, even if the schedule is paused or its previous job has not ended, and returns the job's id.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NotSent` if the destination rejects the message.
    pub async fn run_now(&self) -> Result<MessageId, Error> {
        match self.client.operate(Operation::RunSchedule { name: self.name()? }).await? {
            Outcome::Sent(id) => Ok(id),
            other => Err(mismatch(&other)),
        }
    }

    /// Deletes the schedule. The messages that it has sent stay.
    pub async fn delete(&self) -> Result<(), Error> {
        self.client.operate(Operation::DeleteSchedule { name: self.name()? }).await.map(drop)
    }
}
