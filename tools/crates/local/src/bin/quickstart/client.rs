//! The quick start's client: reads, writes and status requests.

use anyhow::{Context, Result};
use bytes::Bytes;
use tandem_client::{Client, ClientOptions, Session};
use tandem_config::ClusterConfig;
use tandem_local::{CLIENT, status};
use tandem_protocol::status::Status;

/// A client of the cluster; clones share its connections.
#[derive(Clone)]
pub struct DemoClient {
    client: Client,
    session: Session,
}

impl DemoClient {
    /// Starts a client; the cluster may start later.
    ///
    /// # Errors
    /// Its certificate cannot be used.
    pub fn start(config: &ClusterConfig) -> Result<DemoClient> {
        let client = Client::connect(ClientOptions::from_config(config, CLIENT)?)?;
        let session = client.session();
        Ok(DemoClient { client, session })
    }

    /// Asks the metaserver for the cluster's status.
    ///
    /// # Errors
    /// The metaserver does not answer.
    pub async fn status(&self) -> Result<Status> {
        status::fetch(&self.client).await
    }

    /// The value of a key, none if it is absent.
    ///
    /// # Errors
    /// The cluster could not answer in time.
    pub async fn read(&self, key: &Bytes) -> Result<Option<Bytes>> {
        let read = self.session.get(key.clone()).await.context("reading back")?;
        Ok(read.item.map(|it| it.value))
    }

    /// Stores a value.
    ///
    /// # Errors
    /// It was not stored, or it is unknown whether it was.
    pub async fn write(&self, key: Bytes, value: Bytes) -> Result<()> {
        self.session.put(key, value).await.context("storing")?;
        Ok(())
    }
}
