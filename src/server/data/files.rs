//! Divides the process's limit on open files among its workers.
//!
//! Connections need no file descriptors: all connections of a worker share its UDP socket.

use anyhow::{Result, bail};
use tandem_protocol::types::ServerId;

/// Files of the process: standard streams, the state directory, libraries, measurements.
const PROCESS: usize = 64;

/// Files of a worker besides its store's open tables: the socket, the runtime, the log, a
/// checkpoint, and a compaction, which reads all runs of the first level at once.
const WORKER: usize = 96;

/// The bounds on the tables that a store keeps open. More bring no benefit. With fewer, the store
/// opens a table for nearly every read.
const TABLES_MAX: usize = 900;
const TABLES_MIN: usize = 16;

/// With fewer than 10 open tables, `fjall` ends the process.
const _: () = assert!(TABLES_MIN >= 10);

/// How many tables the store of each worker may keep open, if the process may have `allowed` open
/// files.
///
/// # Errors
/// `allowed` is too low.
pub fn tables(server: ServerId, workers: usize, allowed: usize) -> Result<usize> {
    let share = allowed.saturating_sub(PROCESS) / workers.max(1);
    let tables = share.saturating_sub(WORKER).min(TABLES_MAX);
    if tables < TABLES_MIN {
        let needed = PROCESS + workers * (WORKER + TABLES_MIN);
        bail!(
            "server {} has {workers} workers and needs {needed} open files, but the limit is \
             {allowed}: raise the hard limit (`ulimit -Hn`, or LimitNOFILE= in a systemd unit)",
            server.0
        );
    }
    Ok(tables)
}

#[cfg(test)]
mod tests {
    //! Goal: all workers together stay below the limit, or the server does not start.
    //! Method: common limits, and the lowest one that is enough.

    use tandem_disk::durable::RUNS_MAX_WHEN_FULL;

    use super::*;

    const _: () = assert!(WORKER >= RUNS_MAX_WHEN_FULL + 32);

    #[test]
    fn workers_share_the_limit_of_open_files() {
        for (workers, allowed) in [(1, 1_024), (4, 1_024), (8, 4_096), (64, 1 << 20)] {
            let tables = tables(ServerId(1), workers, allowed).expect("that is enough");
            assert!(PROCESS + workers * (WORKER + tables) <= allowed, "{workers} of {allowed}");
        }
        assert_eq!(tables(ServerId(1), 1, usize::MAX).expect("enough"), TABLES_MAX);
    }

    #[test]
    fn the_error_for_a_low_limit_names_the_needed_number() {
        let needed = PROCESS + 4 * (WORKER + TABLES_MIN);
        assert_eq!(tables(ServerId(1), 4, needed).expect("just enough"), TABLES_MIN);
        let error = tables(ServerId(1), 4, needed - 1).expect_err("one too few").to_string();
        assert!(error.contains(&format!("needs {needed} open files")), "{error}");
    }
}
