//! Restores a backup, or the archive at a point in time, into a new cluster, and reads its keys.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;
use tandem_client::{ScanOptions, Session, block_on};
use tandem_history::Text;
use tandem_local::{ADMIN, ClusterPaths, ClusterSpec, Testbed};
use tandem_protocol::time::Time;

use super::archiver::{parse, timestamp};
use super::state::{Snapshot, StoredValue};
use crate::Arguments;
use crate::apps::lists;
use crate::load::{may_have_ttl, value_name, with_value_limits};

/// What to restore.
#[derive(Clone, Copy)]
pub enum RestoreTarget {
    Backup,
    /// The latest ordered cut of an archive, at or before this time.
    Ordered(Time),
    ByTimestamp(Time),
}

pub struct Restored {
    pub keys: Snapshot,
    /// The time that the command has reported; none for a backup.
    pub at: Option<Time>,
}

/// The restored keys, or the error message of `admin restore`.
///
/// # Errors
/// The new cluster does not start or cannot be read.
pub fn restore(
    arguments: &Arguments,
    source: &Path,
    target: RestoreTarget,
) -> Result<Result<Restored, String>> {
    let paths =
        ClusterPaths { binary: arguments.binary.clone(), folder: arguments.folder.join("restore") };
    let plan = ClusterSpec {
        servers: 1,
        replicas: 1,
        key_sets: 3,
        spawn: false,
        ..ClusterSpec::in_memory()
    };
    let testbed = Testbed::start(&paths, &with_value_limits(plan))
        .context("starting a cluster for a restore")?;
    let run = |options: &[&str]| {
        let mut command = testbed.cluster.client(ADMIN);
        command.args(["--timeout", "1m", "-o", "json", "admin", "restore"]).arg(source);
        command.args(options).output().context("starting the restore")
    };
    let mut output = match target {
        RestoreTarget::Backup => run(&[])?,
        RestoreTarget::Ordered(time) => run(&["--at", &timestamp(time)])?,
        RestoreTarget::ByTimestamp(time) => run(&["--by-timestamp", "--at", &timestamp(time)])?,
    };
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    if let Some(earlier) = suggested_time(&errors) {
        output = run(&["--at", earlier])?;
    }
    let restored = if output.status.success() {
        let result: Value = serde_json::from_slice(&output.stdout).context("reading the result")?;
        let keys = block_on(read_all(&testbed.client.session()));
        let at = result["at"].as_str().map(parse).transpose()?;
        Ok(Restored { keys: keys.context("reading the restored keys")?, at })
    } else {
        Err(format!("it failed: {}", String::from_utf8_lossy(&output.stderr).trim()))
    };
    block_on(testbed.client.close());
    Ok(restored)
}

/// The earlier time that a restore suggests if it does not know the order of the writes.
fn suggested_time(errors: &str) -> Option<&str> {
    errors.split_once("; use --at ")?.1.split([' ', ',']).next()
}

async fn read_all(session: &Session) -> Result<Snapshot> {
    let mut state = Snapshot::new();
    let mut scan = session.scan("", ScanOptions::default());
    while let Some(record) = scan.next_key().await? {
        let key = Text::from(String::from_utf8_lossy(&record.key));
        let mut has_ttl = None;
        if may_have_ttl(&key) {
            let current = session.look(record.key).await?;
            if current.item.is_none() {
                // It expired after the scan.
                continue;
            }
            has_ttl = Some(current.expires_in.is_some());
        }
        let value = if lists::is_list(&key) {
            Text::from(lists::read(session, &key).await?)
        } else {
            Text::from(String::from_utf8_lossy(&value_name(&key, record.value)))
        };
        state.insert(key, StoredValue { value, has_ttl });
    }
    Ok(state)
}
