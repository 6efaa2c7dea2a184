//! `tandem import --follow`: keeps the cluster in sync with a Redis server, and prints its lag.

use std::cell::Cell;
use std::time::Duration;

use indicatif::HumanBytes;
use serde_json::{Value, json};
use tandem_backup::import::ImportOptions;
use tandem_backup::remote::RedisServer;
use tandem_migration::follow::{self, FollowStatus, FollowTask, StreamStatus};
use tandem_os::clock;
use tandem_protocol::time::Time;
use tandem_server::Exit;

use crate::command::{ClientTask, TaskProfile, TaskWorkload};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;

/// The intervals between lines with the same state, and with different states.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
const CHANGE_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub struct FollowImportTask {
    pub import: ImportOptions,
    pub server: RedisServer,
    pub replaces: bool,
}

impl ClientTask for FollowImportTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::TimelyBulk, ..TaskProfile::CLIENT }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        context.require_database_of(&self.server)?;
        let printed: Cell<Option<(&str, Time)>> = Cell::new(None);
        let report = |status| {
            let state = state_of(status);
            let is_due = printed.get().is_none_or(|(last, at)| {
                let interval = if last == state { STATUS_INTERVAL } else { CHANGE_INTERVAL };
                Duration::from(clock::now().since(at)) >= interval
            });
            if is_due {
                printed.set(Some((state, clock::now())));
                let (json, text) = describe(status);
                // The import continues if nobody reads its progress.
                let _ = context.print(|| json, &text);
            }
        };
        let FollowImportTask { import, server, replaces } = self;
        let backup = &context.for_backup();
        let replaces = *replaces;
        follow::run(&FollowTask { context: backup, import, server, replaces, report: &report })?;
        context.succeed(|| json!({ "state": "cut over" }), "cut over: the import has ended")
    }
}

fn state_of(status: FollowStatus) -> &'static str {
    match status {
        FollowStatus::Receiving => "receiving",
        FollowStatus::Loading { .. } => "loading",
        FollowStatus::Streaming(stream) => stream.state(),
    }
}

fn describe(status: FollowStatus) -> (Value, String) {
    let state = state_of(status);
    match status {
        FollowStatus::Receiving => (json!({ "state": state }), format!("{state} a snapshot")),
        FollowStatus::Loading { keys } => {
            (json!({ "state": state, "keys": keys }), format!("{state}: {}", counted(keys, "key")))
        }
        FollowStatus::Streaming(stream) => {
            let StreamStatus { lag, lag_bytes, stale_keys, applied, skipped, .. } = stream;
            let lag_ms = lag.as_millis() as u64;
            let json = json!({
                "state": state, "lag_ms": lag_ms, "lag_bytes": lag_bytes, "applied": applied,
                "skipped": skipped, "stale_keys": stale_keys,
            });
            let bytes = HumanBytes(lag_bytes);
            let commands = counted(applied, "command");
            let mut text = format!("{state}: lag {lag_ms} ms ({bytes}), {commands} applied");
            if skipped > 0 {
                text += &format!(", {skipped} skipped");
            }
            if stale_keys > 0 {
                text += &format!(", {}", counted(stale_keys, "stale key"));
            }
            (json, text)
        }
    }
}
