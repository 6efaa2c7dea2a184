//! The threads on which evaluations run. A thread blocks while its evaluation waits for the
//! cluster, so the pool grows with demand.
//!
//! Tokio's blocking pool does not fit: it picks any idle thread, whose Lua interpreter is cold, and
//! the simulator's virtual time stands still while one of its tasks waits.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;
use tandem_os::clock;
use tokio::sync::Notify;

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
    let ((sender, receiver), id) = (mpsc::channel(), thread::current().id());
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

/// The end of a channel that a job holds. It sends `None` if the job panics.
pub struct Outbox<T>(Sender<Option<T>>, Arc<Notify>);

pub struct Inbox<T>(Receiver<Option<T>>, Arc<Notify>);

/// A channel from a job to the task that has spawned it.
pub fn channel<T>() -> (Outbox<T>, Inbox<T>) {
    let ((sender, receiver), arrival) = (mpsc::channel(), Arc::new(Notify::new()));
    (Outbox(sender, arrival.clone()), Inbox(receiver, arrival))
}

impl<T> Outbox<T> {
    pub fn send(&self, message: T) {
        self.post(Some(message));
    }

    fn post(&self, message: Option<T>) {
        // The connection may have ended.
        let _ = self.0.send(message);
        self.1.notify_one();
    }
}

impl<T> Clone for Outbox<T> {
    fn clone(&self) -> Outbox<T> {
        Outbox(self.0.clone(), self.1.clone())
    }
}

impl<T> Drop for Outbox<T> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.post(None);
        }
    }
}

impl<T> Inbox<T> {
    /// # Panics
    /// If the job has panicked.
    pub async fn receive(&self) -> T {
        let message = loop {
            // Work takes no virtual time, so the simulator must not run anything else meanwhile.
            if clock::is_virtual() {
                break self.0.recv().unwrap_or(None);
            }
            if let Ok(message) = self.0.try_recv() {
                break message;
            }
            self.1.notified().await;
        };
        message.expect("the evaluation of a script or procedure has panicked")
    }
}
