//! What an operation needs from the program that runs it: a client, and a `Frontend`.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use std::time::Duration;

use tandem_client::{Client, Session, View, block_on};
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::limits::ServerLimits;

use crate::BackupError;

#[derive(Clone)]
pub struct BackupContext {
    pub client: Client,
    /// The target of an import or a restore, and the source of an export. A backup has all.
    pub keyspace: Keyspace,
    /// The number of databases in `keyspace`.
    pub databases: u8,
    pub limits: ServerLimits,
    /// The timeout of each request.
    pub timeout: Duration,
    pub frontend: &'static dyn Frontend,
}

impl BackupContext {
    pub fn session(&self) -> Session {
        self.client.session().with_timeout(self.timeout)
    }

    /// The number of keys in one database, or in all databases of the keyspace.
    pub fn count_keys(&self, database: Option<Database>) -> Result<u64, BackupError> {
        let session = self.session();
        let count = |database| block_on(session.engine().count_keys_in(database));
        Ok(match database {
            None if self.keyspace != Keyspace::Shared => {
                let databases = self.keyspace.databases(self.databases);
                databases.into_iter().map(Some).map(count).sum::<Result<_, _>>()?
            }
            database => count(database)?,
        })
    }

    /// # Errors
    /// The keyspace has fewer databases than the source of a copy or a restore.
    pub fn require_databases(&self, count: u8) -> Result<(), BackupError> {
        if count <= self.databases {
            return Ok(());
        }
        Err(BackupError::refused(format!(
            "the source needs {count} databases, but {} has {}; use a namespace with --databases \
             {count}",
            self.describe_keyspace(),
            self.databases
        )))
    }

    #[must_use]
    pub fn describe_keyspace(&self) -> &'static str {
        if self.keyspace == Keyspace::Shared { "the cluster" } else { "the namespace" }
    }

    pub(crate) async fn view(&self) -> Result<View, BackupError> {
        self.client.view(self.timeout).await.map_err(BackupError::unavailable)
    }
}

/// The user's side of an operation.
pub trait Frontend: Sync {
    fn warn(&self, message: &str);

    /// Shows the progress of a stage until the result is dropped. `total` is in the stage's unit.
    fn start(&self, stage: Stage, total: Option<u64>) -> Progress;

    /// Keeps signals from terminating the process until the result is dropped.
    fn catch_signals(&self) -> Result<SignalCheck, BackupError>;
}

/// Fails once a signal has been caught.
pub type SignalCheck = Box<dyn Fn() -> Result<(), BackupError> + Sync>;

/// A part of an operation. `Backup` counts key sets, `Export` and `Compare` keys, and the others
/// bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stage {
    Backup,
    Verify,
    Archive,
    Restore,
    CopyRedis,
    CheckRdb,
    Import,
    ImportDirectory,
    Export,
    Compare,
}

pub type Progress = Arc<dyn ProgressSink>;

pub trait ProgressSink: Send + Sync {
    fn advance(&self, _amount: u64) {}

    /// Sets the text next to the count.
    fn set_status(&self, _status: String) {}

    fn reset(&self) {}
}

/// A reader or a writer whose bytes advance a progress.
pub struct Metered<T>(pub T, pub Progress);

impl<R: Read> Read for Metered<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|&bytes| self.1.advance(bytes as u64))
    }
}

impl<W: Write> Write for Metered<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.0.write(buffer).inspect(|&bytes| self.1.advance(bytes as u64))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl<S: Seek> Seek for Metered<S> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }
}

#[cfg(test)]
pub mod testing {
    use super::*;

    /// Shows nothing.
    pub struct Silent;

    impl ProgressSink for Silent {}

    impl Frontend for Silent {
        fn warn(&self, _: &str) {}

        fn start(&self, _: Stage, _: Option<u64>) -> Progress {
            Arc::new(Silent)
        }

        fn catch_signals(&self) -> Result<SignalCheck, BackupError> {
            Ok(Box::new(|| Ok(())))
        }
    }
}
