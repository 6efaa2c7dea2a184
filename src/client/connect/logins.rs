//! The passwords of namespaces that a client presents on each of its connections (rule 84).

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tandem_net::{QuicConnection, StreamLane};
use tandem_protocol::message::{ClusterRequest, NamespacePassword, NamespaceRequest};
use tandem_protocol::wire;

use super::request_ids::LOGIN_ID;

/// An append-only list of passwords. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct NamespaceLogins(Arc<LoginList>);

#[derive(Debug, Default)]
struct LoginList {
    requests: Mutex<Vec<ClusterRequest>>,
    /// The length of `requests`, which saves the lock for each command.
    count: AtomicUsize,
}

impl NamespaceLogins {
    /// Every later request follows this password. A server has found it in this version of the
    /// cluster settings.
    pub fn add(&self, password: NamespacePassword, version: u64) {
        let mut requests = self.0.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests.push(ClusterRequest::Namespaces(NamespaceRequest::LogIn { password, version }));
        self.0.count.store(requests.len(), Ordering::Release);
    }

    /// Sends the passwords after the first `sent`.
    #[inline]
    pub(crate) fn present(&self, connection: &QuicConnection, sent: &Cell<usize>) {
        if self.0.count.load(Ordering::Acquire) == sent.get() {
            return;
        }
        let requests = self.0.requests.lock().unwrap_or_else(PoisonError::into_inner);
        for request in &requests[sent.replace(requests.len())..] {
            if wire::compat::is_known_request(connection.ack().features, request) {
                // A closed connection is reported by its own task.
                let _ = connection.send(StreamLane::Control, |buffer, limits| {
                    wire::encode_cluster_request(buffer, limits, LOGIN_ID, request)
                });
            }
        }
    }
}
