//! Bit flips in the files of a stopped server.
//!
//! Goal: whichever file is corrupt, no wrong value is served, and the server regains all its
//! replicas, from its own disk or from its peer.
//! Method: two servers take frequent checkpoints. Each round kills the first server, flips one bit
//! in one of its files, and restarts it whenever it exits. It is the preferred primary of every
//! key, so that every read uses its files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use tandem::client::{Client, Session, block_on};
use tandem_local::{Role, status};
use tandem_protocol::placement;
use tandem_protocol::types::{KeySet, ServerId};

use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, fetch_status, unspawned, wait};

const VICTIM: ServerId = ServerId(1);
const KEY_SETS: u16 = 4;

/// The key count and value size: together several times the log size between two checkpoints.
const KEYS: usize = 120;
const VALUE_BYTES: usize = 1_000;

/// Keys written per round: enough for several checkpoints.
const KEYS_PER_ROUND: usize = 60;

/// Length of a log file's header.
const LOG_HEADER_BYTES: usize = 40;

/// The part of the file where a bit is flipped.
#[derive(Clone, Copy, Debug)]
enum FilePart {
    Begin,
    Middle,
    End,
}

/// How the server recovered.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
enum Recovery {
    /// The corruption is harmless, or not yet detected.
    Unaffected,
    /// The server repaired the file at startup, from its parity or its copy.
    Repaired,
    /// The server detected the corruption at startup, and resynced from its peer.
    ResyncedAtStartup,
    /// The server kept the intact rows of a table, and got the others from its peer.
    Salvaged,
}

struct Round {
    cluster: TestCluster,
    client: Client,
    session: Session,
    keys: Vec<String>,
    known: BTreeMap<String, String>,
    written: usize,
}

impl Round {
    fn new() -> Round {
        let plan = unspawned(2, KEY_SETS, &["checkpoint_log = \"16KiB\""]);
        let (cluster, client) = TestCluster::start_with_client(&plan);
        let is_own = |key: &String| {
            let set = placement::key_set(key.as_bytes(), KEY_SETS);
            placement::target(set, &[VICTIM, ServerId(2)], 2)[0] == VICTIM
        };
        let keys = (0..).map(|number| format!("key-{number}")).filter(is_own).take(KEYS).collect();
        let session = client.session();
        Round { cluster, client, session, keys, known: BTreeMap::new(), written: 0 }
    }

    /// Writes the next `count` keys in turn.
    fn write(&mut self, count: usize) {
        for _ in 0..count {
            self.written += 1;
            let key = self.keys[self.written % KEYS].clone();
            let value: String =
                (0..).map(|part| format!("{key}:{}:{part};", self.written)).take(90).collect();
            let value = value[..VALUE_BYTES.min(value.len())].to_owned();
            block_on(self.session.put(key.clone(), value.clone())).expect("the write succeeds");
            self.known.insert(key, value);
        }
    }

    /// Reads every key and expects the value that was written last.
    fn read_all(&mut self) {
        for (key, value) in self.known.clone() {
            let item = loop {
                self.cluster.restart_if_exited(VICTIM);
                if let Ok(read) = block_on(self.session.get(key.clone())) {
                    break read.item;
                }
            };
            let found = item.map(|it| String::from_utf8_lossy(&it.value).into_owned());
            assert_eq!(found.as_ref(), Some(&value), "{key} differs from the written value");
        }
    }

    /// Kills the victim, which may already be exiting because it detected the corruption late.
    fn kill(&mut self) {
        wait::until("the victim's exit", RECOVERY_TIMEOUT, || {
            self.cluster.restart_if_exited(VICTIM);
            let killed = self.cluster.kill(Role::Server(VICTIM));
            killed.map_err(|error| format!("{error:#}"))
        });
    }

    /// Waits until all replicas are restored and the victim is the primary of its key sets again.
    fn until_primary_again(&mut self) {
        let Round { cluster, client, keys, .. } = self;
        let sets: Vec<KeySet> =
            keys.iter().map(|key| placement::key_set(key.as_bytes(), KEY_SETS)).collect();
        wait::until("the victim's return", RECOVERY_TIMEOUT, || {
            cluster.restart_if_exited(VICTIM);
            let status = fetch_status(client)?;
            let home = |it: &&tandem_protocol::status::SetStatus| {
                it.configuration.as_ref().is_some_and(|it| it.primary.server == VICTIM)
            };
            let all = status.sets.iter().filter(|it| sets.contains(&it.set)).all(|it| home(&it));
            if all && status::is_healthy(&status) { Ok(()) } else { Err(format!("{status:?}")) }
        });
    }

