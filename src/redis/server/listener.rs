//! The TCP or Unix socket on which the sidecar listens.

use std::io;
use std::path::PathBuf;

use tokio::net::TcpListener;

use super::socket_file::SocketFile;

/// Redis's default for the connections that wait to be accepted.
const BACKLOG: i32 = 511;

/// The address to listen on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ListenAddress {
    /// `host:port`.
    Tcp(String),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// A listening socket.
pub enum ListeningSocket {
    Tcp(TcpListener),
    Unix(SocketFile),
}

impl ListeningSocket {
    /// Binds a socket.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn open(listen: &ListenAddress) -> io::Result<ListeningSocket> {
        match listen {
            ListenAddress::Tcp(address) => {
                let listener = TcpListener::bind(address).await?;
                rustix::net::listen(&listener, BACKLOG)?;
                Ok(ListeningSocket::Tcp(listener))
            }
            ListenAddress::Unix(path) => Ok(ListeningSocket::Unix(SocketFile::bind(path).await?)),
        }
    }

    /// The local address.
    #[must_use]
    pub fn address_text(&self) -> String {
        match self {
            ListeningSocket::Tcp(socket) => {
                socket.local_addr().map_or_else(|_| String::new(), |it| it.to_string())
            }
            ListeningSocket::Unix(file) => format!("unix:{}", file.path.display()),
        }
    }
}
