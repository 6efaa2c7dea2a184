//! A Redis server that the sidecars' processes follow, as `import --follow` does (rule 69).
//!
//! Both processes take the import over from each other, and crash with their sidecars. The source
//! keeps extending short TTLs, so keys expire in Tandem whenever the import lags. Keys are also
//! deleted in Tandem, as an eviction would. In the end, the source writes to each list, and
//! `redis-import` requires Tandem's lists to equal those of the source.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::engine::BatchOutcome;
use tandem_client::{Action, Client, Only, Session, Update};
use tandem_os::clock;
use tandem_protocol::message::{Batch, Step, StepResult};
use tandem_redis::follow::{
    FollowCheckpoint, FollowEnd, FollowOptions, FollowScope, ReplicatedCommand, ReplicationStream,
    ShardPosition, StreamApplier, StreamPosition,
};
use tandem_sim::rng::Rng;
use tokio::time::sleep;

const WRITES: u64 = 16;
const WRITE_INTERVAL: Duration = Duration::from_millis(30);
const IDLE_INTERVAL: Duration = Duration::from_millis(20);

/// The probability that an importer's key is deleted in Tandem after a batch, in parts per million.
const EVICTION_PPM: u64 = 100_000;

/// The source of the current round.
pub type SharedSource = Rc<RefCell<Option<Rc<RefCell<SourceServer>>>>>;

#[derive(Default)]
pub struct SourceServer {
    replication_id: String,
    lists: BTreeMap<String, SourceList>,
    /// The replication stream, as inline commands.
    stream: String,
    has_stopped: bool,
    is_imported: bool,
    pub repairs: u64,
}

#[derive(Default)]
struct SourceList {
    elements: Vec<String>,
    deadline_ms: Option<i64>,
}

fn now_ms() -> i64 {
    (clock::wall_clock().unix_timestamp_nanos() / 1_000_000) as i64
}

/// Writes to `keys`, and waits for the import. Returns the source at its end.
pub async fn serve(
    shared: &SharedSource,
    round: u64,
    keys: &[String],
    mut rng: Rng,
) -> SourceServer {
    let (replication_id, stream) = (round.to_string(), "SELECT 0\n".to_owned());
    let source =
        Rc::new(RefCell::new(SourceServer { replication_id, stream, ..Default::default() }));
    *shared.borrow_mut() = Some(source.clone());
    for number in 0..WRITES {
        source.borrow_mut().write(keys, number, &mut rng);
        sleep(WRITE_INTERVAL).await;
    }
    source.borrow_mut().stop();
    while !source.borrow().is_imported {
        sleep(IDLE_INTERVAL).await;
    }
    *shared.borrow_mut() = None;
    source.replace(SourceServer { is_imported: true, ..Default::default() })
}

impl SourceServer {
    pub fn elements(&self, key: &str) -> Vec<Bytes> {
        let elements = self.lists.get(key).into_iter().flat_map(|list| &list.elements);
        elements.map(|element| element.clone().into()).collect()
    }

    fn expire(&mut self) {
        let is_due = |list: &SourceList| list.deadline_ms.is_some_and(|at| at <= now_ms());
        for (key, _) in self.lists.extract_if(.., |_, list| is_due(list)) {
            self.stream += &format!("DEL {key}\n");
        }
    }

    fn write(&mut self, keys: &[String], number: u64, rng: &mut Rng) {
        self.expire();
        let first = rng.below(keys.len() as u64) as usize;
        let (key, other) = (&keys[first], &keys[(first + 1) % keys.len()]);
        self.stream += "MULTI\n";
        self.push(key, number.to_string());
        match rng.below(8) {
            0 => {
                let element = self.lists.entry(key.clone()).or_default().elements.remove(0);
                self.lists.retain(|_, list| !list.elements.is_empty());
                self.lists.entry(other.clone()).or_default().elements.push(element);
                self.stream += &format!("LMOVE {key} {other} LEFT RIGHT\n");
            }
            1 => {
                let list = self.lists.remove(key).expect("it has an element");
                self.lists.insert(other.clone(), list);
                self.stream += &format!("RENAME {key} {other}\n");
            }
            2 | 3 => self.push(other, format!("{number}b")),
            _ => {
                let deadline_ms = now_ms() + rng.between(60, 400) as i64;
                self.lists.entry(key.clone()).or_default().deadline_ms = Some(deadline_ms);
                self.stream += &format!("PEXPIREAT {key} {deadline_ms}\n");
            }
        }
        self.stream += "EXEC\n";
    }

    fn push(&mut self, key: &str, element: String) {
        self.stream += &format!("RPUSH {key} {element}\n");
        self.lists.entry(key.to_owned()).or_default().elements.push(element);
    }

