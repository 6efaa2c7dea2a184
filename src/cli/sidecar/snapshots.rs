//! Takes the RDB files that a sidecar sends for `SYNC`.

use std::fs::File;
use std::io::Seek;
use std::sync::Arc;
use std::time::Duration;

use tandem_backup::export::{RdbVersion, Snapshot};
use tandem_backup::{
    BackupContext, BackupError, Frontend, Progress, ProgressSink, SignalCheck, Stage,
};
use tandem_client::{ClientBuilder, block_on};
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::limits::ServerLimits;
use tandem_redis::{NamespaceSnapshotSource, SnapshotSource};

use crate::failure::CommandError;

/// Logs warnings, and leaves the signals to the sidecar.
struct SidecarFrontend;

impl ProgressSink for SidecarFrontend {}

impl Frontend for SidecarFrontend {
    fn warn(&self, message: &str) {
        tracing::warn!("{message}");
    }

    fn start(&self, _: Stage, _: Option<u64>) -> Progress {
        Arc::new(SidecarFrontend)
    }

    fn catch_signals(&self) -> Result<SignalCheck, BackupError> {
        Ok(Box::new(|| Ok(())))
    }
}

/// Each snapshot has a client of its own, with the sidecar's identity.
pub fn source(builder: ClientBuilder, timeout: Duration) -> SnapshotSource {
    Arc::new(move || take(builder.clone(), Keyspace::Shared, timeout))
}

pub fn namespace_source(builder: ClientBuilder, timeout: Duration) -> NamespaceSnapshotSource {
    Arc::new(move |keyspace, logins| take(builder.clone().with_logins(logins), keyspace, timeout))
}

fn take(builder: ClientBuilder, keyspace: Keyspace, timeout: Duration) -> Result<File, String> {
    let client = builder.connect().map_err(|error| error.to_string())?;
    let (limits, frontend) = (ServerLimits::default(), &SidecarFrontend);
    let file = write(&BackupContext {
        client: client.clone(),
        keyspace,
        // A snapshot has the keys of all databases, whatever their number.
        databases: Database::COUNT,
        limits,
        timeout,
        frontend,
    });
    block_on(client.close());
    file.map_err(|error| error.message)
}

fn write(context: &BackupContext) -> Result<File, CommandError> {
    let mut file = tempfile::tempfile()?;
    let snapshot = Snapshot::of_cluster(context)?;
    // The servers omit the rows of a namespace that the client has lost meanwhile.
    if context.keyspace != Keyspace::Shared {
        context.count_keys(Some(context.keyspace.first_database()))?;
    }
    snapshot.forbid_omissions(
        "an RDB file cannot report that; `tandem export --rdb` exports the other keys",
    )?;
    // Valkey cannot load the version that the TTLs of fields need.
    let mut written = snapshot.write_rdb(b"", RdbVersion::default(), &file);
    if snapshot.needs_field_ttls() {
        file.set_len(0)?;
        (&file).rewind()?;
        written = snapshot.write_rdb(b"", RdbVersion::V12, &file);
    }
    written?;
    file.rewind()?;
    Ok(file)
}
