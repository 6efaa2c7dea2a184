//! The threads that receive the streams: one for each shard, and one that finds new primaries.
//!
//! A link reconnects by itself for as long as its stream can continue.

use std::io::{self, BufRead};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tandem_backup::remote::clock::ServerClock;
use tandem_backup::remote::connection::{RedisConnection, closed};
use tandem_backup::remote::info::InfoReport;
use tandem_os::clock;

use super::Interruption;
use super::psync;
use super::spool::StreamSpool;
use super::warnings::Warnings;
use crate::source::{Source, SourcePrimary, StreamHead, at};
use crate::{elapsed, wall_ms};

/// The interval of acknowledgements, of lookups and of attempts to reconnect.
const TICK: Duration = Duration::from_millis(500);

/// A primary sends a `PING` every 10 s. This is the default `repl-timeout`.
const SILENCE_MAX: Duration = Duration::from_secs(60);

const SKEW_WARNING_MS: i64 = 2_000;

/// The threads end when this is dropped.
pub struct Links {
    shared: Arc<SharedLinks>,
    wakeups: mpsc::Receiver<()>,
}

struct SharedLinks {
    state: Mutex<LinksState>,
    wake: mpsc::SyncSender<()>,
    source: Source,
    warnings: Arc<Warnings>,
}

#[derive(Default)]
struct LinksState {
    shards: Vec<Arc<Mutex<ShardLink>>>,
    interruption: Option<Interruption>,
    is_closed: bool,
}

pub struct ShardLink {
    pub primary: SourcePrimary,
    pub is_connected: bool,
    pub spool: StreamSpool,
    /// The end of the spool.
    pub received: StreamHead,
    /// The clock of the stream's expiry times.
    pub clock: ServerClock,
    /// The latest offset that the source has reported, and this machine's clock before that.
    pub sample: Option<SourceSample>,
}

impl ShardLink {
    pub fn on_reconnect(&mut self, replication_id: String, clock: ServerClock) {
        (self.received.replication_id, self.clock) = (replication_id, clock);
        self.is_connected = true;
        // The sample may predate the writes of the outage.
        self.sample = None;
    }
}

#[derive(Clone, Copy)]
pub struct SourceSample {
    pub offset: u64,
    pub time_ms: i64,
}

impl Links {
    pub fn new(source: &Source, warnings: Arc<Warnings>) -> Links {
        let (wake, wakeups) = mpsc::sync_channel(1);
        let shared =
            SharedLinks { state: Mutex::default(), wake, source: source.clone(), warnings };
        Links { shared: Arc::new(shared), wakeups }
    }

    /// Receives the next shard's stream from a connection that has completed its handshake.
    pub fn add(
        &self,
        primary: SourcePrimary,
        connection: RedisConnection,
        received: StreamHead,
        clock: ServerClock,
    ) -> Arc<Mutex<ShardLink>> {
        let spool = StreamSpool::default();
        let link = ShardLink { primary, is_connected: true, spool, received, clock, sample: None };
        let link = Arc::new(Mutex::new(link));
        self.shared.state.lock().shards.push(link.clone());
        let (shared, own) = (self.shared.clone(), link.clone());
        std::thread::spawn(move || shared.keep_linked(&own, connection));
        link
    }

    /// Starts to look for new primaries, once all shards have been added.
    pub fn monitor(&self, source: &Source) {
        let (shared, mut source) = (self.shared.clone(), source.clone());
        std::thread::spawn(move || {
            while shared.is_running() {
                if let Err(error) = shared.look_up(&mut source) {
                    shared.warnings.warn(&format!("cannot find the source's primary: {error}"));
                }
                std::thread::sleep(TICK);
            }
        });
    }

    /// # Errors
    /// A stream cannot continue.
    pub fn check(&self) -> Result<(), Interruption> {
        self.shared.state.lock().interruption.clone().map_or(Ok(()), Err)
    }

    /// Returns false if nothing was received in time.
    pub fn wait(&self, timeout: Duration) -> bool {
        self.wakeups.recv_timeout(timeout).is_ok()
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
    }
}

impl SharedLinks {
    fn is_running(&self) -> bool {
        let state = self.state.lock();
        !state.is_closed && state.interruption.is_none()
    }

    fn interrupt(&self, interruption: Interruption) {
        self.state.lock().interruption.get_or_insert(interruption);
    }