    fn stop(&mut self) {
        self.expire();
        for (key, list) in &mut self.lists {
            if list.deadline_ms.take().is_some() {
                self.stream += &format!("PERSIST {key}\n");
            }
            list.elements.push("last".to_owned());
            self.stream += &format!("RPUSH {key} last\n");
        }
        self.has_stopped = true;
    }

    /// The commands that replace a key by its current state.
    fn repair(&mut self, key: &Bytes) -> Vec<ReplicatedCommand> {
        self.repairs += 1;
        let key = String::from_utf8_lossy(key);
        let mut lines = vec![format!("DEL {key}")];
        if let Some(list) = self.lists.get(&*key) {
            lines.push(format!("RPUSH {key} {}", list.elements.join(" ")));
            lines.extend(list.deadline_ms.map(|at| format!("PEXPIREAT {key} {at}")));
        }
        let words = |line: &String| line.split(' ').map(|word| word.to_owned().into()).collect();
        lines.iter().map(|line| ReplicatedCommand { database: 0, args: words(line) }).collect()
    }
}

/// Runs in a sidecar's process, until that crashes.
pub async fn follow(shared: SharedSource, client: Client, timeout: Duration, mut rng: Rng) {
    loop {
        sleep(IDLE_INTERVAL * rng.between(1, 40) as u32).await;
        let Some(source) = shared.borrow().clone() else { continue };
        let evictions = Rng::new(!rng.clone().next_u64());
        // It ends if the other process takes over, or the cluster refuses a write.
        drop(take_over(&source, &client, timeout, evictions).await);
    }
}

/// Deletes a version of a key that precedes the source's last writes, however late it arrives.
async fn evict(source: &RefCell<SourceServer>, session: &Session, key: Bytes) {
    let read = Batch { conditions: Vec::new(), steps: vec![Step::stat(key.clone())] };
    if let Ok(BatchOutcome::Committed { results, .. }) = session.engine().execute_batch(read).await
        && let [StepResult::Stat(metadata)] = &results[..]
        && let Some(revision) = metadata.revision
        && !source.borrow().has_stopped
        && !source.borrow().is_imported
    {
        let delete =
            Update { only: Only::Revision(revision), action: Action::UNCONDITIONAL_DELETE };
        let steps = vec![Step::update(key, delete, Bytes::new())];
        drop(session.engine().execute_batch(Batch { conditions: Vec::new(), steps }).await);
    }
}

async fn take_over(
    source: &RefCell<SourceServer>,
    client: &Client,
    timeout: Duration,
    mut evictions: Rng,
) -> Result<(), FollowEnd> {
    let session = client.session().with_timeout(timeout);
    let found =
        FollowCheckpoint::read(&session, Default::default()).await.map_err(FollowEnd::Failed)?;
    let scope = FollowScope { source: String::new(), database: None, keyspace: Default::default() };
    let options =
        FollowOptions { scope, timeout, skips_unsupported: false, warn: Box::new(|_| {}) };
    let mut applier = StreamApplier::take_over(client.clone(), options, found.as_ref()).await?;
    // The checkpoint may already belong to the next round.
    if source.borrow().is_imported {
        return Ok(());
    }
    let replication_id = source.borrow().replication_id.clone();
    if applier.positions().first().is_none_or(|it| it.replication_id != replication_id) {
        applier.discard_positions(&[]).await?;
        let applied = StreamPosition { offset: 0, database: 0 };
        applier.set_positions(vec![ShardPosition { slots: None, replication_id, applied }]).await?;
    }
    let position = applier.positions()[0].applied;
    let (mut stream, mut fed) = (ReplicationStream::new(position), position.offset as usize);
    loop {
        {
            let mut source = source.borrow_mut();
            let has_applied_all =
                applier.positions()[0].applied.offset == source.stream.len() as u64;
            source.is_imported |=
                source.has_stopped && has_applied_all && applier.stale_keys().len() == 0;
            if source.is_imported {
                return Ok(());
            }
            for key in applier.stale_keys().take(if stream.has_repairs() { 0 } else { 2 }) {
                stream.insert_repair(source.stream.len() as u64, source.repair(key));
            }
            stream.feed(&source.stream.as_bytes()[fed..], now_ms())?;
            fed = source.stream.len();
        }
        if stream.has_units() {
            applier.apply(0, &|_| true, &mut stream).await?;
        } else {
            sleep(IDLE_INTERVAL).await;
        }
        let keys = Vec::from_iter(source.borrow().lists.keys().cloned());
        if evictions.chance(EVICTION_PPM)
            && let Some(key) = evictions.pick(&keys)
        {
            evict(source, &session, key.clone().into()).await;
        }
    }
}
