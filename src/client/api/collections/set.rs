//! The operations on a set.

use bytes::Bytes;
use tandem_protocol::collections::set::{SetOperation, SetReply};
use tandem_protocol::collections::{ElementScan, Operation, OperationReply};

use super::target::{CollectionTarget, all_bytes};
use crate::api::error::Result;

/// Distinct members in no particular order.
///
/// For errors, see [`collections`](crate::collections#errors).
#[must_use]
pub struct SetHandle<'a>(pub(super) CollectionTarget<'a>);

impl SetHandle<'_> {
    /// Returns the number of members.
    pub async fn len(&self) -> Result<u64> {
        self.count(SetOperation::Len).await
    }

    /// Returns true if the key does not exist.
    pub async fn is_empty(&self) -> Result<bool> {
        Ok(self.len().await? == 0)
    }

    /// Returns true if `member` is in the set.
    pub async fn contains(&self, member: impl Into<Bytes>) -> Result<bool> {
        let convert = |it| if let SetReply::Contained(mut it) = it { it.pop() } else { None };
        self.run(SetOperation::Contains(vec![member.into()]), convert).await
    }

    /// Returns all members.
    pub async fn members(&self) -> Result<Vec<Bytes>> {
        self.run(SetOperation::Members, members_of).await
    }

    /// Returns the next cursor and about `count` members. A scan starts and ends with cursor 0, and
    /// returns every member that exists during the whole scan.
    pub async fn scan(&self, cursor: u64, count: u64) -> Result<(u64, Vec<Bytes>)> {
        let convert = |reply| match reply {
            SetReply::Page { cursor, members } => Some((cursor, members)),
            _ => None,
        };
        self.run(SetOperation::Scan(ElementScan { cursor, count }), convert).await
    }

    /// Adds members, and returns how many are new.
    pub async fn add(&self, members: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<u64> {
        self.count(SetOperation::Add(all_bytes(members))).await
    }

    /// Removes members, and returns how many existed.
    pub async fn remove(&self, members: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<u64> {
        self.count(SetOperation::Remove(all_bytes(members))).await
    }

    /// Removes and returns a random member.
    pub async fn pop(&self) -> Result<Option<Bytes>> {
        let id = self.0.session.unique_id();
        let seed = (id ^ (id >> 64)) as u64;
        Ok(self.run(SetOperation::Pop { count: 1, seed }, members_of).await?.pop())
    }

    async fn count(&self, operation: SetOperation) -> Result<u64> {
        self.run(operation, |it| if let SetReply::Count(count) = it { Some(count) } else { None })
            .await
    }

    async fn run<T>(
        &self,
        operation: SetOperation,
        convert: impl FnOnce(SetReply) -> Option<T>,
    ) -> Result<T> {
        let convert = |it| if let OperationReply::Set(it) = it { convert(it) } else { None };
        self.0.run(Operation::Set(operation), convert).await
    }
}

fn members_of(reply: SetReply) -> Option<Vec<Bytes>> {
    if let SetReply::Members(members) = reply { Some(members) } else { None }
}
