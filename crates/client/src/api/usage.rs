//! What a namespace and its users store, and deleting it.

use super::client::Client;
use super::manage::{PAGE_SIZE, mismatch};
use crate::error::Error;
use restante_proto::limits::usage::{
    AccountUsage, AccountUser, ObjectKey, Resource, StoredObject, Usage, UsageAnswer, UsageQuery,
};
use restante_proto::monitoring::cluster::NamespaceStatus;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};

impl Client {
    /// Returns what the namespace stores, by kind of object.
    ///
    /// # Errors
    /// A timeout.
    pub async fn usage(&self) -> Result<Usage, Error> {
        match self.query(Query::Usage(UsageQuery::Namespace)).await? {
            Answer::Usage(UsageAnswer::Namespace(usage)) => Ok(usage),
            other => Err(mismatch(&other)),
        }
    }

    /// Lists what each user stores. Only an administrator sees other accounts than its own.
    ///
    /// # Errors
    /// A timeout.
    pub async fn accounts(&self) -> Result<Vec<AccountUsage>, Error> {
        let query = |last: Option<&AccountUsage>| {
            Query::Usage(UsageQuery::Accounts { after: last.map(|last| last.user.clone()), limit: PAGE_SIZE })
        };
        let page = |answer| match answer {
            Answer::Usage(UsageAnswer::Accounts(page)) => Ok(page),
            other => Err(mismatch(&other)),
        };
        self.list(query, page).await
    }

    /// Lists the objects of one kind in the account with this [`AccountUsage::user`]. [`Client::scheduled`] lists delayed
    /// messages instead, and the results of operations are not listed.
    ///
    /// # Errors
    /// A timeout.
    pub async fn objects(&self, user: Option<&AccountUser>, resource: Resource) -> Result<Vec<StoredObject>, Error> {
        let query = |last: Option<&StoredObject>| {
            let after = last.map(|last| last.key.clone());
            Query::Usage(UsageQuery::Objects { user: user.cloned(), resource, after, limit: PAGE_SIZE })
        };
        let page = |answer| match answer {
            Answer::Usage(UsageAnswer::Objects(page)) => Ok(page),
            other => Err(mismatch(&other)),
        };
        self.list(query, page).await
    }

    /// Deletes the object with this [`StoredObject::key`], or else all of its kind in an account, with their messages.
    /// Returns the number of objects. It needs `admin`.
    ///
    /// # Errors
    /// [`Error::Rejected`] unless the kind [is deletable](Resource::is_deletable). After a timeout, some of the objects
    /// may have been deleted.
    pub async fn delete_objects(
        &self,
        user: Option<&AccountUser>,
        resource: Resource,
        key: Option<ObjectKey>,
    ) -> Result<u64, Error> {
        let mut total = 0u64;
        let mut has_effect = false;
        let mut as_of = None;
        loop {
            let operation = Operation::DeleteObjects { user: user.cloned(), resource, key: key.clone(), as_of };
            let outcome = self.operate(operation).await;
            let outcome = outcome.map_err(|error| error.for_step("deleting objects", has_effect))?;
            let Outcome::Removed { messages, more, as_of: began } = outcome else { return Err(mismatch(&outcome)) };
            total = total.saturating_add(messages);
            has_effect = true;
            as_of = began;
            if !more {
                return Ok(total);
            }
        }
    }

    /// Returns the health of the namespace: the limits that are nearly reached, and whatever is suspended. It needs no
    /// permission.
    ///
    /// # Errors
    /// A timeout.
    pub async fn namespace_status(&self) -> Result<NamespaceStatus, Error> {
        match self.query(Query::NamespaceStatus).await? {
            Answer::NamespaceStatus(status) => Ok(status),
            other => Err(mismatch(&other)),
        }
    }
}
