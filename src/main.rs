//! The one binary: `tandem --role meta|server|client`.

use std::process::ExitCode;

/// A server makes very many small, short-lived allocations, which mimalloc handles faster than the
/// system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The version and the commit, such as "0.1.2 (abc1234)". See `build.rs`.
const VERSION: &str = include!(concat!(env!("OUT_DIR"), "/version.rs"));

fn main() -> ExitCode {
    tandem_cli::run_with_version(VERSION)
}
