//! The threads on which evaluations run. A thread blocks while its evaluation waits for the
//! cluster, so the pool grows with demand.
//!
//! Tokio's blocking pool does not fit: it picks any idle thread, whose Lua interpreter is cold, and
//! the simulator's virtual time stands still while one of its tasks waits.

use std::io;
use std::sync::mpsc::{Sender, channel};
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;

/// Lua nests up to 200 calls of C functions, and `cjson` 1,000 levels.
const STACK_BYTES: usize = 8 << 20;

const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

type Job = Box<dyn FnOnce() + Send>;

/// The idle threads. The one that has finished last gets the next job.
static IDLE: Mutex<Vec<(ThreadId, Sender<Job>)>> = Mutex::new(Vec::new());

/// # Errors
/// The operating system has refused a new thread.
pub fn spawn(job: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let idle = IDLE.lock().pop();
    if let Some((_, sender)) = idle {
        sender.send(Box::new(job)).expect("a thread that has left the list waits for its job");
        return Ok(());
    }
    let builder = thread::Builder::new().name("resp-evaluation".to_owned()).stack_size(STACK_BYTES);
    builder.spawn(|| serve(Box::new(job))).map(drop)
}

fn serve(mut job: Job) {
    let ((sender, receiver), id) = (channel(), thread::current().id());
    loop {
        job();
        IDLE.lock().push((id, sender.clone()));
        job = match receiver.recv_timeout(IDLE_TIMEOUT) {
            Ok(next) => next,
            Err(_) if IDLE.lock().extract_if(.., |(idle, _)| *idle == id).count() > 0 => return,
            Err(_) => receiver.recv().expect("this thread holds a sender"),
        };
    }
}
