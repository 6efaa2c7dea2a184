//! Tandem is a linearizable, sharded key-value store with primary/backup replication. It supports
//! transactions, watches, locks, leases and TTLs.
//!
//! Applications use two modules: [`client`] to run operations, and [`config`] to read the
//! cluster's addresses and certificate paths from `cluster.toml`.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use tandem::client::{Client, ClientOptions, block_on};
//! use tandem::config::ClusterConfig;
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // "app" is the name of a [[client]] section in cluster.toml.
//!     let config = ClusterConfig::load("cluster.toml")?;
//!     let client = Client::connect(ClientOptions::from_config(&config, "app")?)?;
//!     let session = client.session();
//!
//!     // The futures also run on Tokio or any other async runtime.
//!     block_on(async {
//!         session.put("greeting", "hello").await?;
//!         if let Some(item) = session.get("greeting").await?.item {
//!             println!("{:?} at revision {:?}", item.value, item.revision);
//!         }
//!         session.put_with_ttl("session/42", "alice", Duration::from_secs(30)).await?;
//!         let visits = session.incr("visits", 1).await?;
//!         println!("{} visits", visits.value);
//!         Ok(())
//!     })
//! }
//! ```
//!
//! [`client::Session`] lists all operations, and [`client::Error`] explains which failures are
//! safe to retry. The manual (`docs/rust.md` in the repository) has more examples.
//!
//! Only `client`, `config` and the types in their signatures are a stable API. Everything else
//! implements the `tandem` binary and may change in any release. Both modules require the default
//! feature `net`.

#[cfg(feature = "net")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "net")]
pub mod client;
#[cfg(feature = "clock")]
#[doc(hidden)]
pub mod clock;
#[cfg(feature = "net")]
pub mod config;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod driver;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod etcd;
pub mod identity;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod metrics;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod net;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod persist;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod process;
pub mod protocol;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod redis;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod roles;
#[cfg(feature = "net")]
mod scheduler;
#[doc(hidden)]
pub mod sim;
#[doc(hidden)]
pub mod store;
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod text;
pub mod wire;

#[doc(hidden)]
pub use protocol::mutants;

/// The version of this library, such as `"0.1.2"`.
///
/// It omits the commit, so that a commit does not force a rebuild of the library. The binaries add
/// the commit for `--version`, as in `0.1.2 (abc1234)`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
