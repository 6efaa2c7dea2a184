//! What the running scripts of one user take from their sidecar (rule 84).
//!
//! Together, the scripts of a namespace get as much as those of one Redis server would: one
//! processor, and the memory of one script.

use std::sync::atomic::AtomicUsize;
use std::thread::JoinHandle;

use parking_lot::Mutex;

use super::library::LoadedLibraries;

#[derive(Default)]
pub struct ScriptShare {
    /// The number of scripts that have used more than one time slice.
    pub slow_scripts: AtomicUsize,
    /// The bytes of the large heaps.
    pub large_heaps: AtomicUsize,
    /// The compiler's thread that exceeded the time limit last. No other is started while it runs.
    pub abandoned_compiler: Mutex<Option<JoinHandle<()>>>,
    pub libraries: Mutex<LoadedLibraries>,
}
