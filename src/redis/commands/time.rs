//! The wall clock of commands: `TIME`, absolute expiry times and the IDs of stream entries.

use std::cell::Cell;

use tandem_os::clock;

use crate::resp::reply::RespReply;

thread_local! {
    static FROZEN_MICROS: Cell<Option<i128>> = const { Cell::new(None) };
}

/// Microseconds since 1970.
pub fn wall_micros() -> i128 {
    FROZEN_MICROS.get().unwrap_or_else(|| clock::wall_clock().unix_timestamp_nanos() / 1_000)
}

/// Milliseconds since 1970.
pub fn wall_ms() -> i64 {
    (wall_micros() / 1_000) as i64
}

/// Runs commands for which time stands still, as a primary's TTL clock does during a script.
pub fn with_frozen_time<T>(commands: impl FnOnce() -> T) -> T {
    let outer = FROZEN_MICROS.replace(Some(wall_micros()));
    let result = commands();
    FROZEN_MICROS.set(outer);
    result
}

/// Gives the next script of a pipeline another `TIME`, which applications use as a unique name.
pub fn advance_frozen_time() {
    FROZEN_MICROS.set(FROZEN_MICROS.get().map(|micros| micros + 1));
}

/// The reply to `TIME`.
pub fn time_reply(micros: i128) -> RespReply {
    let parts = [micros / 1_000_000, micros % 1_000_000];
    RespReply::array(parts.map(|part| RespReply::bulk(part.to_string())))
}
