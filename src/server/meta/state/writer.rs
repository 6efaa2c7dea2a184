//! The journal's thread: makes all waiting batches durable together, and confirms them.
//!
//! On a full disk, the journal first gets the space that is reserved for that. If there is none
//! left, the batch waits and is retried, and no message that depends on it is sent until then.

use std::time::Duration;

use anyhow::Result;
use tandem_disk::journal::JournalError;
use tandem_disk::rows::MetaStore;
use tandem_protocol::records::MetaRecord;
use tokio::sync::mpsc;

/// Pause before a batch that a full disk refused is retried.
const FULL_RETRY: Duration = Duration::from_millis(250);

/// A batch of records and the number of its effect.
pub type RecordBatch = (u64, Vec<MetaRecord>);

/// What the journal's thread reports.
#[derive(Debug)]
pub enum WriterEvent {
    /// All batches up to this number are durable.
    Persisted(u64),
    /// The disk is full, and the next batch waits. These records are durable.
    Full(Vec<MetaRecord>),
    /// The disk has room again.
    SpaceAvailable,
}

/// Where batches become durable.
pub struct StateWriter {
    pub batches: mpsc::UnboundedSender<RecordBatch>,
    /// An error is the last message.
    pub events: mpsc::UnboundedReceiver<Result<WriterEvent>>,
}

/// Starts the thread. It ends with the first failure, because a change that could not be made
/// durable must never be announced.
pub fn start(mut journal: Box<dyn MetaStore>) -> Result<StateWriter> {
    let (sender, events) = mpsc::unbounded_channel();
    let deposed = sender.clone();
    journal.on_deposed(Box::new(move |error| {
        // The control thread is gone only when the process ends.
        let _ = deposed.send(Err(error.into()));
    }));
    let (batches, mut inbox) = mpsc::unbounded_channel::<RecordBatch>();
    std::thread::Builder::new().name("journal".to_owned()).spawn(move || {
        while let Some((mut number, mut records)) = inbox.blocking_recv() {
            while let Ok((later, more)) = inbox.try_recv() {
                number = later;
                records.extend(more);
            }
            let outcome = commit(&mut *journal, &records, &sender);
            let outcome =
                outcome.map(|()| WriterEvent::Persisted(number)).map_err(anyhow::Error::from);
            let failed = outcome.is_err();
            if sender.send(outcome).is_err() || failed {
                return;
            }
        }
    })?;
    Ok(StateWriter { batches, events })
}

/// Makes `records` durable, however long the disk is full.
fn commit(
    journal: &mut dyn MetaStore,
    records: &[MetaRecord],
    sender: &mpsc::UnboundedSender<Result<WriterEvent>>,
) -> Result<(), JournalError> {
    let mut full = false;
    loop {
        match journal.commit(records) {
            Err(JournalError::Full { .. }) if journal.release_reserve()? => {
                tracing::error!("the disk is full: continuing with the reserved space");
            }
            Err(error @ (JournalError::Full { .. } | JournalError::EtcdFull))
                if !sender.is_closed() =>
            {
                if !std::mem::replace(&mut full, true) {
                    tracing::error!(
                        "{error}; failovers and configuration changes are blocked until space is \
                         available"
                    );
                    // The control thread is gone only when the process ends.
                    let _ = sender.send(Ok(WriterEvent::Full(journal.records())));
                }
                std::thread::sleep(FULL_RETRY);
            }
            outcome => {
                if full && outcome.is_ok() {
                    tracing::info!("the metaserver can write its state again");
                    let _ = sender.send(Ok(WriterEvent::SpaceAvailable));
                }
                return outcome;
            }
        }
    }
}
