//! Records histories of client operations and checks them for linearizability.
//!
//! A history is a file of JSON lines, with one object for each operation:
//!
//! - `process`: a number; a client that has at most one operation in flight, and none after an
//!   unknown outcome
//! - `op`: `get`, `put`, `delete`, `cas` or `incr`
//! - `key`: a string
//! - `arg`: for put the value, a string; for incr a number; for cas
//!   `{"expect": E, "value": V or null}` with `E` one of `"absent"`, `{"value": V}` and
//!   `{"revision": [LOSS, OP]}`; otherwise null
//! - `lifetime_ms`: for put and cas, the value's TTL in milliseconds; omitted if there is none
//! - `result`: for get the value or null; for put true; for delete true, or false if the key was
//!   absent; for cas true, or false if the comparison failed; for incr the new number, or null if
//!   it was refused
//! - `revision`: `[LOSS, OP]` of the value that was read or written, null if there is none
//! - `position`: `[LOSS, EPOCH, OP]` at which the reply was computed, null if the store does not
//!   report it
//! - `invoke_ns`: timestamp taken before the request is sent
//! - `return_ns`: timestamp taken after the response is received, from the same clock; null if the
//!   outcome is unknown
//! - `outcome`: `ok`; `fail` only if the server reported that the operation was not applied and
//!   never will be; otherwise `unknown`
//!
//! `Recorder` writes a history while clients run, and `check` runs up to three checkers on it. Each
//! key is checked separately, which suffices because linearizability is compositional (Herlihy and
//! Wing, 1990).
//!
//! - `witness` replays the order that the servers report. It needs positions, and costs a sort.
//! - `zones` compares the intervals in which each value must have been current. It handles
//!   read/write registers with unique values, and costs a sort.
//! - `wgl` searches for a linearization. It handles every history, but is expensive under high
//!   concurrency and therefore has a step budget.
//!
//! Acceptance by any one checker is a proof. A key that no checker accepts or rejects is undecided.

pub mod check;
pub mod expiry;
pub mod generate;
pub mod history;
pub mod line;
pub mod list_append;
pub mod model;
pub mod operation;
pub mod recorder;
pub mod verdict;
pub mod wgl;
pub mod witness;
pub mod zones;

pub use check::{Options, check, check_with};
pub use history::{History, ReadError};
pub use operation::{Answer, Completion, Expect, Operation, Outcome, Reply, Request, Text};
pub use recorder::{Invocation, Recorder};
pub use verdict::{Checker, Conclusion, KeyResult, ResultCounts, Verdict, Verdicts, Violation};
