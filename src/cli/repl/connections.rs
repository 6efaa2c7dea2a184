//! The clients of the interactive shell, which stay connected between commands.

use std::cell::RefCell;
use std::time::Duration;

use tandem_client::{ClientBuilder, ClientCredentials, ConnectError, ScanOptions, block_on};
use tandem_config::{RequiredRole, ResolvedClientConfig};
use tandem_server::Exit;

use crate::command::ClientTask;
use crate::parser::globals::GlobalOptions;
use crate::runner::{self, AuthenticatedClient};
use crate::status;

/// The maximum number of keys that tab completion offers.
const KEYS_MAX: usize = 50;

/// The timeout of the status request that precedes every prompt.
const PROMPT_TIMEOUT: Duration = Duration::from_millis(300);

/// Tab completion scans every key set, and may first have to connect to their primaries.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(3);

/// The value of `--as` and the role that select an identity.
type IdentityChoice = (Option<String>, RequiredRole);

/// One client for each identity that a command has used.
pub struct ClientsByIdentity<'a> {
    /// Its identity is the value of `--as` with which the shell was started.
    config: &'a ResolvedClientConfig,
    clients: RefCell<Vec<(IdentityChoice, AuthenticatedClient)>>,
}

impl<'a> ClientsByIdentity<'a> {
    pub fn new(config: &'a ResolvedClientConfig) -> ClientsByIdentity<'a> {
        ClientsByIdentity { config, clients: RefCell::default() }
    }

    /// Runs `task`, and leaves its client connected.
    pub fn run(&self, task: &dyn ClientTask, globals: &GlobalOptions) -> Exit {
        let role = runner::role_for(&task.profile(), globals);
        let connect = || self.client((globals.identity.clone(), role));
        runner::run_client(task, self.config, globals, connect, drop)
    }

    fn client(&self, choice: IdentityChoice) -> Result<AuthenticatedClient, ConnectError> {
        let mut clients = self.clients.borrow_mut();
        if let Some((_, known)) = clients.iter().find(|it| it.0 == choice) {
            return Ok(known.clone());
        }
        let config = ResolvedClientConfig { identity: choice.0.clone(), ..self.config.clone() };
        let credentials = ClientCredentials::select(&config, choice.1)?;
        let client = match clients.iter().find(|it| it.1.credentials == credentials) {
            Some((_, known)) => known.client.clone(),
            None => ClientBuilder::resolved(&config, &credentials).connect()?,
        };
        let connected = AuthenticatedClient { client, credentials };
        clients.push((choice, connected.clone()));
        Ok(connected)
    }

    /// The client for the prompt and for tab completion.
    fn reader(&self, role: RequiredRole) -> Option<AuthenticatedClient> {
        self.client((self.config.identity.clone(), role)).ok()
    }

    /// The name of the cluster, from the file or else from the certificate.
    #[must_use]
    pub fn cluster_name(&self) -> Option<String> {
        let certified = || Some(self.reader(RequiredRole::Any)?.credentials.identity.cluster);
        self.config.cluster_name.clone().or_else(certified)
    }

    /// A short description of the cluster's problem; none if the cluster is healthy.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let Some(AuthenticatedClient { client, .. }) = self.reader(RequiredRole::Any) else {
            return Some("no client".to_owned());
        };
        match block_on(status::fetch_from(&client, PROMPT_TIMEOUT)) {
            Ok(overview) => match status::health(&overview) {
                Exit::Success => None,
                Exit::UnderReplicated => Some("under-replicated".to_owned()),
                _ => Some("key sets unavailable".to_owned()),
            },
            Err(_) => Some("no metaserver".to_owned()),
        }
    }

    /// Keys that start with `prefix`.
    #[must_use]
    pub fn keys(&self, prefix: &[u8]) -> Vec<Vec<u8>> {
        let Some(reader) = self.reader(RequiredRole::Client) else { return Vec::new() };
        let session = reader.client.session().with_timeout(COMPLETION_TIMEOUT);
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
        for (_, connected) in self.clients.into_inner() {
            block_on(connected.client.close());
        }
    }
}
