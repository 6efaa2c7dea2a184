//! `LD_PRELOAD` libraries that fake the wall clock, fail reads, delay syncs, or kill a process.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Compiles `NAME.c` in this directory into a shared library.
pub fn library(directory: &Path, name: &str) -> PathBuf {
    let library = directory.join(format!("{name}.so"));
    let source = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("tests/cluster/harness/preload/{name}.c"));
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source);
    assert!(compile.status().expect("a C compiler").success(), "the library failed to compile");
    library
}
