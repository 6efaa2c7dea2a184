//! Storage on disk: the durable engine of a server, and the journal of the metaserver.

mod copy_file;
pub mod durable;
pub mod features;
pub mod journal;
pub mod rows;
pub mod voter_file;
