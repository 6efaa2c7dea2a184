//! Clients: each has one write, and tries it at any server at any time, as often as its budget
//! allows.
//!
//! Requests and replies arrive without delay. A delay would only make operations overlap more, and
//! so forbid less. A lost request is modelled as never sent, and a lost reply as ignored by the
//! client, which retries anyway.

use bytes::Bytes;
use tandem_protocol::message::{Command, Request};
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{LinkId, Origin, RequestNumber, Revision, SessionId};

use crate::spec::{ClientWrite, WriteKind};
use crate::world::checker::KEY;

/// The first link id of clients, far above the ids of links between servers.
const CLIENT_LINKS: u64 = 1 << 20;

/// The request handle of all reads.
pub const READER: RequestHandle = RequestHandle { link: LinkId(CLIENT_LINKS - 1), request: 0 };

/// The progress of a client's write.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum WriteProgress {
    NotStarted,
    Begun,
    Ended,
}

/// A client.
#[derive(Clone, Copy, Debug, Hash)]
pub struct ModelClient {
    pub progress: WriteProgress,
    /// Attempts that the client may still make, and attempts without a reply.
    pub left: u8,
    pub open: u8,
    /// A server may have accepted an attempt.
    pub unsure: bool,
}

impl ModelClient {
    #[must_use]
    pub fn new(write: ClientWrite) -> ModelClient {
        ModelClient {
            progress: WriteProgress::NotStarted,
            left: write.attempts,
            open: 0,
            unsure: false,
        }
    }
}

/// The value that the client with this number writes.
#[must_use]
pub fn operation(client: usize, kind: WriteKind) -> Command {
    let value: &'static [u8] = &b"abcdefgh"[client..=client];
    match kind {
        WriteKind::Put => Command::Put { key: KEY, value: Bytes::from_static(value) },
        WriteKind::Delete => Command::Delete { key: KEY },
    }
}

fn session(client: usize) -> SessionId {
    SessionId(client as u128 + 1)
}

/// The id by which replicas recognise the write.
#[must_use]
pub fn write_id(client: usize) -> (SessionId, RequestNumber) {
    (session(client), RequestNumber(1))
}

/// A client's write as a request.
#[must_use]
pub fn write(client: usize, kind: WriteKind) -> Request {
    let (session, number) = write_id(client);
    let origin = Origin { session, number, answered_below: number, base: Revision::default() };
    request(operation(client, kind), Some(origin))
}

/// A read as a request.
#[must_use]
pub fn read() -> Request {
    request(Command::Get { key: KEY }, None)
}

fn request(operation: Command, origin: Option<Origin>) -> Request {
    Request { origin, ..Request::new(operation) }
}

/// The request handle of an attempt.
#[must_use]
pub fn handle(client: usize, attempt: u8) -> RequestHandle {
    RequestHandle { link: LinkId(CLIENT_LINKS + client as u64), request: u64::from(attempt) }
}

/// The client of a request handle; none for a read.
#[must_use]
pub fn client_of(handle: RequestHandle) -> Option<usize> {
    usize::try_from(handle.link.0.checked_sub(CLIENT_LINKS)?).ok()
}
