//! Clients that stay connected from one command to the next, for the shell.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tandem_client::{Client, ClientOptions, ScanOptions, block_on};
use tandem_config::ClusterConfig;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_server::Exit;

use super::{Action, ClientRequest, name_for, run_with, status};

/// Keys that are offered at a time.
const KEYS_MAX: usize = 50;

/// How long the prompt and a completion may wait for the cluster.
const PATIENCE: Duration = Duration::from_millis(300);

/// The clients of a shell, by name.
pub struct Connected<'a> {
    config: &'a ClusterConfig,
    /// Who the commands are by, if that was said.
    name: Option<String>,
    clients: RefCell<BTreeMap<String, Client>>,
}

impl<'a> Connected<'a> {
    #[must_use]
    pub fn new(config: &'a ClusterConfig, name: Option<String>) -> Connected<'a> {
        Connected { config, name, clients: RefCell::default() }
    }

    /// Runs a command.
    #[must_use]
    pub fn run(&self, mut request: ClientRequest) -> Exit {
        request.name = request.name.or_else(|| self.name.clone());
        if let Action::Lock(_) = request.action {
            // It ends with the exit code of its own command.
            tandem_server::say(
                "tandem: `lock` and `elect` are not available in the interactive shell",
            );
            return Exit::Usage;
        }
        let name = name_for(self.config, &request);
        let connect = |_: &ClusterConfig, _: &ClientRequest| self.client(&name);
        // The client stays.
        run_with(self.config, request, connect, drop)
    }

    fn client(&self, name: &str) -> Result<Client, tandem_client::ConnectError> {
        if let Some(client) = self.clients.borrow().get(name) {
            return Ok(client.clone());
        }
        let client = Client::connect(ClientOptions::from_config(self.config, name)?)?;
        self.clients.borrow_mut().insert(name.to_owned(), client.clone());
        Ok(client)
    }

    /// The client that reads keys and the status.
    fn reader(&self) -> Option<Client> {
        let name = self.name.as_ref().or(self.config.clients().first())?;
        self.client(name).ok()
    }

    /// What is wrong with the cluster; none if it is whole.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let Some(client) = self.reader() else { return Some("no client".to_owned()) };
        match block_on(client.request(ClusterRequest::Status, PATIENCE)) {
            Ok(ClusterAnswer::Status(it)) => match status::health(&it) {
                Exit::Done => None,
                Exit::Incomplete => Some("under-replicated".to_owned()),
                _ => Some("key sets unavailable".to_owned()),
            },
            _ => Some("no metaserver".to_owned()),
        }
    }

    /// Keys that start with `prefix`.
    #[must_use]
    pub fn keys(&self, prefix: &[u8]) -> Vec<Vec<u8>> {
        let Some(client) = self.reader() else { return Vec::new() };
        let session = client.session().with_timeout(PATIENCE);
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
