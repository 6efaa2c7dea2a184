//! A server's side of the format version (rule 35): one version for all of its workers.

use tandem_protocol::row::FormatVersion;
use tandem_replication::effect::WorkerInput;
use tokio::sync::watch;
use tokio::task::spawn_local;

use super::thread::WorkerDriver;

/// The format version that the workers of a process share. It never decreases.
#[derive(Default)]
pub struct SharedFormat(watch::Sender<FormatVersion>);

impl SharedFormat {
    pub fn get(&self) -> FormatVersion {
        *self.0.borrow()
    }

    /// Ignores a lower version.
    pub fn raise(&self, format: FormatVersion) {
        self.0.send_if_modified(|known| std::mem::replace(known, format.max(*known)) < format);
    }

    /// Passes the version to a worker's state machine, now and after every change.
    pub(super) fn follow(&self, driver: &WorkerDriver) {
        let (mut versions, driver) = (self.0.subscribe(), driver.clone());
        let format = *versions.borrow_and_update();
        driver.input(WorkerInput::Format(format));
        spawn_local(async move {
            while versions.changed().await.is_ok() {
                let format = *versions.borrow_and_update();
                driver.submit(WorkerInput::Format(format));
            }
        });
    }
}