    /// Kills the victim, flips a bit of one of its files, and returns how the server recovered.
    fn corrupt(
        &mut self,
        what: &str,
        find: impl Fn(&Path) -> Option<PathBuf>,
        file_part: FilePart,
    ) -> Recovery {
        self.kill();
        let directory = self.cluster.directory().join("state/server-1");
        let path = find(&directory).unwrap_or_else(|| panic!("{what}: no such file"));
        let at = flip_bit(&path, file_part);
        let before = self.cluster.log("server-1");
        self.cluster.start_server(VICTIM).expect("the binary starts");
        self.read_all();
        self.until_primary_again();
        self.read_all();
        // Checkpoints and compactions detect corruption that no read has touched.
        self.write(KEYS_PER_ROUND);
        self.until_primary_again();
        let reported = &self.cluster.log("server-1")[before.len()..];
        let has = |text| reported.contains(text);
        assert!(!has("corrupt data quarantined"), "{what}: a read has ended the process");
        let ending = if has("a table is damaged") {
            Recovery::Salvaged
        } else if has("may lack acknowledged writes") {
            Recovery::ResyncedAtStartup
        } else if has("from parity") || has("differed from its copy") {
            Recovery::Repaired
        } else {
            Recovery::Unaffected
        };
        let name = path.strip_prefix(&directory).unwrap_or(&path).display();
        println!("{what} ({name}, byte {at}): {ending:?}");
        ending
    }
}

/// Flips one bit within the written part of a file; returns the byte's offset.
fn flip_bit(path: &Path, file_part: FilePart) -> usize {
    let mut bytes = std::fs::read(path).expect("a file of the victim");
    if bytes.is_empty() {
        // The store has not written to this file, so append a stray byte instead.
        bytes.push(0);
    }
    let end = bytes.iter().rposition(|&it| it != 0).map_or(0, |last| last + 1);
    let begin = if path.extension().is_some_and(|it| it == "log") { LOG_HEADER_BYTES } else { 0 };
    let at = match file_part {
        FilePart::Begin => begin + (end - begin) / 8,
        FilePart::Middle => begin + (end - begin) / 2,
        FilePart::End => (end - (end - begin) / 8).saturating_sub(1),
    };
    bytes[at] ^= 1;
    std::fs::write(path, bytes).expect("a file of the victim");
    at
}

/// All files under a directory, sorted by name.
fn files_under(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() { found.extend(files_under(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

/// The last file with `part` in its path.
fn last(part: &'static str) -> impl Fn(&Path) -> Option<PathBuf> {
    move |directory| {
        let named = |it: &PathBuf| it.to_str().is_some_and(|it| it.contains(part));
        files_under(directory).into_iter().rfind(named)
    }
}

fn largest_table(directory: &Path) -> Option<PathBuf> {
    let tables = files_under(&directory.join("worker-0/store/keyspaces/1/tables"));
    tables.into_iter().max_by_key(|it| std::fs::metadata(it).map_or(0, |it| it.len()))
}

#[test]
fn a_flipped_bit_is_never_served() {
    let mut round = Round::new();
    round.write(2 * KEYS);
    // A kill may leave a log file that was just created.
    let log = |directory: &Path| {
        let mut files = files_under(&directory.join("worker-0/log"));
        files.retain(|it| it.extension().is_some_and(|it| it == "log"));
        files.retain(|it| std::fs::metadata(it).is_ok_and(|it| it.len() > LOG_HEADER_BYTES as u64));
        files
    };
    let written = |it: &PathBuf| {
        std::fs::read(it).is_ok_and(|it| it[LOG_HEADER_BYTES..].iter().any(|&byte| byte != 0))
    };
    let newest_log = move |directory: &Path| log(directory).into_iter().rfind(written);
    let older_log = move |directory: &Path| log(directory).into_iter().next();
    // Depending on when the last checkpoint ran, the bit is in a file that the checkpoint covers,
    // or in the last frame, which counts as a torn write. A few more writes move it elsewhere.
    let is_found = (0..8).any(|_| {
        round.write(5);
        round.corrupt("newest log file", newest_log, FilePart::Begin) != Recovery::Unaffected
    });
    assert!(is_found, "the log is read at the start");
    // Log files older than the last checkpoint are kept for a while, and not read.
    round.corrupt("older log file", older_log, FilePart::Middle);
    let tables = [FilePart::Begin, FilePart::Middle, FilePart::End]
        .map(|file_part| round.corrupt("largest table", largest_table, file_part));
    assert!(tables.contains(&Recovery::Salvaged), "records are found bad on reading: {tables:?}");
    for (what, part) in [
        ("the store's journal", "store/0.jnl"),
        ("the store's version", "store/version"),
        ("the store's manifest", "keyspaces/1/v"),
        ("the store's pointer to it", "keyspaces/1/current"),
        ("the store's own list", "keyspaces/0/tables/"),
        ("the manifest of that list", "keyspaces/0/v"),
    ] {
        round.corrupt(what, last(part), FilePart::Middle);
    }
    let identity = round.corrupt("identity", last("server-1/identity"), FilePart::Begin);
    assert_eq!(identity, Recovery::Repaired);
}
