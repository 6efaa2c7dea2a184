//! The clients of the interactive shell, which stay connected between commands.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tandem_client::{Client, ConnectError, ScanOptions, block_on};
use tandem_config::ClusterConfig;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_server::Exit;

use crate::command::ClientTask;
use crate::parser::globals::GlobalOptions;
use crate::{runner, status};

/// The maximum number of keys that tab completion offers.
const KEYS_MAX: usize = 50;

/// The timeout of the status request that precedes every prompt.
const PROMPT_TIMEOUT: Duration = Duration::from_millis(300);

/// Tab completion scans every key set, and may first have to connect to their primaries.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(3);

/// One client for each identity that a command has used.
pub struct ClientsByIdentity<'a> {
    config: &'a ClusterConfig,
    /// The value of `--as` with which the shell was started.
    identity: Option<String>,
    clients: RefCell<BTreeMap<String, Client>>,
}

impl<'a> ClientsByIdentity<'a> {
    pub fn new(config: &'a ClusterConfig, identity: Option<String>) -> ClientsByIdentity<'a> {
        ClientsByIdentity { config, identity, clients: RefCell::default() }
    }

    /// Runs `task`, and leaves its client connected.
    pub fn run(&self, task: &dyn ClientTask, globals: &GlobalOptions) -> Exit {
        runner::run_client(task, self.config, globals, |identity| self.client(identity), drop)
    }

    fn client(&self, identity: &str) -> Result<Client, ConnectError> {
        if let Some(client) = self.clients.borrow().get(identity) {
            return Ok(client.clone());
        }
        let client = Client::builder(self.config, identity)?.connect()?;
        self.clients.borrow_mut().insert(identity.to_owned(), client.clone());
        Ok(client)
    }

    /// The client for the prompt and for tab completion.
    fn reader(&self) -> Option<Client> {
        let identity = self.identity.as_ref().or(self.config.clients().first())?;
        self.client(identity).ok()
    }

    /// A short description of the cluster's problem; none if the cluster is healthy.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let Some(client) = self.reader() else { return Some("no client".to_owned()) };
        match block_on(client.request(ClusterRequest::Status, PROMPT_TIMEOUT)) {
            Ok(ClusterAnswer::Status(it)) => match status::health(&it) {
                Exit::Success => None,
                Exit::UnderReplicated => Some("under-replicated".to_owned()),
                _ => Some("key sets unavailable".to_owned()),
            },
            _ => Some("no metaserver".to_owned()),
        }
    }

    /// Keys that start with `prefix`.
    #[must_use]
    pub fn keys(&self, prefix: &[u8]) -> Vec<Vec<u8>> {
        let Some(client) = self.reader() else { return Vec::new() };
        let session = client.session().with_timeout(COMPLETION_TIMEOUT);
        let mut scan = session.scan_keys(prefix.to_vec(), ScanOptions::default());
        let mut keys = Vec::new();
        while keys.len() < KEYS_MAX
            && let Ok(Some(record)) = block_on(scan.next())
        {
            keys.push(record.key.to_vec());
        }
        keys
    }

    /// Closes all connections.
    pub fn close(self) {
        for client in self.clients.into_inner().into_values() {
            block_on(client.close());
        }
    }
}
