//! Parses the snapshots on a thread of its own, while the previous batch is committed.

use std::sync::mpsc;

use tandem_backup::import::{
    ImportOptions, RdbContent, RdbEntry, RdbFile, ReplicatedItem, replicated_entries,
};
use tandem_backup::{BackupContext, BackupError, ClusterClock, KeyFailure, field_delay_ms};
use tandem_protocol::collections::raw::RawCursor;
use tandem_redis::follow::{SnapshotContent, SnapshotPart, StreamApplier};

/// The first message is empty, and means that all files are valid. An error is the last message.
pub type SnapshotBatches = mpsc::Receiver<Result<SnapshotBatch, BackupError>>;

#[derive(Default)]
pub struct SnapshotBatch {
    pub parts: Vec<SnapshotPart>,
    /// The unsupported items that have no key.
    pub skipped: u64,
}

struct SnapshotSender {
    sender: mpsc::SyncSender<Result<SnapshotBatch, BackupError>>,
    batch: SnapshotBatch,
    bytes: usize,
    cluster: ClusterClock,
}

/// `on_thread` is the scope in which the parser runs. It ends when the result is dropped.
pub fn parse<'scope>(
    on_thread: &'scope std::thread::Scope<'scope, '_>,
    import: &'scope ImportOptions,
    context: &'scope BackupContext,
    files: Vec<RdbFile>,
    cluster: ClusterClock,
) -> SnapshotBatches {
    let (sender, batches) = mpsc::sync_channel(1);
    on_thread.spawn(move || {
        let mut out = SnapshotSender { sender, batch: SnapshotBatch::default(), bytes: 0, cluster };
        let result = replicated_entries(import, context, files).and_then(|mut entries| {
            out.flush()?;
            entries.try_for_each(|entry| out.add(entry.map_err(BackupError::local)?))?;
            out.flush()
        });
        // The receiver may have stopped first.
        let _ = result.map_err(|error| out.sender.send(Err(error)));
    });
    batches
}

impl SnapshotSender {
    fn add(&mut self, item: ReplicatedItem) -> Result<(), BackupError> {
        let ReplicatedItem::Entry(RdbEntry { key, content, deadline_ms }) = item else {
            self.batch.skipped += 1;
            return Ok(());
        };
        let collection = match content {
            RdbContent::String(value) => {
                let content = SnapshotContent::String(value);
                return self.push(SnapshotPart { key, content, deadline_ms });
            }
            RdbContent::Unsupported => {
                let content = SnapshotContent::Omitted;
                return self.push(SnapshotPart { key, content, deadline_ms });
            }
            RdbContent::Collection(collection, source) => {
                let delay_ms = field_delay_ms(source.ahead_ms(), self.cluster.ahead_ms());
                let delayed = collection.view().map(|view| view.with_delayed_fields(delay_ms));
                let delayed = delayed.transpose().map_err(|error| error.of_key(&key))?;
                delayed.flatten().unwrap_or(*collection)
            }
        };
        let mut cursor = Some(RawCursor::default());
        while let Some((view, from)) = collection.view().zip(cursor) {
            let chunk;
            (chunk, cursor) = view.chunk(from).map_err(|error| error.of_key(&key))?;
            let (key, content) = (key.clone(), SnapshotContent::Elements(chunk));
            let deadline_ms = deadline_ms.filter(|_| cursor.is_none());
            self.push(SnapshotPart { key, content, deadline_ms })?;
        }
        Ok(())
    }

    fn push(&mut self, part: SnapshotPart) -> Result<(), BackupError> {
        let bytes = part.bytes();
        let is_full = self.batch.parts.len() == StreamApplier::LOAD_PARTS_MAX
            || self.bytes + bytes > StreamApplier::LOAD_BYTES_MAX;
        if is_full && !self.batch.parts.is_empty() {
            self.flush()?;
        }
        self.batch.parts.push(part);
        self.bytes += bytes;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), BackupError> {
        self.bytes = 0;
        let sent = self.sender.send(Ok(std::mem::take(&mut self.batch)));
        sent.map_err(|_| BackupError::local("the import has stopped"))
    }
}
