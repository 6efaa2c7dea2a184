//! The one binary: `tandem --role meta|server|client`.

use std::process::ExitCode;

/// A server makes very many small, short-lived allocations, which mimalloc handles faster than the
/// system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The version and the commit, such as "0.1.2 (abc1234)". See `build.rs`.
const VERSION: &str = include!(concat!(env!("OUT_DIR"), "/version.rs"));

fn main() -> ExitCode {
    release_memory_promptly();
    tandem_cli::run_with_version(VERSION)
}

/// By default, mimalloc returns free memory after four seconds, and only in whole huge pages. The
/// memory budgets assume one second, and any page.
fn release_memory_promptly() {
    use mimalloc::sys::{mi_option_allow_thp, mi_option_arena_purge_mult};

    for option in [mi_option_allow_thp, mi_option_arena_purge_mult] {
        mimalloc::option_set(option, mimalloc::option_get(option).min(1));
    }
}
