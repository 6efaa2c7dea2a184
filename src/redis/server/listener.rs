//! The TCP or Unix socket on which the sidecar listens.

use std::io;
use std::path::PathBuf;

use tokio::net::TcpListener;

use super::socket_file::SocketFile;

/// The address to listen on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Listen {
    /// `host:port`.
    Tcp(String),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// A listening socket.
pub enum Socket {
    Tcp(TcpListener),
    Unix(SocketFile),
}

impl Socket {
    /// Binds a socket.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn open(listen: &Listen) -> io::Result<Socket> {
        match listen {
            Listen::Tcp(address) => Ok(Socket::Tcp(TcpListener::bind(address).await?)),
            Listen::Unix(path) => Ok(Socket::Unix(SocketFile::bind(path).await?)),
        }
    }

    /// The local address.
    #[must_use]
    pub fn address_text(&self) -> String {
        match self {
            Socket::Tcp(socket) => {
                socket.local_addr().map_or_else(|_| String::new(), |it| it.to_string())
            }
            Socket::Unix(file) => format!("unix:{}", file.path.display()),
        }
    }
}
