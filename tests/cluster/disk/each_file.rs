//! Damage to each file of a stopped server.
//!
//! Goal: whichever file is damaged, and wherever, the cluster recovers without an operator and
//! loses no acknowledged write, although the damaged server starts first.
//! Method: each round writes, kills both servers, and damages one file of the first at its start,
//! middle or end. That server starts alone, and must serve no wrong value before its peer returns.
//! The rounds mostly wait for timeouts, so several clusters share them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use tandem::client::{Client, ErrorKind, block_on};
use tandem_local::{Role, status};
use tandem_protocol::status::Status;
use tandem_protocol::types::ServerId;

use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, fetch_status, unspawned, wait,
};

const VICTIM: ServerId = ServerId(1);
const PEER: ServerId = ServerId(2);
const CLUSTERS: usize = 8;

/// How many of the newest log files, tables and manifests are damaged. Restarts keep adding more.
const NUMBERED_FILES_MAX: usize = 3;

/// Each round overwrites a few of the keys, so that some are in the log and others in tables.
const KEYS: usize = 16;
const KEYS_PER_ROUND: usize = 4;
const VALUE_BYTES: usize = 1_500;
const SECTOR_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
enum Damage {
    FlippedBitAtStart,
    ZeroedSectorInMiddle,
    LostEnd,
}

/// The damage that some round has chosen, by the file's name in `files`.
type Coverage = Mutex<BTreeSet<(String, Damage)>>;

struct DamagedCluster {
    cluster: TestCluster,
    client: Client,
    known: BTreeMap<String, String>,
    written: usize,
}

impl DamagedCluster {
    fn start() -> DamagedCluster {
        let cluster = TestCluster::start(&unspawned(2, 1, &["checkpoint_log = \"16KiB\""]));
        let client = client(&cluster);
        let mut this = DamagedCluster { cluster, client, known: BTreeMap::new(), written: 0 };
        this.until("the start", status::is_healthy);
        this.write(2 * KEYS);
        this
    }

    fn write(&mut self, count: usize) {
        let session = self.client.session();
        for _ in 0..count {
            self.written += 1;
            let key = format!("key-{}", self.written % KEYS);
            let mut value = format!("{};", self.written).repeat(VALUE_BYTES);
            value.truncate(VALUE_BYTES);
            wait::until("a write", RECOVERY_TIMEOUT, || {
                self.cluster.restart_if_exited(VICTIM);
                block_on(session.put(key.clone(), value.clone())).map_err(|it| it.to_string())
            });
            self.known.insert(key, value);
        }
    }

    /// If `may_be_damaged`, a read may also fail because its key has no intact copy.
    fn read_all(&mut self, what: &str, may_be_damaged: bool) {
        let session = self.client.session();
        for (key, value) in self.known.clone() {
            let read = wait::until(what, RECOVERY_TIMEOUT, || {
                self.cluster.restart_if_exited(VICTIM);
                match block_on(session.get(key.clone())) {
                    Err(error) if may_be_damaged && error.kind() == ErrorKind::DataLost => Ok(None),
                    read => read.map(Some).map_err(|it| it.to_string()),
                }
            });
            let Some(read) = read else { continue };
            let found = read.item.map(|it| it.value);
            assert!(found.as_deref() == Some(value.as_bytes()), "{what}: {key} is wrong or lost");
        }
    }

    fn until(&mut self, what: &str, condition: impl Fn(&Status) -> bool) -> Status {
        wait::until(what, RECOVERY_TIMEOUT, || {
            self.cluster.restart_if_exited(VICTIM);
            let status = fetch_status(&self.client)?;
            if condition(&status) { Ok(status) } else { Err(format!("{status:?}")) }
        })
    }

