//! Server processes as the operating system shows them: supervision of spawned servers, their exit
//! reports, and probes of their ports.

pub(super) mod exits;
pub(super) mod older;
pub(super) mod port_probe;
pub(super) mod supervisor;
