//! The threads that serve Redis connections, each with its own cluster client.
//!
//! Invariant: when one thread ends, for whatever reason, all threads end.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tandem_client::{Client, ClientBuilder, ErrorKind};
use tandem_protocol::message::{Command, TransactionNonce};
use tandem_protocol::types::KeySet;
use tandem_redis::{RespServer, SharedSidecar, SidecarThreadInbox};
use tokio::sync::watch;
use tokio::task::spawn_local;

const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// The usual stack of a main thread. Scripts recurse more deeply than the default of 2 MiB allows.
const STACK_BYTES: usize = 8 << 20;

/// Threads that end together.
#[derive(Default)]
pub struct ThreadGroup {
    stop: StopOnDrop,
    threads: Vec<JoinHandle<anyhow::Result<()>>>,
}

/// Tells all threads to stop when it is dropped, as by a panic.
#[derive(Clone, Default)]
struct StopOnDrop(watch::Sender<bool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}

pub struct ThreadStopSignal(watch::Receiver<bool>);

impl ThreadStopSignal {
    /// Waits until a thread has ended, or the group is joined.
    pub async fn wait(&mut self) {
        // The last sender sets the value before it closes the channel.
        drop(self.0.wait_for(|it| *it).await);
    }
}

impl ThreadGroup {
    pub fn stop_signal(&self) -> ThreadStopSignal {
        ThreadStopSignal(self.stop.0.subscribe())
    }

    /// `work` must return once it has its signal.
    pub fn spawn(
        &mut self,
        work: impl FnOnce(ThreadStopSignal) -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let stop = self.stop.clone();
        let signal = self.stop_signal();
        let builder = std::thread::Builder::new().name(format!("resp-{}", self.threads.len()));
        let thread = builder.stack_size(STACK_BYTES).spawn(move || {
            let _stop = stop;
            work(signal)
        });
        self.threads.push(thread.context("cannot start a thread; lower --resp-threads")?);
        Ok(())
    }

    /// Stops all threads. Returns the error of a thread that has failed, or continues its panic.
    pub fn join(self) -> anyhow::Result<()> {
        drop(self.stop);
        let mut result = Ok(());
        for thread in self.threads {
            result = result.and(thread.join().unwrap_or_else(|it| std::panic::resume_unwind(it)));
        }
        result
    }
}

/// What each serving thread starts from.
pub struct ServingThreadPlan {
    pub sidecar: Arc<SharedSidecar>,
    pub builder: ClientBuilder,
    /// One thread checks for all that the servers are reachable.
    pub probes_servers: bool,
}

impl ServingThreadPlan {
    /// Serves connections until `stop`. Fails if the cluster is re-created before the drain.
    pub async fn serve(
        self,
        inbox: SidecarThreadInbox,
        mut stop: ThreadStopSignal,
    ) -> anyhow::Result<()> {
        let (client, running) = self.builder.connect_local()?;
        spawn_local(running);
        spawn_local(discover(client.clone()));
        if self.probes_servers {
            spawn_local(super::probes::run(self.sidecar.clone(), client.clone()));
        }
        let server = RespServer::new(self.sidecar, client.clone());
        let failure = async {
            let reason = client.stopped().await;
            if server.is_draining() { std::future::pending().await } else { reason }
        };
        let failure = tokio::select! {
            () = server.run(inbox) => None,
            () = stop.wait() => None,
            reason = failure => Some(reason),
            reason = until_old_format(&client) => Some(reason),
        };
        client.close().await;
        failure.map_or(Ok(()), |reason| bail!(reason))
    }
}

/// Returns only if the cluster runs version 0.2.0 below format 3, where many commands would fail.
async fn until_old_format(client: &Client) -> String {
    // No transaction has this nonce, so the request only needs the format.
    let probe = Command::KeepAlive { set: KeySet(0), nonce: TransactionNonce(0) };
    loop {
        match client.session().engine().execute(probe.clone()).await.map_err(|error| error.kind()) {
            Err(ErrorKind::FormatNotFinalized | ErrorKind::Unsupported) => {
                return "the cluster is at an old format: run `tandem admin finalize-format` \
                        before you upgrade a sidecar"
                    .to_owned();
            }
            // The commands of a client that is denied fail with that cause, at any format.
            Ok(_) | Err(ErrorKind::PermissionDenied) => return std::future::pending().await,
            Err(_) => tokio::time::sleep(DISCOVERY_INTERVAL).await,
        }
    }
}

/// Learns the servers and the size limits at startup, so that the first Redis command does not
/// depend on the metaserver. Logs why that fails.
async fn discover(client: Client) {
    let mut logged = String::new();
    while let Err(reason) = client.view(tandem_client::TIMEOUT).await
        && !client.has_stopped()
    {
        if reason != logged {
            tracing::warn!("cannot reach the cluster yet: {reason}");
            logged = reason;
        }
        // A revoked client fails without waiting for the timeout.
        tokio::time::sleep(DISCOVERY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the failure or panic of one thread ends the others, and reaches the main thread.
    //! Method: one thread that waits for its signal, and one that ends at once.

    use super::*;

    fn until_stopped(mut stop: ThreadStopSignal) -> anyhow::Result<()> {
        Ok(tandem_net::run_on_thread(async move { stop.wait().await })?)
    }

    fn run_with(work: fn(ThreadStopSignal) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut group = ThreadGroup::default();
        group.spawn(until_stopped)?;
        group.spawn(work)?;
        until_stopped(group.stop_signal())?;
        group.join()
    }

    #[test]
    fn the_end_of_one_thread_ends_the_group() {
        assert!(run_with(|_| bail!("the cause")).is_err_and(|it| it.to_string() == "the cause"));
        let panic = std::panic::catch_unwind(|| run_with(|_| panic!("a bug")));
        assert!(panic.is_err_and(|it| it.downcast_ref::<&str>() == Some(&"a bug")));
    }
}
