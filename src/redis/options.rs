//! The options of a sidecar.

use std::num::NonZeroUsize;
use std::time::Duration;

use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;

/// The sidecar's options.
#[derive(Clone, Debug)]
pub struct SidecarOptions {
    pub password: Option<Vec<u8>>,
    /// There is a file of users, so every client must authenticate.
    pub has_users: bool,
    /// The database of a new connection.
    pub database: Database,
    /// Channels are stored with the prefix of this database, which places them in its key set.
    pub channel_database: Database,
    /// Whether `FLUSHALL` may delete all keys.
    pub may_flush: bool,
    /// The databases that `FLUSHDB` may clear otherwise.
    pub flushable_databases: Vec<Database>,
    /// Whether the single-key commands of a pipeline run concurrently.
    pub is_unordered: bool,
    /// The limit on a connection's reply buffer.
    pub reply_bytes_max: usize,
    /// The limit on a script's processor time.
    pub script_time_max: Duration,
    /// The limit on a script's heap, and on its reply.
    pub script_bytes_max: usize,
    /// The limit on a command, on the commands of a `MULTI`, and on the reads and on the writes of
    /// a script.
    pub transaction_bytes_max: usize,
    /// The initial threshold of `SLOWLOG`. `None` disables the log.
    pub slowlog_threshold: Option<Duration>,
    /// The connection limit.
    pub clients_max: usize,
    /// The number of threads that serve connections.
    pub threads: NonZeroUsize,
    /// The timeout of an operation.
    pub timeout: Duration,
}

impl SidecarOptions {
    /// No option that changes the meaning of commands applies in a namespace, so that all sidecars
    /// agree. The namespace's own option decides about `FLUSHALL`.
    pub(crate) fn in_keyspace(&self, keyspace: Keyspace) -> SidecarOptions {
        if keyspace == Keyspace::Shared {
            return self.clone();
        }
        let database = keyspace.first_database();
        let channel_database = database;
        SidecarOptions {
            database,
            channel_database,
            may_flush: true,
            is_unordered: false,
            ..self.clone()
        }
    }

    pub(crate) fn needs_auth(&self) -> bool {
        self.password.is_some() || self.has_users
    }
}
