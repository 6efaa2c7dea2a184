//! The client and the settings with which a `ClientTask` runs.

use std::io;
use std::time::Duration;

use serde_json::Value;
use tandem_backup::BackupContext;
use tandem_backup::remote::RedisServer;
use tandem_client::{Client, ClientCredentials, Session};
use tandem_config::ResolvedClientConfig;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::types::Key;
use tandem_server::Exit;

use crate::failure::CommandError;
use crate::output::OutputFormat;
use crate::terminal::Terminal;

pub struct CommandContext {
    pub client: Client,
    pub config: ResolvedClientConfig,
    /// The identity that runs the command. It includes the name of the cluster.
    pub credentials: ClientCredentials,
    /// Selected by `--namespace`.
    pub keyspace: Keyspace,
    /// The number of databases in `keyspace`.
    pub databases: u8,
    pub limits: ServerLimits,
    pub timeout: Duration,
    pub format: OutputFormat,
}

impl CommandContext {
    /// Opens a new session with the command's timeout.
    pub fn session(&self) -> Session {
        self.client.session().with_timeout(self.timeout)
    }

    /// The stored form of a key on the command line.
    pub fn key(&self, key: &Key) -> Key {
        self.keyspace.qualify(key)
    }

    /// Refuses a URL that selects a database which the keyspace does not have.
    pub fn require_database_of(&self, server: &RedisServer) -> Result<(), CommandError> {
        match server.url.database {
            Some(number) if number >= u64::from(self.databases) => {
                Err(CommandError::usage(format!(
                    "cannot import database {number}: {} has the databases 0 to {}; a namespace \
                     can have more, with --databases",
                    self.for_backup().describe_keyspace(),
                    self.databases - 1
                )))
            }
            _ => Ok(()),
        }
    }

    pub fn for_backup(&self) -> BackupContext {
        let CommandContext { keyspace, databases, limits, timeout, .. } = *self;
        BackupContext {
            client: self.client.clone(),
            keyspace,
            databases,
            limits,
            timeout,
            frontend: &Terminal,
        }
    }

    /// Prints a result as JSON or as a line of text, depending on `--output`.
    pub fn print(&self, json: impl FnOnce() -> Value, text: &str) -> io::Result<()> {
        self.format.print(json, text)
    }

    /// Prints the result of a command that has succeeded, and returns its exit code.
    pub fn succeed(&self, json: impl FnOnce() -> Value, text: &str) -> Result<Exit, CommandError> {
        self.print(json, text)?;
        Ok(Exit::Success)
    }
}
