//! The signals that stop a long-running command.

use std::future;
use std::io;
use std::task::Poll;

use rustix::process::Signal;
use tandem_server::process::inherited;
use tokio::signal::unix::{self, SignalKind};

use crate::failure::CommandError;

/// A single-threaded runtime for a command that waits for signals and timers.
pub fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Handles SIGINT and SIGTERM from now on. The future completes when one of them arrives.
pub fn interruption() -> io::Result<impl Future<Output = ()>> {
    let mut signals = ShutdownSignals::listen_to(vec![Signal::INT, Signal::TERM])?;
    Ok(async move {
        signals.next().await;
    })
}

/// Runs `work` until it completes, or until SIGINT or SIGTERM arrives, which counts as success.
pub async fn until_interrupted(
    work: impl Future<Output = Result<(), CommandError>>,
) -> Result<(), CommandError> {
    let interruption = interruption()?;
    tokio::select! {
        biased;
        () = interruption => Ok(()),
        result = work => result,
    }
}

/// SIGTERM; also SIGINT, SIGHUP and SIGQUIT unless they are ignored, as after `&` in a script or
/// under `nohup`. Without a handler they stay ignored for the command of `lock` too.
pub fn stop_signals_for_command() -> Vec<Signal> {
    let is_wanted = |signal: &Signal| !inherited::is_ignored(signal.as_raw());
    let optional = [Signal::INT, Signal::HUP, Signal::QUIT].into_iter().filter(is_wanted);
    [Signal::TERM].into_iter().chain(optional).collect()
}

/// Receives the signals that ask this process to stop.
pub struct ShutdownSignals(Vec<(Signal, unix::Signal)>);

impl ShutdownSignals {
    /// For a process that runs no command: SIGINT counts even if it was ignored.
    pub fn listen() -> io::Result<ShutdownSignals> {
        let mut signals = stop_signals_for_command();
        if !signals.contains(&Signal::INT) {
            signals.push(Signal::INT);
        }
        ShutdownSignals::listen_to(signals)
    }

    pub fn listen_for_command() -> io::Result<ShutdownSignals> {
        ShutdownSignals::listen_to(stop_signals_for_command())
    }

    fn listen_to(signals: Vec<Signal>) -> io::Result<ShutdownSignals> {
        let listen = |it: Signal| Ok((it, unix::signal(SignalKind::from_raw(it.as_raw()))?));
        let streams = signals.into_iter().map(listen).collect::<io::Result<_>>()?;
        inherited::disable_default_termination();
        Ok(ShutdownSignals(streams))
    }

    /// Waits for a signal. Dropping the future loses none.
    pub async fn next(&mut self) -> Signal {
        future::poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let received = streams.find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}
