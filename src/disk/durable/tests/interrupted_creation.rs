//! Goal: a store whose creation was interrupted at any point is recreated. A complete store is
//! never mistaken for an incomplete one.
//! Method: every prefix of the files that `fjall` creates for a new store.

use std::fs;
use std::path::{Path, PathBuf};

use fjall::{Database, KeyspaceCreateOptions};
use tandem_protocol::types::KeySet;
use tempfile::tempdir;

use super::super::base::{BaseStore, BaseStoreError, CheckpointMeta};
use super::super::overlay::Overlay;
use super::super::store::FjallStore;
use super::{RESOURCES, revision};

/// All paths below `directory`, in the order in which `fjall` creates them: two trees, and then the
/// second tree's entry in the first.
fn list(directory: &Path) -> Vec<PathBuf> {
    let mut found = vec![directory.to_path_buf()];
    let mut index = 0;
    while index < found.len() {
        let below = fs::read_dir(&found[index]).into_iter().flatten().flatten();
        found.extend(below.map(|it| it.path()).collect::<Vec<_>>());
        index += 1;
    }
    found.remove(0);
    found.sort_by_key(|path| {
        let name = path.strip_prefix(directory).expect("the path is inside the directory");
        let name = name.display().to_string();
        let first = ["lock", "keyspaces", "0.jnl", "version"].iter().position(|it| *it == name);
        let part = name.get(12..).unwrap_or_default();
        let tree = ["", "tables", "v0", "current"].iter().position(|it| *it == part);
        let rank = match (first, tree, name.get(10..11)) {
            (Some(rank), ..) => rank,
            (None, Some(rank), Some("0")) => 10 + rank,
            (None, Some(rank), _) => 20 + rank,
            (None, None, _) => 30,
        };
        (rank, name)
    });
    found
}

/// Points each tree's `current` file to its latest complete manifest.
fn name_latest(part: &Path) {
    for tree in ["keyspaces/0", "keyspaces/1"].map(|it| part.join(it)) {
        let is_complete =
            |it: &u64| fs::metadata(tree.join(format!("v{it}"))).is_ok_and(|file| file.len() > 0);
        if tree.join("current").exists() {
            let latest = (0..9_u64).rfind(is_complete).expect("it was created earlier");
            let content = [&latest.to_le_bytes()[..], &[0; 17]].concat();
            fs::write(tree.join("current"), content).expect("the write succeeds");
        }
    }
}

fn check_use(path: &Path, at: &str) {
    let store = FjallStore::open(path, RESOURCES).unwrap_or_else(|error| panic!("{at}: {error}"));
    let mut changes = Overlay::new(1);
    changes.put(KeySet(0), b"key", Some(b"value"), revision(1));
    store
        .checkpoint(&changes, &CheckpointMeta::default())
        .unwrap_or_else(|error| panic!("{at}: {error}"));
    drop(store);
    let store = FjallStore::open(path, RESOURCES).unwrap_or_else(|error| panic!("{at}: {error}"));
    assert!(store.get(KeySet(0), b"key").is_ok_and(|it| it.is_some()), "{at}");
}

#[test]
fn an_incompletely_created_store_is_created_again() {
    let directory = tempdir().expect("a temporary directory");
    let (complete, part) = (directory.path().join("whole"), directory.path().join("part"));
    let database = Database::builder(&complete).open().expect("a new directory is usable");
    drop(database.keyspace("rows", KeyspaceCreateOptions::default).expect("a keyspace"));
    drop(database);
    let files = list(&complete);
    assert!(files.len() > 12, "{files:?}");
    for count in 0..=files.len() {
        // The last file exists, but its content may not be written yet.
        let has_content = count > 0 && files[count - 1].is_file();
        for is_empty in [false, true].into_iter().take(1 + usize::from(has_content)) {
            let _ = fs::remove_dir_all(&part);
            fs::create_dir_all(&part).expect("a new directory is usable");
            for (index, file) in files[..count].iter().enumerate() {
                let to = part
                    .join(file.strip_prefix(&complete).expect("the path is inside the directory"));
                if file.is_dir() {
                    fs::create_dir(&to).expect("it does not exist");
                } else if is_empty && index + 1 == count && !file.ends_with("current") {
                    let begun = if file.ends_with("version") { "FJL" } else { "" };
                    fs::write(&to, begun).expect("the write succeeds");
                } else if file.extension().is_some_and(|it| it == "jnl") {
                    // The file is large and entirely sparse.
                    let bytes = fs::metadata(file).expect("the file exists").len();
                    fs::File::create(&to)
                        .and_then(|it| it.set_len(bytes))
                        .expect("the write succeeds");
                } else {
                    fs::copy(file, &to).expect("it copies");
                }
            }
            name_latest(&part);
            check_use(&part, &format!("{:?}, empty: {is_empty}", files[..count].last()));
        }
    }
}

#[test]
fn a_store_can_have_a_relative_path() {
    let scratch = tempdir().expect("a temporary directory");
    let current = std::env::current_dir().expect("the test has a working directory");
    let root: PathBuf = current.ancestors().skip(1).map(|_| "..").collect();
    let below_root = scratch.path().strip_prefix("/").expect("the path is absolute");
    check_use(&root.join(below_root), "a relative path");
}

#[test]
fn a_store_without_its_version_file_and_its_copy_is_corrupt() {
    let scratch = tempdir().expect("a temporary directory");
    let directory = scratch.path();
    check_use(directory, "a new log opens");
    fs::write(directory.join("version"), "").expect("the file exists");
    fs::remove_file(directory.join("files.copy")).expect("the copy exists");
    let error = FjallStore::open(directory, RESOURCES).err().expect("the store is corrupt");
    assert!(matches!(error, BaseStoreError::Corrupt(_)), "{error}");
    assert!(directory.join("keyspaces/1").exists(), "nothing was removed");
}

#[test]
fn a_stray_file_is_named_and_is_no_damage() {
    let scratch = tempdir().expect("a temporary directory");
    let directory = scratch.path();
    check_use(directory, "a new store opens");
    for name in ["keyspaces/notes.txt", "keyspaces/7", "keyspaces/1/tables/0.bak"] {
        let stray = directory.join(name);
        fs::write(&stray, "").expect("the directory exists");
        let error = FjallStore::open(directory, RESOURCES).err().expect("the store is refused");
        assert!(matches!(&error, BaseStoreError::Io(detail) if detail.contains(name)), "{error}");
        fs::remove_file(stray).expect("the file exists");
    }
    fs::write(directory.join("keyspaces/1/tables/.DS_Store"), "").expect("the directory exists");
    let store = FjallStore::open(directory, RESOURCES).expect("the store opens");
    assert!(store.get(KeySet(0), b"key").is_ok_and(|it| it.is_some()));
}
