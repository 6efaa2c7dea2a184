//! The applications of a soak. Each writes through one sidecar, and reads through the other.
//!
//! They keep creating new keys, channels and connections, but their live data has a constant size.
//! Any growth is therefore the cluster's.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tandem_local::Sidecar;
use tandem_local::resp::OwnedFrame;
use tandem_local::throughput::SplitMix;
use tandem_protocol::time::Time;

use crate::harness::background::StopSignal;
use crate::harness::pace::Pace;
use crate::harness::redis::DatabaseConnection;

pub const QUEUE_DATABASE: u8 = 1;
pub const CACHE_DATABASE: u8 = 2;

/// The jobs that wait in each queue.
const BACKLOG: u64 = 200;

const JOB_BYTES: usize = 250;
const SESSION_BYTES: usize = 200;
const PAGE_BYTES: usize = 2_000;

/// The pages that are requested, of which the cache holds less than a tenth.
const PAGES: u64 = 100_000;

/// A connection for sessions, and a channel, last this many operations.
const RENEW_EVERY: u64 = 20;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub enum Workload {
    /// A queue in one key set.
    Queue,
    /// A queue in database 0, whose transactions span key sets.
    ShardedQueue,
    Sessions,
    Cache,
    Channels,
}

/// The state that the workloads share.
pub struct Applications<'a> {
    pub sidecars: &'a [Sidecar; 2],
    pub session_ttl: Duration,
    /// The operations per second of each workload, except the sharded queue.
    pub rate: u32,
    /// Counts completed operations. One operation is a job, a session, a page or a message.
    pub operations: AtomicU64,
    pub errors: AtomicU64,
}

struct Connections {
    writer: DatabaseConnection,
    reader: DatabaseConnection,
}

impl Workload {
    pub const ALL: [Workload; 5] = [
        Workload::Queue,
        Workload::ShardedQueue,
        Workload::Sessions,
        Workload::Cache,
        Workload::Channels,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Workload::Queue => "queue",
            Workload::ShardedQueue => "sharded_queue",
            Workload::Sessions => "sessions",
            Workload::Cache => "cache",
            Workload::Channels => "channels",
        }
    }

    fn database(self) -> u8 {
        match self {
            Workload::Queue => QUEUE_DATABASE,
            Workload::Cache => CACHE_DATABASE,
            Workload::ShardedQueue | Workload::Sessions | Workload::Channels => 0,
        }
    }

    fn share_of_rate(self) -> f64 {
        match self {
            Workload::ShardedQueue => 0.1,
            Workload::Queue | Workload::Sessions | Workload::Cache | Workload::Channels => 1.0,
        }
    }
}

impl Applications<'_> {
    /// Gives both queues their backlog.
    pub fn prepare(&self) -> Result<()> {
        for queue in [Workload::Queue, Workload::ShardedQueue] {
            let mut writer = self.connect(queue)?.writer;
            enqueue(&mut writer, 0..BACKLOG)?;
        }
        Ok(())
    }

    /// Runs `workload` until `stop` is set, and returns the number of its operations. An error is
    /// counted and printed, so that it does not end a run of hours.
    pub fn run(&self, workload: Workload, begun: Time, stop: &StopSignal) -> Result<u64> {
        let pace = Pace { begun, per_second: f64::from(self.rate) * workload.share_of_rate() };
        let (mut connections, mut number) = (self.connect(workload)?, 0);
        while pace.wait(number, stop).is_some() {
            match self.operate(workload, &mut connections, number) {
                Ok(()) => _ = self.operations.fetch_add(1, Ordering::Relaxed),
                Err(error) => {
                    self.on_error(&error.context(format!("{} {number}", workload.name())));
                    stop.is_set_within(RETRY_PAUSE);
                    connections = self.connect(workload)?;
                    // The new connection has no subscription.
                    if matches!(workload, Workload::Channels) {
                        number += RENEW_EVERY - 1 - number % RENEW_EVERY;
                    }
                }
            }
            number += 1;
        }
        Ok(number)
    }

    pub fn on_error(&self, error: &anyhow::Error) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        println!("  error: {error:#}");
    }

    fn connect(&self, workload: Workload) -> Result<Connections> {
        let open =
            |index: usize| DatabaseConnection::open(&self.sidecars[index], workload.database());
        Ok(Connections { writer: open(0)?, reader: open(1)? })
    }

    fn operate(
        &self,
        workload: Workload,
        connections: &mut Connections,
        number: u64,
    ) -> Result<()> {
        match workload {
            Workload::Queue | Workload::ShardedQueue => connections.run_job(number),
            Workload::Sessions => {
                if number.is_multiple_of(RENEW_EVERY) {
                    *connections = self.connect(workload)?;
                }
                connections.start_session(number, self.session_ttl)
            }
            Workload::Cache => connections.serve_page(number),
            Workload::Channels => connections.deliver_message(number),
        }
    }
}

