//! The port on which clients of Redis connect, and what its connections share.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use tandem_client::{Client, Session};
use tandem_os::clock;
use tandem_protocol::placement::Spread;
use tandem_protocol::time::{Span, Time};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpListener;
use tokio::task::spawn_local;

use super::connection::Connection;
use super::cursors::Cursors;
use super::key_locks::KeyLocks;
use super::keyspace::random_number;
use super::reply::{Reply, Version};
use super::request::Sizes;
use super::socket_file::SocketFile;
use super::wave::Wave;

/// Where clients connect.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Listen {
    /// `host:port`.
    Tcp(String),
    /// A socket in the file system.
    Unix(PathBuf),
}

/// How the side-car serves.
#[derive(Clone, Debug)]
pub struct Options {
    pub password: Option<Vec<u8>>,
    /// Whether `FLUSHALL` may delete all keys.
    pub may_flush: bool,
    /// Whether the commands of a transaction may be done one by one, where their keys are in
    /// several key sets.
    pub may_split: bool,
    /// Whether the single-key commands of a pipeline run concurrently.
    pub is_unordered: bool,
    /// The most bytes of replies that a connection buffers.
    pub reply_bytes_max: usize,
    /// The most connections.
    pub clients_max: usize,
    /// How long an operation may take.
    pub timeout: Duration,
    pub key_bytes_max: usize,
    pub value_bytes_max: usize,
}

/// Bytes of commands and replies that all connections may buffer, beyond one full reply buffer.
const HELD_BYTES_MAX: usize = 1 << 30;

/// A connection that holds no more than this is never closed for what others hold.
const HELD_BYTES_FREE: usize = 64 << 10;

/// Bytes that are read at once.
const READ_BYTES: usize = 64 << 10;

/// How many spare waves are kept, and the most steps of one.
const SPARES_MAX: usize = 128;
const SPARE_STEPS_MAX: usize = 256;

/// How often an HTTP request is logged.
const HTTP_REPORT_INTERVAL: Span = Span::from_millis(60_000);

/// How long a port that cannot accept rests.
const REST: Duration = Duration::from_millis(100);

/// What the connections share.
pub struct Port {
    pub client: Client,
    pub options: Options,
    pub cursors: RefCell<Cursors>,
    pub key_locks: KeyLocks,
    /// The cluster's mapping of keys to key sets, which never changes.
    spread: Cell<Option<Spread>>,
    http_reported_at: Cell<Option<Time>>,
    pub since: Time,
    pub clients: Cell<usize>,
    pub commands: Cell<u64>,
    pub subscriptions: Cell<usize>,
    /// Sessions of clients that have left. A client of the cluster opens a limited number.
    sessions: RefCell<Vec<Session>>,
    last_id: Cell<u64>,
    held: Cell<usize>,
    buffer: RefCell<Box<[u8]>>,
    /// Empty waves and buffers for answers, of connections that rest.
    spares: RefCell<Vec<(Wave, BytesMut)>>,
}

/// A socket that clients connect to.
pub enum Socket {
    Tcp(TcpListener),
    Unix(SocketFile),
}

impl Socket {
    /// Opens a socket.
    ///
    /// # Errors
    /// The system refuses it.
    pub async fn open(listen: &Listen) -> io::Result<Socket> {
        match listen {
            Listen::Tcp(address) => Ok(Socket::Tcp(TcpListener::bind(address).await?)),
            Listen::Unix(path) => Ok(Socket::Unix(SocketFile::bind(path).await?)),
        }
    }

    /// Where it is.
    #[must_use]
    pub fn place(&self) -> String {
        match self {
            Socket::Tcp(socket) => {
                socket.local_addr().map_or_else(|_| String::new(), |it| it.to_string())
            }
            Socket::Unix(file) => format!("unix:{}", file.path.display()),
        }
    }
}

impl Port {
    #[must_use]
    pub fn new(client: Client, options: Options) -> Rc<Port> {
        Rc::new(Port {
            client,
            options,
            cursors: RefCell::new(Cursors::new(random_number())),
            key_locks: KeyLocks::default(),
            spread: Cell::new(None),
            http_reported_at: Cell::new(None),
            since: clock::now(),
            clients: Cell::new(0),
            commands: Cell::new(0),
            sessions: RefCell::default(),
            subscriptions: Cell::new(0),
            last_id: Cell::new(0),
            held: Cell::new(0),
            spares: RefCell::default(),
            buffer: RefCell::new(vec![0; READ_BYTES].into()),
        })
    }

    /// Accepts clients for ever. Runs on a thread of `net::run_on_thread`.
    pub async fn accept(self: Rc<Port>, socket: Socket) {
        loop {
            let accepted = match &socket {
                Socket::Tcp(socket) => socket.accept().await.map(|(stream, _)| {
                    // Answers are written as a whole.
                    let _ = stream.set_nodelay(true);
                    let (reader, writer) = stream.into_split();
                    spawn_local(self.clone().serve(Box::new(reader), Box::new(writer)));
                }),
                Socket::Unix(file) => file.listener.accept().await.map(|(stream, _)| {
                    let (reader, writer) = stream.into_split();
                    spawn_local(self.clone().serve(Box::new(reader), Box::new(writer)));
                }),
            };
            if let Err(error) = accepted {
                tracing::warn!("cannot accept a Redis connection: {error}");
                tokio::time::sleep(REST).await;
            }
        }
    }

