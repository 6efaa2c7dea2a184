//! Goal: a due checkpoint waits until the replicas have taken over the recovered state and the log
//! has its next file. Writes continue meanwhile.
//! Method: a worker recovers a log that makes a checkpoint due.

use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tandem_disk::durable::files::{FsLogDirectory, LogDirectory, LogFile};
use tandem_disk::durable::store::FjallStore;
use tandem_disk::durable::{RecoveredEngine, StoreResourceLimits};
use tandem_os::clock;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::Registration;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::Member;
use tandem_protocol::types::{
    ClusterId, EntryChange, Epoch, Key, ReplicationLogEntry, ServerId, Value, WorkerId,
};
use tandem_protocol::view::View;
use tandem_replication::recovered_replica::RecoveredReplica;
use tandem_replication::worker::harness::entry;
use tandem_replication::worker::{WorkerIdentitySource, WorkerSettings};
use tempfile::{TempDir, tempdir};
use tokio::sync::mpsc as queue;

use super::*;

const KEY_SETS: u16 = 2;
const ENTRIES: u64 = 12;
const FILE_BYTES: u64 = 4 << 10;

/// A directory in which no file can be created while `is_full` is set.
#[derive(Debug)]
struct FillableDirectory {
    files: FsLogDirectory,
    is_full: Arc<AtomicBool>,
}

impl LogDirectory for FillableDirectory {
    fn create(&self, name: &str, bytes: u64) -> io::Result<Box<dyn LogFile>> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.files.create(name, bytes)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.files.names()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn LogFile>> {
        self.files.open(name)
    }

    fn length(&self, name: &str) -> io::Result<u64> {
        self.files.length(name)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.files.read(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.files.sync()
    }
}

fn open(directory: &Path, is_full: Arc<AtomicBool>) -> RecoveredEngine {
    let resources = StoreResourceLimits::new(1 << 20, 32);
    let files = FsLogDirectory::open(&directory.join("log")).expect("a private directory");
    let store = FjallStore::open(&directory.join("store"), resources).expect("an intact store");
    let log = Box::new(FillableDirectory { files, is_full });
    DurableEngine::open(log, Arc::new(store), KEY_SETS, &ServerLimits::default(), FILE_BYTES)
        .expect("an intact log")
}

fn append(op: u64) -> StoreEffect {
    let key = Key::from_static(b"key");
    let change = EntryChange::Put(Value::from(vec![1; 1_000]));
    let entry = ReplicationLogEntry { key, change, ..Rc::unwrap_or_clone(entry(1, op)) };
    StoreEffect::Append { set: KeySet(1), entries: vec![Rc::new(entry)] }
}

/// A restarted engine whose checkpoint is due.
struct Restarted {
    storage: WorkerStorage,
    events: queue::UnboundedReceiver<DiskEvent>,
    replicas: Vec<RecoveredReplica>,
    _directory: TempDir,
}

impl Restarted {
    fn new(is_full: Arc<AtomicBool>) -> Restarted {
        let directory = tempdir().expect("a directory");
        let RecoveredEngine { mut engine, mut log, .. } = open(directory.path(), Arc::default());
        engine.set_incarnation(Incarnation(1));
        for op in 1..=ENTRIES {
            engine.perform(append(op)).expect("the store is readable");
            let batch = engine.next_batch().expect("the append is pending");
            log.append(&batch.payload.joined()).expect("the disk has space");
        }
        log.sync().expect("the disk is healthy");
        drop((engine, log));

        let RecoveredEngine { engine, log, recovered_replica, .. } =
            open(directory.path(), is_full);
        assert!(engine.wants_checkpoint(), "the log is long enough");
        let (sender, events) = queue::unbounded_channel();
        let disk =
            DiskThreads::start(log, engine.base(), sender, Duration::ZERO, Default::default())
                .expect("a thread");
        let storage = WorkerStorage::Durable(Box::new(engine), disk);
        Restarted { storage, events, replicas: recovered_replica, _directory: directory }
    }

    /// Whether the checkpoint starts for a worker with this identity.
    fn starts_checkpoint(&mut self, start: WorkerIdentitySource) -> bool {
        let settings = WorkerSettings {
            worker: WorkerId(0),
            workers: 1,
            timing: Timing::default(),
            limits: ServerLimits::default(),
            start,
            recovered_replica: self.replicas.clone(),
            disk: None,
            stored: Vec::new(),
            written: None,
        };
        self.storage.checkpoint_if_due(&Worker::new(settings, Time(0)));
        self.storage.durable().is_some_and(|engine| engine.frozen().is_some())
    }

    /// Waits until the disk threads have exited.
    fn stop(mut self) {
        drop(self.storage);
        while self.events.blocking_recv().is_some() {}
    }
}

fn attached() -> WorkerIdentitySource {
    let cluster = ClusterId([1; 16]);
    let member = Member { server: ServerId(1), incarnation: Incarnation(2) };
    WorkerIdentitySource::Attached { member, cluster, view: View::unborn(cluster, KEY_SETS) }
}

#[test]
fn a_checkpoint_waits_for_the_replicas() {
    let mut restarted = Restarted::new(Arc::default());
    restarted.storage.set_low_on_space(Some(0));
    let registration = Registration {
        server: ServerId(1),
        workers: Vec::new(),
        cluster: None,
        highest_epoch: Epoch(1),
        inherits: Some(Incarnation(1)),
        process: 1,
    };
    assert!(!restarted.starts_checkpoint(WorkerIdentitySource::Register(registration)));
    assert!(restarted.starts_checkpoint(attached()));
    restarted.stop();
}

#[test]
fn a_due_checkpoint_does_not_block_writes_on_a_full_disk() {
    let is_full = Arc::new(AtomicBool::new(true));
    let mut restarted = Restarted::new(is_full.clone());
    assert!(!restarted.starts_checkpoint(attached()));
    let performed = restarted.storage.perform(append(ENTRIES + 1), &mut VecDeque::new());
    performed.expect("the store is readable");
    restarted.storage.settle();
    assert!(matches!(restarted.events.blocking_recv(), Some(DiskEvent::Synced(_))));

    is_full.store(false, Ordering::Relaxed);
    let deadline = clock::now() + Span::from_millis(30_000);
    while !restarted.starts_checkpoint(attached()) {
        assert!(clock::now() < deadline, "the next log file was not preallocated");
        std::thread::yield_now();
    }
    restarted.stop();
}