impl Connections {
    /// Adds a job, and finishes the oldest one.
    fn run_job(&mut self, number: u64) -> Result<()> {
        enqueue(&mut self.writer, BACKLOG + number..BACKLOG + number + 1)?;
        let popped = self.reader.call(&["BLMOVE", "wait", "active", "RIGHT", "LEFT", "10"])?;
        let OwnedFrame::BulkString(id) = popped else { bail!("the queue is empty") };
        let id = String::from_utf8(id)?;
        self.reader.pipeline(&[
            &["MULTI"][..],
            &["LREM", "active", "1", &id],
            &["ZREM", "due", &id],
            &["DEL", &format!("job:{id}")],
            &["EXEC"],
        ])?;
        ensure!(id == number.to_string(), "job {id} is out of order");
        Ok(())
    }

    /// Creates a session, reads it and extends it. It is then left to expire.
    fn start_session(&mut self, number: u64, ttl: Duration) -> Result<()> {
        let (key, value) = (format!("session:{number}"), text(number, SESSION_BYTES));
        // The first TTL outlasts any failover.
        self.writer.call(&["SET", &key, &value, "EX", "120"])?;
        let read = self.reader.call(&["GETEX", &key, "PX", &ttl.as_millis().to_string()])?;
        ensure!(read == OwnedFrame::BulkString(value.into()), "{key} is lost");
        Ok(())
    }

    /// Reads a random page, and stores it after a miss.
    fn serve_page(&mut self, number: u64) -> Result<()> {
        let page = SplitMix(number).below(PAGES);
        let (key, value) = (format!("page:{page}"), text(page, PAGE_BYTES));
        match self.reader.call(&["GET", &key])? {
            OwnedFrame::Null => _ = self.writer.call(&["SET", &key, &value, "EX", "86400"])?,
            read => ensure!(read == OwnedFrame::BulkString(value.into()), "{key} is wrong"),
        }
        Ok(())
    }

    /// Publishes a message, and receives it.
    fn deliver_message(&mut self, number: u64) -> Result<()> {
        let (channel, message) = (format!("room:{}", number / RENEW_EVERY), number.to_string());
        if number.is_multiple_of(RENEW_EVERY) {
            self.reader.pipeline(&[&["UNSUBSCRIBE"][..], &["SUBSCRIBE", &channel]])?;
        }
        self.writer.call(&["PUBLISH", &channel, &message])?;
        let expected = ["message", &channel, &message].map(|it| OwnedFrame::BulkString(it.into()));
        let received = self.reader.0.receive(1)?;
        ensure!(received == [OwnedFrame::Array(expected.into())], "received {received:?}");
        Ok(())
    }
}

/// Adds jobs in one transaction, with a hash, a list, a sorted set and a trimmed stream.
fn enqueue(writer: &mut DatabaseConnection, numbers: std::ops::Range<u64>) -> Result<()> {
    let commands = numbers.flat_map(|id| {
        [
            format!("HSET job:{id} data {}", text(id, JOB_BYTES)),
            format!("LPUSH wait {id}"),
            format!("ZADD due {id} {id}"),
            format!("XADD events MAXLEN ~ {BACKLOG} * added {id}"),
        ]
    });
    let lines =
        Vec::from_iter(["MULTI".to_owned()].into_iter().chain(commands).chain(["EXEC".into()]));
    writer.pipeline(&Vec::from_iter(lines.iter().map(|it| Vec::from_iter(it.split(' ')))))?;
    Ok(())
}

/// Lists the queue's database, which has the same number of keys throughout.
pub fn scan_queue(sidecar: &Sidecar) -> Result<()> {
    let mut connection = DatabaseConnection::open(sidecar, QUEUE_DATABASE)?;
    let (mut cursor, mut keys) = (b"0".to_vec(), 0);
    loop {
        let reply = connection.call(&[&b"SCAN"[..], &cursor, b"COUNT", b"1000"])?;
        let OwnedFrame::Array(parts) = reply else { bail!("SCAN replied {reply:?}") };
        let page = match &parts[..] {
            [OwnedFrame::BulkString(next), OwnedFrame::Array(page)] => Some((next, page)),
            _ => None,
        };
        let (next, page) = page.with_context(|| format!("SCAN replied {parts:?}"))?;
        keys += page.len();
        if next == b"0" {
            // Jobs can be finished during the scan, but the queue's other keys always exist.
            ensure!(keys > 0, "SCAN found no key");
            return Ok(());
        }
        cursor.clone_from(next);
    }
}

/// `length` pseudo-random letters.
fn text(seed: u64, length: usize) -> String {
    SplitMix(seed).bytes(length).into_iter().map(|byte| char::from(b'a' + byte % 26)).collect()
}
