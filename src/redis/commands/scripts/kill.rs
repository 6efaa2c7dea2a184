//! `SCRIPT KILL`, and the scripts that the process is running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

/// Many scripts run at once. A younger one is not the one that an operator wants to end.
const KILLED_AGE_MIN: Span = Span::from_millis(100);

/// The running scripts with their start times, oldest first.
static RUNNING: Mutex<Vec<(KillFlag, Time)>> = Mutex::new(Vec::new());

/// Shared by all runs of one invocation, so that a killed script does not run again.
#[derive(Clone, Debug, Default)]
pub struct KillFlag(Arc<AtomicBool>);

/// The flag is not part of what a client has sent.
impl PartialEq for KillFlag {
    fn eq(&self, _: &KillFlag) -> bool {
        true
    }
}

/// Lists a script as running until it is dropped.
pub struct RunningScript(KillFlag);

impl KillFlag {
    pub fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }

    pub fn start(&self) -> RunningScript {
        RUNNING.lock().push((self.clone(), clock::now()));
        RunningScript(self.clone())
    }
}

impl Drop for RunningScript {
    fn drop(&mut self) {
        RUNNING.lock().retain(|(flag, _)| !Arc::ptr_eq(&flag.0, &self.0.0));
    }
}

/// Kills the script that has run for longest. Returns false if there is none.
pub fn kill_oldest() -> bool {
    let running = RUNNING.lock();
    let oldest = running.iter().find(|(flag, _)| !flag.is_set());
    let killed = oldest.filter(|(_, started)| clock::now().since(*started) >= KILLED_AGE_MIN);
    killed.inspect(|(flag, _)| flag.0.store(true, Relaxed)).is_some()
}
