//! `SCRIPT KILL`, and the scripts that a user is running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use crate::resp::reply::RespReply;

/// Many scripts run at once. A younger one is not the one that an operator wants to end.
const KILLED_AGE_MIN: Span = Span::from_millis(100);

/// The running scripts with their start times, oldest first.
#[derive(Default)]
pub struct RunningScripts(Mutex<Vec<(KillFlag, Time)>>);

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
pub struct RunningScript<'a>(&'a RunningScripts, KillFlag);

impl KillFlag {
    pub fn is_set(&self) -> bool {
        self.0.load(Relaxed)
    }
}

impl Drop for RunningScript<'_> {
    fn drop(&mut self) {
        self.0.0.lock().retain(|(flag, _)| !Arc::ptr_eq(&flag.0, &self.1.0));
    }
}

impl RunningScripts {
    pub fn start(&self, flag: &KillFlag) -> RunningScript<'_> {
        self.0.lock().push((flag.clone(), clock::now()));
        RunningScript(self, flag.clone())
    }

    /// Kills the script or function that has run for longest.
    pub fn kill_oldest(&self) -> RespReply {
        let running = self.0.lock();
        match running.iter().find(|(flag, _)| !flag.is_set()) {
            Some((flag, started)) if clock::now().since(*started) >= KILLED_AGE_MIN => {
                flag.0.store(true, Relaxed);
                RespReply::OK
            }
            _ => RespReply::error("NOTBUSY No scripts in execution right now."),
        }
    }
}
