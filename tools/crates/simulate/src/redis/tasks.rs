//! The tasks of one simulated process. Dropping them is a crash.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Wake, Waker};

use tokio::task::LocalSet;

pub struct Tasks {
    set: LocalSet,
    woken: Arc<WakeFlag>,
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<WakeFlag>) {
        self.0.store(true, Relaxed);
    }
}

impl Tasks {
    pub fn new() -> Tasks {
        Tasks { set: LocalSet::new(), woken: Arc::new(WakeFlag(AtomicBool::new(true))) }
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.set.spawn_local(task);
        self.woken.0.store(true, Relaxed);
    }

    pub fn is_woken(&self) -> bool {
        self.woken.0.load(Relaxed)
    }

    /// Runs some of the tasks that can continue.
    pub fn poll(&mut self) {
        if self.woken.0.swap(false, Relaxed) {
            let waker = Waker::from(self.woken.clone());
            // A set without tasks is ready, and still runs later ones.
            let _ = Pin::new(&mut self.set).poll(&mut Context::from_waker(&waker));
        }
    }
}
