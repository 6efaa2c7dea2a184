//! The file of a Unix socket. Only two files are ever removed: a socket that no process listens on,
//! and the socket that this process created.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};

/// A listening Unix socket that removes its file when it is dropped.
pub struct SocketFile {
    pub(super) listener: UnixListener,
    pub(super) path: PathBuf,
    /// Identifies the file: the listener keeps its inode from being reused.
    created: Metadata,
}

impl SocketFile {
    /// Listens at `path`, and replaces a stale socket there.
    ///
    /// # Errors
    /// Something else is at `path`, or the system refused.
    pub(super) async fn bind(path: &Path) -> io::Result<SocketFile> {
        match fs::symlink_metadata(path) {
            Ok(found) => remove_stale(path, &found).await?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let listener = UnixListener::bind(path)?;
        Ok(SocketFile { listener, path: path.to_owned(), created: fs::symlink_metadata(path)? })
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next process replaces a socket that could not be removed.
        let _ = remove_if_same(&self.path, &self.created);
    }
}

async fn remove_stale(path: &Path, found: &Metadata) -> io::Result<()> {
    // Connecting to a file of any other type is refused too, so the type is checked first.
    if !found.file_type().is_socket() {
        let kind = match found.file_type() {
            kind if kind.is_symlink() => "a symbolic link",
            kind if kind.is_dir() => "a directory",
            _ => "a file",
        };
        let message = format!("the path is {kind}, not a socket: choose another path");
        return Err(io::Error::new(ErrorKind::AlreadyExists, message));
    }
    match UnixStream::connect(path).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => remove_if_same(path, found),
        // `WouldBlock` means that the listener's backlog is full.
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
        Ok(_) | Err(_) => Err(io::Error::new(
            ErrorKind::AddrInUse,
            "another process is listening on this socket: stop it, or choose another path",
        )),
    }
}

fn remove_if_same(path: &Path, known: &Metadata) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    let is_same = (found.dev(), found.ino()) == (known.dev(), known.ino());
    if is_same && found.file_type().is_socket() { fs::remove_file(path) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    //! Goal: only a stale socket and the process's own socket are removed.
    //! Method: each kind of file at the socket's path, in a temporary directory.

    use std::os::unix::fs::symlink;

    use rustix::net;

    use super::*;

    async fn refusal(path: &Path) -> String {
        SocketFile::bind(path).await.err().expect("the path is refused").to_string()
    }

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let [file, stale, link] = ["file", "stale", "link"].map(|it| directory.path().join(it));
        fs::write(&file, "notes").expect("the directory is writable");
        // A socket that never listened refuses connections even while a forked child holds it.
        let address = net::SocketAddrUnix::new(&stale).expect("a short path");
        let socket = net::socket(net::AddressFamily::UNIX, net::SocketType::STREAM, None);
        socket.and_then(|it| net::bind(it, &address)).expect("the directory is writable");
        symlink(&stale, &link).expect("the directory is writable");

        assert!(refusal(&file).await.contains("a file, not a socket"));
        assert_eq!(fs::read_to_string(&file).expect("the file is kept"), "notes");
        assert!(refusal(&link).await.contains("a symbolic link"));
        assert!(link.is_symlink());
        assert!(refusal(directory.path()).await.contains("a directory"));

        let bound = SocketFile::bind(&stale).await.expect("a stale socket is replaced");
        assert!(refusal(&stale).await.contains("another process is listening"));
        UnixStream::connect(&stale).await.expect("the first listener keeps its socket");
        drop(bound);
        assert!(!stale.exists());
    }

    #[tokio::test]
    async fn the_socket_of_a_successor_is_kept_at_shutdown() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("socket");
        let first = SocketFile::bind(&path).await.expect("the path is free");
        fs::remove_file(&path).expect("the socket exists");
        let _second = SocketFile::bind(&path).await.expect("the path is free");
        drop(first);
        UnixStream::connect(&path).await.expect("the second listener keeps its socket");
    }
}
