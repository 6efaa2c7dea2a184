//! The listening socket, and the hand-over of its connections to the threads.

mod accept;
pub mod listener;
mod sentinel;
mod socket_file;
