//! Prints the warnings of retries without repeating each of them at every attempt.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tandem_backup::Frontend;
use tandem_os::clock;
use tandem_protocol::time::Time;

use crate::elapsed;

const REPEAT_AFTER: Duration = Duration::from_secs(30);

pub struct Warnings {
    frontend: &'static dyn Frontend,
    recent: Mutex<BTreeMap<String, Time>>,
}

impl Warnings {
    pub fn new(frontend: &'static dyn Frontend) -> Warnings {
        Warnings { frontend, recent: Mutex::default() }
    }

    pub fn warn(&self, message: &str) {
        let mut recent = self.recent.lock();
        recent.retain(|_, printed_at| elapsed(*printed_at) < REPEAT_AFTER);
        if !recent.contains_key(message) {
            recent.insert(message.to_owned(), clock::now());
            self.frontend.warn(message);
        }
    }
}
