//! Runs an operation on a collection, in a session or in a transaction.

use std::time::Duration;

use bytes::Bytes;
use tandem_protocol::collections::{Operation, OperationAccess, OperationReply};
use tandem_protocol::message::{Batch, Command, Refusal, Rejection, Step, StepResult};
use tandem_protocol::types::{Key, Position};
use tandem_session::blocking::POLL_TIMEOUT_MS;
use tandem_session::session::NotDoneReason;
use tokio::sync::Mutex;

use super::{HashHandle, ListHandle, SetHandle, SortedSetHandle, StreamHandle};
use crate::api::error::{Error, Result, describe};
use crate::api::handle::Session;
use crate::api::transaction::Transaction;
use crate::compat::{NotDone, Unknown};
use crate::engine::{BatchOutcome, BufferedTransaction};

/// The key of a handle, and where its operations run.
pub(super) struct CollectionTarget<'a> {
    pub key: Key,
    pub session: Session,
    /// The lock lets the methods of a handle take `&self`.
    pub transaction: Option<Mutex<&'a mut BufferedTransaction>>,
}

impl CollectionTarget<'_> {
    /// Runs `operation`. `convert` returns `None` for a reply that does not fit the operation.
    pub async fn run<T>(
        &self,
        operation: Operation,
        convert: impl FnOnce(OperationReply) -> Option<T>,
    ) -> Result<T> {
        let step = Step::collection(self.key.clone(), &operation);
        let result = match &self.transaction {
            Some(transaction) => Some(transaction.lock().await.step(&step).await?),
            None => self.run_alone(step).await?,
        };
        let converted = match result {
            Some(StepResult::Collection(reply, _)) => reply.decode().and_then(convert),
            Some(StepResult::WrongKind(found)) => {
                return Err(Error::wrong_kind(self.what(), found.kind));
            }
            Some(StepResult::TooLong) => {
                let bytes_max =
                    u32::try_from(self.session.engine().value_bytes_max()).unwrap_or(u32::MAX);
                return Err(self.refused(Refusal::ValueTooLarge { bytes_max }));
            }
            _ => None,
        };
        converted.ok_or_else(|| match operation.access() {
            OperationAccess::Read => Error::NotDone { what: self.what(), why: NotDone::Misfit },
            _ => Error::Unknown { what: self.what(), why: Unknown::Misfit },
        })
    }

    async fn run_alone(&self, step: Step) -> Result<Option<StepResult>> {
        let batch = Batch { conditions: Vec::new(), steps: vec![step.clone()] };
        match self.session.engine().execute_batch(batch).await {
            Ok(BatchOutcome::Committed { mut results, .. }) => Ok(results.pop()),
            Ok(BatchOutcome::ConditionFailed { .. }) => Ok(None),
            // The primary limits what one operation reads. A transaction reads page by page.
            Err(error) if error.is_oversized() => {
                let body = async move |transaction: &mut Transaction| {
                    Ok(transaction.0.step(&step).await?)
                };
                self.session.transact(body).await.map(Some)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until the key exists, for at most `timeout`. It may return earlier (rule 55).
    pub async fn await_key(&self, timeout: Duration) -> Result<()> {
        let timeout_ms = timeout.as_millis().clamp(1, POLL_TIMEOUT_MS.into()) as u32;
        let poll = Duration::from_millis(timeout_ms.into());
        let session = self.session.with_timeout(self.session.timeout().saturating_add(poll));
        let command = Command::AwaitChange { key: self.key.clone(), seen: None, timeout_ms };
        session.engine().execute(command).await.map(drop)
    }

    pub fn refused(&self, refusal: Refusal) -> Error {
        Error::NotDone { what: self.what(), why: NotDoneReason::Refused(refusal).into() }
    }

    /// The result of a step has no position, so the error has the default position.
    pub fn rejected(&self, why: Rejection) -> Error {
        Error::Rejected { what: self.what(), position: Position::default(), why }
    }

    fn what(&self) -> String {
        describe("operation on", &self.key)
    }
}

pub(super) fn all_bytes(items: impl IntoIterator<Item = impl Into<Bytes>>) -> Vec<Bytes> {
    items.into_iter().map(Into::into).collect()
}

pub(super) fn all_pairs(
    pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
) -> Vec<(Bytes, Bytes)> {
    pairs.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
}

impl Session {
    /// Returns a handle for the list at `key`. See [`collections`](crate::collections).
    pub fn list(&self, key: impl Into<Key>) -> ListHandle<'static> {
        ListHandle(self.target(key.into()))
    }

    /// Returns a handle for the hash at `key`.
    pub fn hash(&self, key: impl Into<Key>) -> HashHandle<'static> {
        HashHandle(self.target(key.into()))
    }

    /// Returns a handle for the set at `key`. To store a string, use [`Session::put`].
    pub fn set(&self, key: impl Into<Key>) -> SetHandle<'static> {
        SetHandle(self.target(key.into()))
    }

    /// Returns a handle for the sorted set at `key`.
    pub fn sorted_set(&self, key: impl Into<Key>) -> SortedSetHandle<'static> {
        SortedSetHandle(self.target(key.into()))
    }

    /// Returns a handle for the stream at `key`.
    pub fn stream(&self, key: impl Into<Key>) -> StreamHandle<'static> {
        StreamHandle(self.target(key.into()))
    }

    /// Runs any operation on a collection.
    #[doc(hidden)]
    pub async fn run_on_collection(
        &self,
        key: Key,
        operation: Operation,
    ) -> Result<OperationReply> {
        self.target(key).run(operation, Some).await
    }

    fn target<'a>(&self, key: Key) -> CollectionTarget<'a> {
        CollectionTarget { key, session: self.clone(), transaction: None }
    }
}

impl Transaction {
    /// Like [`Session::list`]. The handle sees the transaction's own writes.
    pub fn list(&mut self, key: impl Into<Key>) -> ListHandle<'_> {
        ListHandle(self.target(key.into()))
    }

    /// Like [`Session::hash`].
    pub fn hash(&mut self, key: impl Into<Key>) -> HashHandle<'_> {
        HashHandle(self.target(key.into()))
    }

    /// Like [`Session::set`].
    pub fn set(&mut self, key: impl Into<Key>) -> SetHandle<'_> {
        SetHandle(self.target(key.into()))
    }

    /// Like [`Session::sorted_set`].
    pub fn sorted_set(&mut self, key: impl Into<Key>) -> SortedSetHandle<'_> {
        SortedSetHandle(self.target(key.into()))
    }

    /// Like [`Session::stream`].
    pub fn stream(&mut self, key: impl Into<Key>) -> StreamHandle<'_> {
        StreamHandle(self.target(key.into()))
    }

    fn target(&mut self, key: Key) -> CollectionTarget<'_> {
        CollectionTarget {
            key,
            session: self.0.session.clone(),
            transaction: Some(Mutex::new(&mut self.0)),
        }
    }
}
