//! The client's side of overload control. These are state machines without I/O, clock or
//! randomness.

pub(crate) mod batching;
pub(crate) mod detector;
pub(crate) mod queueing_delay;
pub(crate) mod view_discovery;