    async fn serve(
        self: Rc<Port>,
        reader: Box<dyn AsyncRead + Unpin>,
        mut writer: Box<dyn AsyncWrite + Unpin>,
    ) {
        if self.clients.get() >= self.options.clients_max {
            let mut out = BytesMut::new();
            Reply::error("ERR max number of clients reached").write(Version::Two, &mut out);
            let _ = writer.write_all(&out).await;
            return;
        }
        self.clients.set(self.clients.get() + 1);
        self.last_id.set(self.last_id.get() + 1);
        let session = self.sessions.borrow_mut().pop();
        let session =
            session.unwrap_or_else(|| self.client.session().with_timeout(self.options.timeout));
        let mut connection =
            Connection::new(self.clone(), self.last_id.get(), session.clone(), reader, writer);
        if let Err(error) = connection.serve().await {
            tracing::debug!(client = connection.id, "a Redis connection failed: {error}");
        }
        drop(connection);
        self.sessions.borrow_mut().push(session);
        self.clients.set(self.clients.get() - 1);
    }

    /// Reads what has come from a client. All share one buffer, so that those who rest need none.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn read(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        into: &mut BytesMut,
    ) -> io::Result<usize> {
        std::future::poll_fn(|context| {
            let mut buffer = self.buffer.borrow_mut();
            let mut read = ReadBuf::new(&mut buffer);
            ready!(Pin::new(&mut *stream).poll_read(context, &mut read))?;
            into.extend_from_slice(read.filled());
            Poll::Ready(Ok(read.filled().len()))
        })
        .await
    }

    /// Keeps the memory of a connection that rests for the next one with work, unless it is large.
    pub(super) fn keep_spare(&self, wave: Wave, answers: BytesMut) {
        assert!(wave.is_empty() && answers.is_empty(), "no client gets another one's answers");
        let mut spares = self.spares.borrow_mut();
        let is_small = wave.capacity() <= SPARE_STEPS_MAX && answers.capacity() <= READ_BYTES;
        if is_small && spares.len() < SPARES_MAX {
            spares.push((wave, answers));
        }
    }

    pub(super) fn take_spare(&self) -> (Wave, BytesMut) {
        self.spares.borrow_mut().pop().unwrap_or_default()
    }

    #[must_use]
    pub fn sizes(&self) -> Sizes {
        let word_bytes_max = self.options.value_bytes_max;
        Sizes { word_bytes_max, command_bytes_max: 2 * word_bytes_max + (16 << 20) }
    }

    /// # Errors
    /// Neither the metaserver nor a server is reachable.
    pub async fn spread(&self) -> Result<Spread, Reply> {
        if let Some(spread) = self.spread.get() {
            return Ok(spread);
        }
        let view = self.client.view(self.options.timeout).await;
        let spread = view.map_err(|reason| Reply::Error(format!("TRYAGAIN {reason}")))?.spread();
        // A cluster that waits for its first servers has no key sets yet.
        if spread.count == 0 {
            return Err(Reply::error("TRYAGAIN the cluster has not created its key sets yet"));
        }
        self.spread.set(Some(spread));
        Ok(spread)
    }

    #[must_use]
    pub fn known_spread(&self) -> Option<Spread> {
        self.spread.get()
    }

    /// # Errors
    /// The cluster cannot store this key.
    pub fn check_key(&self, key: &[u8]) -> Result<(), Reply> {
        let bytes_max = self.options.key_bytes_max;
        if (1..=bytes_max).contains(&key.len()) {
            return Ok(());
        }
        let cause = if key.is_empty() { "empty" } else { "too large" };
        Err(Reply::Error(format!(
            "ERR the key is {cause}; keys must be 1 to {bytes_max} bytes long"
        )))
    }

    /// # Errors
    /// A reply with so many bytes of values cannot be buffered.
    pub fn check_reply_size(&self, bytes: usize) -> Result<(), Reply> {
        if bytes > self.options.reply_bytes_max.max(self.options.value_bytes_max) {
            return Err(Reply::error("ERR not applied: the reply exceeds --resp-reply-buffer"));
        }
        Ok(())
    }

    pub fn report_http_request(&self) {
        let now = clock::now();
        if self.http_reported_at.get().is_none_or(|it| now.since(it) >= HTTP_REPORT_INTERVAL) {
            self.http_reported_at.set(Some(now));
            tracing::warn!(
                "closing a Redis connection that sent an HTTP request (POST or Host:); this may \
                 be a cross-protocol scripting attack"
            );
        }
    }

    /// The bytes that connections may still buffer.
    #[must_use]
    pub fn free_buffer_bytes(&self) -> usize {
        HELD_BYTES_MAX.saturating_add(self.options.reply_bytes_max).saturating_sub(self.held.get())
    }

    pub fn count_command(&self) {
        self.commands.set(self.commands.get() + 1);
    }

    /// What a new connection holds of the shared room: nothing yet.
    #[must_use]
    pub fn hold(self: &Rc<Port>) -> Hold {
        Hold { port: self.clone(), bytes: 0 }
    }
}

/// The bytes that a connection buffers.
pub struct Hold {
    port: Rc<Port>,
    bytes: usize,
}

impl Hold {
    /// Notes how much the connection holds. False if that is too much.
    pub fn hold(&mut self, bytes: usize) -> bool {
        let held = self.port.held.get() - self.bytes + bytes;
        self.port.held.set(held);
        self.bytes = bytes;
        self.port.free_buffer_bytes() > 0 || bytes <= HELD_BYTES_FREE
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.port.held.set(self.port.held.get() - self.bytes);
    }
}