    /// Runs one round. Returns false if every file has had every kind of damage.
    fn damage_next_file(&mut self, coverage: &Coverage) -> bool {
        self.write(KEYS_PER_ROUND);
        let before = self.until("full replication", status::is_healthy);
        let has_restarted = |status: &Status, id: ServerId| {
            let incarnation = |it: &Status| it.servers[usize::from(id.0) - 1].incarnation;
            incarnation(status) > incarnation(&before)
        };
        self.cluster.kill_matching(|it| it != Role::Meta).expect("the servers exit");
        let state = self.cluster.directory().join("state/server-1");
        let Some((name, path, damage)) = choose(&state, coverage) else { return false };
        let what = format!("{damage:?} of {name}");
        println!("{what}");
        apply(&path, damage);
        self.cluster.start_server(VICTIM).expect("the binary starts");
        let is_table = name.contains("/tables/");
        let status = self.until(&what, |status| {
            let members = || status.sets[0].configuration.iter().flat_map(|it| it.members());
            let own = status.servers[0].incarnation;
            let is_member = members().any(|it| it.server == VICTIM && it.incarnation == own);
            // A member that has lost its resident rows cannot open.
            let is_alone = is_table && members().count() == 1;
            has_restarted(status, VICTIM) && (status.sets[0].open || !is_member || is_alone)
        });
        if status.sets[0].open {
            self.read_all(&what, is_table);
        }
        self.cluster.start_server(PEER).expect("the binary starts");
        self.until(&what, |it| {
            has_restarted(it, VICTIM) && has_restarted(it, PEER) && status::is_healthy(it)
        });
        self.read_all(&what, false);
        true
    }
}

fn choose(state: &Path, coverage: &Coverage) -> Option<(String, PathBuf, Damage)> {
    let damages = [Damage::FlippedBitAtStart, Damage::ZeroedSectorInMiddle, Damage::LostEnd];
    let files = files(state, "").into_iter();
    let mut choices =
        files.flat_map(|(name, path)| damages.map(|it| (name.clone(), path.clone(), it)));
    let mut coverage = coverage.lock().expect("no thread panics with the lock");
    choices.find(|(name, _, damage)| coverage.insert((name.clone(), *damage)))
}

/// The files below `directory`, each with a name that stays the same across rounds: numbered files
/// are counted from the newest. Empty files and the remains of earlier damage are omitted.
fn files(directory: &Path, prefix: &str) -> Vec<(String, PathBuf)> {
    let entries = std::fs::read_dir(directory).expect("a directory of the victim").flatten();
    let mut names: Vec<String> =
        entries.filter_map(|it| it.file_name().into_string().ok()).collect();
    names.retain(|it| !it.contains(".aside") && !it.contains(".cut-") && it != "lost-writes");
    names.sort_by_key(|it| std::cmp::Reverse((it.len(), it.clone())));
    let (mut found, mut ranks) = (Vec::new(), BTreeMap::<String, usize>::new());
    for name in names {
        let path = directory.join(&name);
        if path.is_dir() {
            found.extend(files(&path, &format!("{prefix}{name}/")));
        } else if std::fs::metadata(&path).is_ok_and(|it| it.len() > 0) {
            let kind = match name.find(|it: char| it.is_ascii_digit()) {
                Some(at) => {
                    format!("{}N{}", &name[..at], name.find('.').map_or("", |it| &name[it..]))
                }
                None => name,
            };
            let rank = ranks.entry(kind.clone()).or_default();
            *rank += 1;
            if *rank <= NUMBERED_FILES_MAX {
                found.push((format!("{prefix}{kind} #{rank}"), path));
            }
        }
    }
    found
}

/// Damages the written part of a file.
fn apply(path: &Path, damage: Damage) {
    let mut bytes = std::fs::read(path).expect("a file of the victim");
    let end = bytes.iter().rposition(|&it| it != 0).map_or(bytes.len(), |last| last + 1);
    match damage {
        Damage::FlippedBitAtStart => bytes[0] ^= 1,
        Damage::ZeroedSectorInMiddle => {
            let sector = bytes.chunks_mut(SECTOR_BYTES).nth(end / 2 / SECTOR_BYTES);
            sector.expect("the file is not empty").fill(0);
        }
        Damage::LostEnd => bytes.truncate(end - end.div_ceil(8)),
    }
    std::fs::write(path, bytes).expect("a file of the victim");
}

#[test]
fn no_write_is_lost_whichever_file_is_damaged() {
    let coverage = Coverage::default();
    std::thread::scope(|scope| {
        for _ in 0..CLUSTERS {
            scope.spawn(|| {
                let mut cluster = DamagedCluster::start();
                while cluster.damage_next_file(&coverage) {}
            });
        }
    });
    let coverage = coverage.into_inner().expect("no thread has panicked");
    for part in ["identity", "N.log", "N.parity", "synced", "/tables/", "/changes/"] {
        assert!(coverage.iter().any(|(name, _)| name.contains(part)), "no {part} was damaged");
    }
}
