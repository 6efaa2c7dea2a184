//! A client of a running Redis or Valkey server, for imports, exports and migrations.

pub mod clock;
pub mod cluster;
pub mod connection;
pub mod info;
mod sentinel;
pub mod slots;
pub mod snapshot;
mod tls;
pub mod url;

use std::io;
use std::time::Duration;

use self::connection::RedisConnection;
use self::url::RedisUrl;

pub use self::tls::RedisTlsFiles;

/// A server as the user has named it. It may stand for a cluster, or for a service of Sentinel.
#[derive(Clone, Debug)]
pub struct RedisServer {
    pub url: RedisUrl,
    pub tls: RedisTlsFiles,
}

impl RedisServer {
    /// Connects to this server, or to another node of its deployment.
    pub fn open(&self, url: &RedisUrl, timeout: Duration) -> io::Result<RedisConnection> {
        RedisConnection::open(url, &self.tls, timeout)
    }

    /// The URL of the server. For a service of Sentinel, that is its current primary.
    pub fn locate(&self, timeout: Duration) -> io::Result<RedisUrl> {
        match &self.url.sentinel {
            Some(service) => sentinel::confirmed_primary(self, service, timeout),
            None => Ok(self.url.clone()),
        }
    }

    /// Like `locate`, for a caller that identifies the server itself. It never waits.
    pub fn locate_unconfirmed(&self, timeout: Duration) -> io::Result<RedisUrl> {
        match &self.url.sentinel {
            Some(service) => Ok(sentinel::primary(self, service, timeout)?.url),
            None => Ok(self.url.clone()),
        }
    }
}
