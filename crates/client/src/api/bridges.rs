//! The [`BridgeHandle`].

use restante_proto::bridge::{Advance, Bridge, BridgeChange, BridgeInfo, RemoteInfo, end_name};
use restante_proto::messaging::sharing::Recipients;
use restante_proto::monitoring::explanation::{Explanation, WhySubject};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::{Name, limits};

use super::client::Client;
use super::manage::mismatch;
use super::producer::{Producer, PublishAckFuture};
use crate::error::Error;
use crate::message::Message;

/// A bridge, which carries messages to or from another cluster or an MQTT broker. The servers run it. Creating the handle sends nothing.
///
/// ```no_run
/// use restante_client::bridge::{Bridge, BridgeSource, BridgeTarget, Direction};
/// use restante_client::{Client, Name};
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let source = BridgeSource::Topics(vec![Name::filter("sensors.>")?]);
/// let target = BridgeTarget::Topics { strip: None, prefix: Some(Name::topic("site1")?) };
/// client.bridge("up").put(Bridge::new(Name::new("cloud")?, Direction::Outbound, source, target)).await?;
/// # Ok(())
/// # }
/// ```
///
/// Every method can fail with a timeout, and with [`Error::Rejected`] for an invalid name, a missing permission or `NoSuchBridge`.
#[derive(Debug, Clone)]
pub struct BridgeHandle {
    client: Client,
    name: String,
}

impl Client {
    /// The handle of the bridge `name`, or of the end that another cluster's bridge has here.
    pub fn bridge(&self, name: &str) -> BridgeHandle {
        BridgeHandle { client: self.clone(), name: name.to_owned() }
    }

    /// Lists the bridges that the user may see, and the ends of other clusters' bridges, sorted by name.
    ///
    /// # Errors
    /// A timeout.
    pub async fn bridges(&self) -> Result<Vec<BridgeInfo>, Error> {
        let limit = limits::QUERY_RESULTS_MAX as u32;
        let query = |last: Option<&BridgeInfo>| Query::Bridges { after: last.map(|last| last.name.clone()), limit };
        self.list(query, |answer| match answer {
            Answer::Bridges(page) => Ok(page),
            other => Err(mismatch(&other)),
        })
        .await
    }

    /// Lists the remotes that the connected server grants to the user, sorted by name.
    ///
    /// # Errors
    /// A timeout.
    pub async fn remotes(&self) -> Result<Vec<RemoteInfo>, Error> {
        match self.query(Query::Remotes).await? {
            Answer::Remotes(remotes) => Ok(remotes),
            other => Err(mismatch(&other)),
        }
    }
}

impl BridgeHandle {
    fn name(&self) -> Result<Name, Error> {
        end_name(&self.name)?;
        Ok(Name::new(&self.name)?)
    }

    /// Creates the bridge, or changes its filters, target or buffer and keeps its backlog. Returns whether it is new.
    ///
    /// # Errors
    /// `InvalidSetting` if the definition is invalid, the remote is not granted, or the bridge exists with another remote, direction or
    /// kind of source.
    pub async fn put(&self, bridge: Bridge) -> Result<bool, Error> {
        Ok(self.change(BridgeChange::Put(bridge)).await? == Outcome::Created)
    }

    /// Describes the bridge and its health.
    ///
    /// # Errors
    /// See [`BridgeHandle`].
    pub async fn info(&self) -> Result<BridgeInfo, Error> {
        match self.client.query(Query::Bridge(self.name()?)).await? {
            Answer::Bridge(info) => Ok(*info),
            other => Err(mismatch(&other)),
        }
    }

    /// Explains why its messages wait, and says what helps. There is no wait if it runs and has forwarded everything.
    ///
    /// # Errors
    /// See [`BridgeHandle`].
    pub async fn why(&self) -> Result<Explanation, Error> {
        self.client.explain(WhySubject::Bridge(self.name()?)).await
    }

    /// Stops forwarding. The buffer keeps filling.
    ///
    /// # Errors
    /// See [`BridgeHandle`].
    pub async fn pause(&self) -> Result<(), Error> {
        self.change(BridgeChange::SetPaused(true)).await.map(drop)
    }

    /// Continues after a pause, or after the cluster was restored.
    ///
    /// # Errors
    /// See [`BridgeHandle`].
    pub async fn resume(&self) -> Result<(), Error> {
        self.change(BridgeChange::SetPaused(false)).await.map(drop)
    }

    /// Starts the deletion. The bridge takes no further messages, forwards its buffer, removes its end at the remote and then disappears.
    /// A paused bridge does that once it is resumed.
    ///
    /// # Errors
    /// See [`BridgeHandle`].
    pub async fn delete(&self) -> Result<(), Error> {
        self.change(BridgeChange::Delete { force: false }).await.map(drop)
    }

    /// Deletes this end at once, with the messages in its buffer. The other end stays.
    ///
    /// # Errors
    /// See [`BridgeHandle`].
    pub async fn force_delete(&self) -> Result<(), Error> {
        self.change(BridgeChange::Delete { force: true }).await.map(drop)
    }

    /// Applies any change, including those with which a server runs the bridge.
    ///
    /// # Errors
    /// See [`BridgeHandle`].
    pub async fn change(&self, change: BridgeChange) -> Result<Outcome, Error> {
        self.client.operate(Operation::Bridge { name: self.name()?, change: Box::new(change) }).await
    }
}

impl Producer {
    /// Queues a comparison and change of the [position](restante_proto::bridge::Position) of the sender, which is a bridge's destination
    /// end. Its publish ack is a rejection with `PositionMismatch` if the position is not the expected one.
    ///
    /// # Errors
    /// The same as [`Producer::send`].
    pub async fn advance(&self, advance: Advance) -> Result<PublishAckFuture, Error> {
        self.send_to(Recipients::Position(advance.into()), Message::default()).await
    }
}
