//! Imports a directory: each file is a value, and its relative path is the key.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use walkdir::{DirEntry, WalkDir};

use super::item::{ImportItem, ImportItems, ImportRecord};
use super::signature::{REDIS_ADVICE, is_redis};

/// The symbolic link that Kubernetes swaps to update a mounted ConfigMap. The visible files of the
/// mount are links through it.
const DATA_LINK: &str = "..data";

/// # Errors
/// `root` is the `appendonlydir` of Redis 7 or later, whose files are useless as values.
pub fn refuse_redis(root: &Path) -> Result<(), String> {
    // `items` reports a directory that cannot be read.
    let mut entries = root.read_dir().into_iter().flatten().flatten();
    if entries.any(|it| it.file_name().as_encoded_bytes().ends_with(b".aof.manifest")) {
        return Err(format!("it is a Redis append-only directory, {REDIS_ADVICE}"));
    }
    Ok(())
}

/// Warns about the first Redis data file that is stored as a value.
pub fn with_redis_warning(items: ImportItems<'_>) -> ImportItems<'_> {
    let mut has_warned = false;
    Box::new(items.flat_map(move |item| {
        let note = match &item {
            Ok(ImportItem::Record(ImportRecord { key, value, .. }))
                if !has_warned && is_redis(value) =>
            {
                has_warned = true;
                let key = tandem_protocol::text::in_quotes(key);
                let message = format!(
                    "{key} is stored as one value; it is a Redis file, so import it separately"
                );
                Some(Ok(ImportItem::Note(message)))
            }
            _ => None,
        };
        note.into_iter().chain([item])
    }))
}

/// Without a limit, a deep tree would use up the file descriptors.
const DESCRIPTORS_MAX: usize = 10;

/// The files below `root`, sorted by path. Symbolic links are followed. A file that is unreadable
/// or longer than `length_max` bytes becomes an `ImportItem::Missing`.
pub fn items(root: &Path, length_max: usize) -> ImportItems<'_> {
    let entries =
        WalkDir::new(root).follow_links(true).max_open(DESCRIPTORS_MAX).sort_by_file_name();
    let entries = entries.into_iter().filter_entry(|entry| !is_kubernetes_internal(entry));
    Box::new(entries.filter_map(move |entry| {
        let missing = |message: String| Some(Ok(ImportItem::Missing(message)));
        let entry = match entry {
            Ok(entry) => entry,
            Err(error) => return missing(reason(&error)),
        };
        let path = entry.path();
        let kind = entry.file_type();
        if kind.is_dir() {
            return None;
        }
        if !kind.is_file() {
            return missing(format!("{} is not a regular file: skipped", path.display()));
        }
        let key = path.strip_prefix(root).unwrap_or(path).as_os_str().as_encoded_bytes();
        match read(path, length_max) {
            Ok(value) => {
                let key = Bytes::copy_from_slice(key);
                Some(Ok(ImportItem::Record(ImportRecord { key, value, ttl: None })))
            }
            Err(message) => missing(format!("cannot read {}: {message}", path.display())),
        }
    }))
}

fn read(path: &Path, length_max: usize) -> Result<Bytes, String> {
    let mut value = Vec::new();
    let file = File::open(path).map_err(|error| error.to_string())?;
    file.take(length_max as u64 + 1).read_to_end(&mut value).map_err(|error| error.to_string())?;
    if value.len() > length_max {
        return Err(format!(
            "the file exceeds the maximum value size of {length_max} bytes (value_bytes_max)"
        ));
    }
    Ok(value.into())
}

/// Whether an entry is `..data` or its target, whose files would be imported twice.
fn is_kubernetes_internal(entry: &DirEntry) -> bool {
    let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b"..");
    let directory = entry.path().parent().filter(|_| entry.depth() > 0 && is_hidden);
    directory.is_some_and(|directory| directory.join(DATA_LINK).is_symlink())
}

fn reason(error: &walkdir::Error) -> String {
    let path = error.path().unwrap_or(Path::new("")).display();
    match (error.loop_ancestor(), error.io_error()) {
        (Some(above), _) => {
            format!("{path} is a symbolic link loop to {}: skipped", above.display())
        }
        (None, Some(error)) => format!("cannot read {path}: {error}"),
        (None, None) => format!("cannot read {path}"),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: every file below a directory becomes one key, or is reported as missing.
    //! Method: a directory with links, a link loop, a ConfigMap mount and an oversized file.

    use std::fs::{create_dir_all, write};
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn keys_are_relative_paths() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        let root = directory.path();
        for below in ["b/c", "map/..2026"] {
            create_dir_all(root.join(below))?;
        }
        for (name, value) in [("a", "1"), ("b/c/d", "2"), ("map/..2026/conf", "3"), ("z", "12345")]
        {
            write(root.join(name), value)?;
        }
        for (from, to) in [
            ("..2026", "map/..data"),
            ("..data/conf", "map/conf"),
            ("..", "b/up"),
            ("nowhere", "broken"),
            ("b", "link"),
        ] {
            symlink(from, root.join(to))?;
        }
        let (mut keys, mut missing) = (Vec::new(), Vec::new());
        for item in items(root, 4) {
            match item {
                Ok(ImportItem::Record(ImportRecord { key, value, .. })) => {
                    keys.push(format!("{}={}", key.escape_ascii(), value.escape_ascii()));
                }
                Ok(ImportItem::Note(message) | ImportItem::Missing(message)) | Err(message) => {
                    missing.push(message)
                }
                Ok(_) => unreachable!("a file is a string"),
            }
        }
        assert_eq!(keys, ["a=1", "b/c/d=2", "link/c/d=2", "map/conf=3"]);
        let parts = [
            "b/up is a symbolic link loop",
            "broken",
            "link/up is a symbolic link loop",
            "size of 4 bytes",
        ];
        assert_eq!(missing.len(), parts.len(), "{missing:?}");
        assert!(parts.iter().all(|part| missing.iter().any(|it| it.contains(part))), "{missing:?}");
        Ok(())
    }
}
