//! The connections that have sent `MONITOR`, and the lines that they get.

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

use super::clients::ClientRecord;
use super::slowlog::is_secret;
use crate::commands::CommandCall;
use crate::commands::time::wall_micros;
use crate::pubsub::{PushMessage, PushQueue};

/// A line shows this many bytes of an argument, and ends once it has the second size.
const ARGUMENT_BYTES_MAX: usize = 4 << 10;
const LINE_BYTES_MAX: usize = 64 << 10;

#[derive(Default)]
pub struct Monitors {
    queues: Mutex<Vec<Arc<PushQueue>>>,
    /// Saves the lock for every command while there is no monitor.
    is_active: AtomicBool,
}

impl Monitors {
    pub fn add(&self, queue: &Arc<PushQueue>) {
        let mut queues = self.queues.lock();
        queues.retain(|other| !Arc::ptr_eq(other, queue));
        queues.push(queue.clone());
        self.is_active.store(true, Relaxed);
    }

    pub fn has(&self, queue: &Arc<PushQueue>) -> bool {
        self.queues.lock().iter().any(|other| Arc::ptr_eq(other, queue))
    }

    pub fn remove(&self, queue: &Arc<PushQueue>) {
        self.queues.lock().retain(|other| !Arc::ptr_eq(other, queue));
    }

    #[inline]
    pub fn on_command(&self, call: &CommandCall, client: &ClientRecord) {
        if self.is_active.load(Relaxed) {
            let line = PushMessage::Command(line_of(call, client));
            let mut queues = self.queues.lock();
            queues.retain(|queue| !queue.is_closed());
            queues.iter().for_each(|queue| queue.push(line.clone()));
            self.is_active.store(!queues.is_empty(), Relaxed);
        }
    }
}

fn line_of(CommandCall { args, database, .. }: &CommandCall, client: &ClientRecord) -> Bytes {
    let (micros, address) = (wall_micros(), &client.addresses);
    let peer = match address.peer.strip_suffix(":0").filter(|_| address.is_unix) {
        Some(path) => format!("unix:{path}"),
        None => address.peer.clone(),
    };
    let mut line = format!("{}.{:06} [{database} {peer}]", micros / 1_000_000, micros % 1_000_000);
    for (index, arg) in args.iter().enumerate() {
        if line.len() > LINE_BYTES_MAX {
            let _ = write!(line, " \"... ({} more arguments)\"", args.len() - index);
            break;
        }
        line += " \"";
        let arg = if is_secret(args, index) { &b"(redacted)"[..] } else { arg };
        let (shown, omitted) = arg.split_at(arg.len().min(ARGUMENT_BYTES_MAX));
        for &byte in shown {
            // Writing to a string cannot fail.
            let _ = match byte {
                b'\'' => write!(line, "'"),
                7 => write!(line, "\\a"),
                8 => write!(line, "\\b"),
                byte => write!(line, "{}", byte.escape_ascii()),
            };
        }
        if !omitted.is_empty() {
            let _ = write!(line, "... ({} more bytes)", omitted.len());
        }
        line += "\"";
    }
    line.into()
}
