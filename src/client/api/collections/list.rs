//! The operations on a list.

use std::time::Duration;

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::collections::list::{ListEnd, ListOperation, ListReply};
use tandem_protocol::collections::{Operation, OperationReply};

use super::target::{CollectionTarget, all_bytes};
use crate::api::error::Result;

/// A sequence of elements. The front has index 0, and a negative index counts from the back.
///
/// For errors, see [`collections`](crate::collections#errors).
#[must_use]
pub struct ListHandle<'a>(pub(super) CollectionTarget<'a>);

impl ListHandle<'_> {
    /// Returns the number of elements.
    pub async fn len(&self) -> Result<u64> {
        self.count(ListOperation::Len).await
    }

    /// Returns true if the key does not exist.
    pub async fn is_empty(&self) -> Result<bool> {
        Ok(self.len().await? == 0)
    }

    /// Appends elements, and returns the new length.
    pub async fn push_back(
        &self,
        elements: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<u64> {
        self.count(ListOperation::push(ListEnd::Right, all_bytes(elements))).await
    }

    /// Prepends elements one by one, so the last becomes the front. Returns the new length.
    pub async fn push_front(
        &self,
        elements: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<u64> {
        self.count(ListOperation::push(ListEnd::Left, all_bytes(elements))).await
    }

    /// Removes and returns the first element.
    pub async fn pop_front(&self) -> Result<Option<Bytes>> {
        Ok(self.elements(ListOperation::Pop { end: ListEnd::Left, count: 1 }).await?.pop())
    }

    /// Like [`pop_front`](Self::pop_front), but waits up to `timeout` for an element, also through
    /// a failover. Waiting clients are served in no particular order. In a transaction, this does
    /// not wait.
    ///
    /// This is not cancel safe: dropping the future while its pop is in flight loses the element.
    pub async fn pop_front_within(&self, timeout: Duration) -> Result<Option<Bytes>> {
        let started = clock::now();
        loop {
            let popped = self.pop_front().await?;
            let left = timeout.saturating_sub(Duration::from(clock::now().since(started)));
            if popped.is_some() || left.is_zero() || self.0.transaction.is_some() {
                return Ok(popped);
            }
            self.0.await_key(left).await?;
        }
    }

    /// Removes and returns the last element.
    pub async fn pop_back(&self) -> Result<Option<Bytes>> {
        Ok(self.elements(ListOperation::Pop { end: ListEnd::Right, count: 1 }).await?.pop())
    }

    /// Returns the element at `index`.
    pub async fn get(&self, index: i64) -> Result<Option<Bytes>> {
        Ok(self.elements(ListOperation::Get { index }).await?.pop())
    }

    /// Replaces the element at `index`. Returns false if there is no such element.
    pub async fn set(&self, index: i64, element: impl Into<Bytes>) -> Result<bool> {
        let operation = ListOperation::Set { index, element: element.into() };
        self.run(operation, |reply| Some(reply == ListReply::Done)).await
    }

    /// Returns the elements from `start` to `stop`, both included. `range(0, -1)` returns all.
    pub async fn range(&self, start: i64, stop: i64) -> Result<Vec<Bytes>> {
        self.elements(ListOperation::Range { start, stop }).await
    }

    /// Keeps only the elements from `start` to `stop`, both included.
    pub async fn trim(&self, start: i64, stop: i64) -> Result<()> {
        self.run(ListOperation::Trim { start, stop }, |_| Some(())).await
    }

    /// Removes the first `count` occurrences of `element`, and returns how many it found.
    pub async fn remove(&self, element: impl Into<Bytes>, count: u64) -> Result<u64> {
        let element = element.into();
        self.count(ListOperation::Remove { element, from: ListEnd::Left, count }).await
    }

    async fn count(&self, operation: ListOperation) -> Result<u64> {
        self.run(operation, |it| if let ListReply::Count(count) = it { Some(count) } else { None })
            .await
    }

    async fn elements(&self, operation: ListOperation) -> Result<Vec<Bytes>> {
        let convert = |reply| match reply {
            ListReply::Elements(elements) => Some(elements),
            ListReply::Absent | ListReply::OutOfRange => Some(Vec::new()),
            _ => None,
        };
        self.run(operation, convert).await
    }

    async fn run<T>(
        &self,
        operation: ListOperation,
        convert: impl FnOnce(ListReply) -> Option<T>,
    ) -> Result<T> {
        let convert = |it| if let OperationReply::List(it) = it { convert(it) } else { None };
        self.0.run(Operation::List(operation), convert).await
    }
}
