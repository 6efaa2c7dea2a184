//! Divides a worker's executors among the keyspaces, so that the slow scripts of one namespace
//! leave an executor for the others (rule 84).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use tandem_protocol::keyspace::Keyspace;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

pub struct ExecutorShares {
    all: Semaphore,
    /// A namespace may use all executors but one.
    namespace_max: usize,
    by_namespace: RefCell<BTreeMap<Keyspace, Arc<Semaphore>>>,
}

/// A run holds this while it has an executor.
pub struct ExecutorPermit<'a> {
    _of_all: SemaphorePermit<'a>,
    _of_namespace: Option<OwnedSemaphorePermit>,
}

impl ExecutorShares {
    pub fn new(count: usize) -> ExecutorShares {
        let namespace_max = count.saturating_sub(1).max(1);
        ExecutorShares {
            all: Semaphore::new(count),
            namespace_max,
            by_namespace: RefCell::default(),
        }
    }

    pub async fn acquire(&self, keyspace: Keyspace) -> ExecutorPermit<'_> {
        let never_closed = "nothing closes a semaphore";
        let of_namespace = match keyspace {
            Keyspace::Shared => None,
            namespace => Some(self.share_of(namespace).acquire_owned().await.expect(never_closed)),
        };
        let of_all = self.all.acquire().await.expect(never_closed);
        ExecutorPermit { _of_all: of_all, _of_namespace: of_namespace }
    }

    fn share_of(&self, namespace: Keyspace) -> Arc<Semaphore> {
        let mut shares = self.by_namespace.borrow_mut();
        if !shares.contains_key(&namespace) {
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let new = || Arc::new(Semaphore::new(self.namespace_max));
        shares.entry(namespace).or_insert_with(new).clone()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: one namespace leaves an executor, and unused shares are forgotten.
    //! Method: permits that are polled once.

    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use tandem_protocol::keyspace::{NamespaceId, NamespacePrefix};

    use super::*;

    #[test]
    fn a_namespace_leaves_an_executor_for_the_others() {
        let shares = ExecutorShares::new(4);
        let namespace = |id| Keyspace::Namespace(NamespacePrefix::new(NamespaceId([id; 6]), None));
        let take = |keyspace| {
            let mut context = Context::from_waker(Waker::noop());
            let mut permits = Vec::new();
            while let Poll::Ready(permit) = pin!(shares.acquire(keyspace)).poll(&mut context) {
                permits.push(permit);
            }
            permits
        };
        let (busy, other) = (take(namespace(1)), take(namespace(2)));
        assert_eq!((busy.len(), other.len()), (3, 1));
        drop((busy, other));
        assert_eq!(take(namespace(3)).len(), 3);
        assert_eq!(shares.by_namespace.borrow().len(), 1);
        assert_eq!(take(Keyspace::Shared).len(), 4);
    }
}
