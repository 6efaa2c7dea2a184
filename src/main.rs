//! The one binary: `tandem --role meta|server|client`.

use std::process::ExitCode;

/// Small pieces of memory that come and go by the hundred thousand are what a server is made of.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The version and the commit, such as "0.1.2 (abc1234)". See `build.rs`.
const VERSION: &str = include!(concat!(env!("OUT_DIR"), "/version.rs"));

fn main() -> ExitCode {
    tandem_cli::run_with_version(VERSION)
}
