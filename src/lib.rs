//! Tandem is a linearizable, sharded key-value store with primary/backup replication. It supports
//! transactions, watches, locks, leases and TTLs.
//!
//! Applications use two modules: [`client`] to run operations, and [`config`] for the cluster's
//! addresses and the paths of the certificates.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use tandem::client::{Client, block_on};
//! use tandem::config::ClientConfig;
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let config = ClientConfig::new()
//!         .endpoints("meta-1:4701,meta-2:4701")
//!         .cacert("certs/ca.pem")
//!         .cert("certs/client-app.pem")
//!         .key("certs/client-app.key");
//!     let client = Client::from_config(&config)?.connect()?;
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
//!
//! An application that needs only the client should depend on the `tandem-client` crate, which
//! builds no server, storage engine or command line.

#[cfg(feature = "net")]
#[doc(inline)]
pub use {tandem_client as client, tandem_config as config};

mod released;

#[doc(hidden)]
pub use released::{identity, protocol, wire};

// The top-level modules of the released versions. They are not a stable API.
#[cfg(feature = "clock")]
#[doc(hidden)]
pub use tandem_os::{clock, persist};
#[doc(hidden)]
pub use tandem_protocol::{mutants, text};
#[cfg(feature = "net")]
#[doc(hidden)]
pub use {
    tandem_cli as cli, tandem_net as net, tandem_redis as redis, tandem_server as roles,
    tandem_server::{driver, etcd, metrics, process},
};

#[doc(hidden)]
pub mod store {
    #[cfg(feature = "net")]
    pub use tandem_disk::{durable, journal, rows};
    pub use tandem_store::*;
}

/// The version of this library, such as `"0.1.2"`.
///
/// It omits the commit, so that a commit does not force a rebuild of the library. The binaries add
/// the commit for `--version`, as in `0.1.2 (abc1234)`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Compiles the examples in the manual.
#[cfg(doctest)]
#[doc = include_str!("../docs/rust.md")]
#[doc = include_str!("../docs/errors.md")]
struct ManualExamples;
