//! A worker's connections to other workers and to the metaserver.
//!
//! The worker updates this state from its inputs. Its replicas use it through their `Context`.

mod metaserver;
mod peers;
mod timeouts;

pub(crate) use metaserver::MetaLink;
pub(crate) use peers::{PeerLinks, PeerMessageSource};
pub(crate) use timeouts::PeerTimeouts;
