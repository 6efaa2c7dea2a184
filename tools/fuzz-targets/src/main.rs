//! The fuzzer: one binary for all targets; `TANDEM_FUZZ_TARGET` selects the target.
//!
//! libFuzzer provides `main`. With `TANDEM_FUZZ_SEEDS` the binary writes the seed corpus of every
//! target to that directory. `tools/fuzz` builds and runs the fuzzer.

#![no_main]

mod allocation;
#[cfg(feature = "net")]
mod certificates;
#[cfg(feature = "net")]
mod cluster_toml;
mod frames;
mod hello;
mod lines;
#[cfg(feature = "net")]
mod operations;
#[cfg(feature = "net")]
mod payloads;
mod planted;
mod seeds;

use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;

type Target = fn(&[u8]);

/// All targets with their names.
const TARGETS: &[(&str, Target)] = &[
    ("frames", frames::stream),
    ("messages", frames::message),
    ("hello", hello::check),
    #[cfg(feature = "net")]
    ("cluster_toml", cluster_toml::parse),
    #[cfg(feature = "net")]
    ("certificates", certificates::read),
    #[cfg(feature = "net")]
    ("operations", operations::records),
    #[cfg(feature = "net")]
    ("arguments", operations::arguments),
    #[cfg(feature = "net")]
    ("payloads", payloads::decode),
    ("history", lines::history),
    ("planted", planted::bug),
];

static TARGET: OnceLock<Target> = OnceLock::new();

#[global_allocator]
static ALLOCATOR: allocation::Counting = allocation::Counting;

fn choose() -> Target {
    let name = std::env::var("TANDEM_FUZZ_TARGET").unwrap_or_default();
    let found = TARGETS.iter().find(|it| it.0 == name);
    found.unwrap_or_else(|| panic!("TANDEM_FUZZ_TARGET is {name:?}, which is no target")).1
}

fuzz_target!(
    init: {
        if let Some(directory) = std::env::var_os("TANDEM_FUZZ_SEEDS") {
            seeds::write(directory.as_ref()).expect("the seed directory is writable");
        }
    },
    |data: &[u8]| TARGET.get_or_init(choose)(data)
);
