//! The TCP or Unix socket on which the sidecar listens.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use super::socket_file::SocketFile;

/// The reading and the writing half of a client's connection.
pub type ClientStreamHalves = (Box<dyn AsyncRead + Unpin>, Box<dyn AsyncWrite + Unpin>);

/// Performs the server's side of a TLS handshake. This crate does not depend on a TLS library.
pub type RespTlsHandshake =
    Arc<dyn Fn(TcpStream) -> LocalBoxFuture<'static, io::Result<ClientStreamHalves>> + Send + Sync>;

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
                Ok(ListeningSocket::Tcp(TcpListener::bind(address).await?))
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
