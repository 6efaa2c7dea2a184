//! The operations on a hash.

use bytes::Bytes;
use tandem_protocol::collections::hash::{HashOperation, HashReply};
use tandem_protocol::collections::{ElementScan, Operation, OperationReply};
use tandem_protocol::message::Rejection;

use super::target::{CollectionTarget, all_bytes, all_pairs};
use crate::api::error::Result;

/// A map from fields to values.
///
/// For errors, see [`collections`](crate::collections#errors).
#[must_use]
pub struct HashHandle<'a>(pub(super) CollectionTarget<'a>);

impl HashHandle<'_> {
    /// Returns the number of fields.
    pub async fn len(&self) -> Result<u64> {
        self.count(HashOperation::Len).await
    }

    /// Returns true if the key does not exist.
    pub async fn is_empty(&self) -> Result<bool> {
        Ok(self.len().await? == 0)
    }

    /// Returns the value of a field.
    pub async fn get(&self, field: impl Into<Bytes>) -> Result<Option<Bytes>> {
        Ok(self.get_many([field.into()]).await?.pop().flatten())
    }

    /// Returns the values of `fields`, in the same order.
    pub async fn get_many(
        &self,
        fields: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<Option<Bytes>>> {
        let convert = |it| if let HashReply::Values(values) = it { Some(values) } else { None };
        self.run(HashOperation::Get(all_bytes(fields)), convert).await
    }

    /// Returns all fields with their values, in no particular order.
    pub async fn entries(&self) -> Result<Vec<(Bytes, Bytes)>> {
        let convert = |it| if let HashReply::Entries(entries) = it { Some(entries) } else { None };
        self.run(HashOperation::Entries, convert).await
    }

    /// Returns the next cursor and about `count` entries. A scan starts and ends with cursor 0, and
    /// returns every field that exists during the whole scan.
    pub async fn scan(&self, cursor: u64, count: u64) -> Result<(u64, Vec<(Bytes, Bytes)>)> {
        let convert = |reply| match reply {
            HashReply::Page { cursor, entries } => Some((cursor, entries)),
            _ => None,
        };
        self.run(HashOperation::Scan(ElementScan { cursor, count }), convert).await
    }

    /// Stores the value of a field. Returns true if the field is new.
    pub async fn put(&self, field: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<bool> {
        Ok(self.put_many([(field.into(), value.into())]).await? > 0)
    }

    /// Stores pairs of a field and a value, and returns the number of new fields.
    pub async fn put_many(
        &self,
        entries: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
    ) -> Result<u64> {
        self.count(HashOperation::Set(all_pairs(entries))).await
    }

    /// Stores a value unless the field exists. Returns true if the value was stored.
    pub async fn put_if_absent(
        &self,
        field: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<bool> {
        let operation = HashOperation::SetNew { field: field.into(), value: value.into() };
        Ok(self.count(operation).await? > 0)
    }

    /// Removes fields, and returns how many existed.
    pub async fn remove(&self, fields: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<u64> {
        self.count(HashOperation::Remove(all_bytes(fields))).await
    }

    /// Adds to a decimal integer, and returns the sum. A missing field counts as 0. Fails with
    /// [`NotANumber`](crate::ErrorKind::NotANumber) or [`Overflow`](crate::ErrorKind::Overflow).
    pub async fn incr(&self, field: impl Into<Bytes>, by: i64) -> Result<i64> {
        let convert = |reply| match reply {
            HashReply::Integer(sum) => Some(Ok(sum)),
            HashReply::NotANumber => Some(Err(Rejection::NotANumber)),
            HashReply::Overflow => Some(Err(Rejection::Overflow)),
            _ => None,
        };
        let sum = self.run(HashOperation::Increment { field: field.into(), by }, convert).await?;
        sum.map_err(|why| self.0.rejected(why))
    }

    async fn count(&self, operation: HashOperation) -> Result<u64> {
        self.run(operation, |it| if let HashReply::Count(count) = it { Some(count) } else { None })
            .await
    }

    async fn run<T>(
        &self,
        operation: HashOperation,
        convert: impl FnOnce(HashReply) -> Option<T>,
    ) -> Result<T> {
        let convert = |it| if let OperationReply::Hash(it) = it { convert(it) } else { None };
        self.0.run(Operation::Hash(operation), convert).await
    }
}