    fn keep_linked(&self, link: &Mutex<ShardLink>, connection: RedisConnection) {
        let (mut primary, mut connected) = (link.lock().primary.clone(), Ok(connection));
        while self.is_running() {
            let was_connected = connected.is_ok();
            if let Err(error) = connected.and_then(|it| self.receive(link, &primary, it)) {
                let state = if was_connected { "lost the link" } else { "cannot reconnect" };
                self.warnings.warn(&format!("{state} to {}", at(&primary.url, &error)));
            }
            link.lock().is_connected = false;
            if !was_connected {
                std::thread::sleep(TICK);
            }
            if !self.is_running() {
                return;
            }
            primary = link.lock().primary.clone();
            connected = self.reconnect(link, &primary);
        }
    }

    fn reconnect(
        &self,
        link: &Mutex<ShardLink>,
        primary: &SourcePrimary,
    ) -> io::Result<RedisConnection> {
        let mut connection = self.source.server.open(&primary.url, self.source.timeout)?;
        let from = link.lock().received.clone();
        let clock = ServerClock::read(&mut connection)?;
        let id = psync::resume(&mut connection, &from)?.map_err(|discontinuity| {
            self.interrupt(discontinuity.into());
            io::Error::other(discontinuity.cause())
        })?;
        let (url, offset) = (&primary.url, from.offset);
        self.warnings
            .warn(&format!("continuing from {}:{} at offset {offset}", url.host, url.port));
        link.lock().on_reconnect(id, clock);
        Ok(connection)
    }

    /// Returns when the shard has another primary, or the import has stopped.
    fn receive(
        &self,
        link: &Mutex<ShardLink>,
        primary: &SourcePrimary,
        mut connection: RedisConnection,
    ) -> io::Result<()> {
        connection.set_read_timeout(TICK)?;
        let (mut heard_at, mut acknowledged_at) = (clock::now(), None);
        loop {
            if acknowledged_at.is_none_or(|at| elapsed(at) >= TICK) {
                if !self.is_running() || link.lock().primary != *primary {
                    return Ok(());
                }
                // With its true offset, the importer would count for `WAIT`, and `FAILOVER` could
                // choose it as the new primary.
                connection.send(&[b"REPLCONF", b"ACK", b"0"])?;
                acknowledged_at = Some(clock::now());
            }
            let count = match connection.input().fill_buf() {
                Ok([]) => return Err(closed()),
                Ok(bytes) => self.spool(link.lock(), bytes)?,
                Err(error) if !is_timeout(&error) => return Err(error),
                Err(_) if elapsed(heard_at) < SILENCE_MAX => continue,
                Err(_) => return Err(io::Error::other("the server has been silent for a minute")),
            };
            connection.input().consume(count);
            heard_at = clock::now();
            // A full channel already has a wakeup.
            let _ = self.wake.try_send(());
        }
    }

    fn spool(&self, mut link: MutexGuard<'_, ShardLink>, bytes: &[u8]) -> io::Result<usize> {
        let pushed = link.spool.push(bytes, wall_ms());
        pushed.inspect_err(|error| self.interrupt(Interruption::failed(error)))?;
        link.received.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn look_up(&self, source: &mut Source) -> io::Result<()> {
        let (primaries, links) =
            (source.unconfirmed_primaries()?, self.state.lock().shards.clone());
        let slots = links.iter().map(|link| link.lock().primary.slots.clone());
        if !slots.eq(primaries.iter().map(|primary| primary.slots.clone())) {
            self.interrupt(Interruption::slots_moved());
            return Ok(());
        }
        for (link, primary) in links.iter().zip(&primaries) {
            link.lock().primary = primary.clone();
        }
        for (link, primary) in links.iter().zip(&primaries) {
            let mut connection = source.open(&primary.url)?;
            let (asked, time_ms) = (clock::now(), wall_ms());
            let report = InfoReport::read(&mut connection, "default")?;
            let head = StreamHead::of(&report)?;
            let clock = ServerClock::of(&report, asked);
            if clock.ahead_ms().abs() > SKEW_WARNING_MS {
                self.warnings.warn(
                    "the clocks of the source and of this machine differ by more than 2 s; keys \
                     keep their remaining TTLs, but get other expiry times",
                );
            }
            let mut link = link.lock();
            let is_current = head.replication_id == link.received.replication_id;
            link.sample = is_current.then_some(SourceSample { offset: head.offset, time_ms });
            if is_current {
                link.clock = clock;
            }
        }
        Ok(())
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}
