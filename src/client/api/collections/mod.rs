//! Lists, hashes, sets, sorted sets and streams: the types that the Redis sidecar also uses.
//!
//! A handle names a key, and creating it sends no request. Each method of a session's handle is one
//! atomic, linearizable operation. The methods of a transaction's handle take effect at the commit.
//!
//! ```no_run
//! # use tandem_client::{Error, Session};
//! # async fn example(session: Session) -> Result<(), Error> {
//! session.list("jobs").push_back(["resize", "mail"]).await?;
//! let job = session
//!     .transact(async |transaction| {
//!         let job = transaction.list("jobs").pop_front().await?;
//!         transaction.set("running").add(job.clone()).await?;
//!         Ok::<_, Error>(job)
//!     })
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! A missing key is an empty collection. The first insertion creates the key, and the removal of
//! the last element deletes it, except for a stream.
//!
//! # Errors
//!
//! See [`Error`](crate::Error). The kind is [`WrongType`](crate::ErrorKind::WrongType) if the key
//! holds another type.

mod hash;
mod list;
mod set;
mod sorted_set;
mod stream;
mod target;

pub use hash::HashHandle;
pub use list::ListHandle;
pub use set::SetHandle;
pub use sorted_set::SortedSetHandle;
pub use stream::StreamHandle;
#[doc(inline)]
pub use tandem_protocol::collections::{
    sorted_set::ScoredMember,
    stream::{StreamEntry, StreamId, StreamIdRange},
};
