//! The signals that ask `lock`, `elect` and `lease keep-alive` to stop.

use std::task::Poll;
use std::{fs, future, io};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use crate::process::inherited;

/// SIGTERM and SIGINT; also SIGHUP and SIGQUIT unless they are ignored, as under `nohup`. Without a
/// handler they stay ignored for the command too.
pub(super) fn stop_signals() -> Vec<Signal> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|it| u128::from_str_radix(it.trim(), 16).ok()).unwrap_or(0);
    let is_wanted = |signal: &Signal| ignored & (1 << (signal.as_raw() - 1)) == 0;
    let optional = [Signal::HUP, Signal::QUIT].into_iter().filter(is_wanted);
    [Signal::TERM, Signal::INT].into_iter().chain(optional).collect()
}

/// Receives the `stop_signals`.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(super) fn listen() -> io::Result<Signals> {
        let listen = |it: Signal| Ok((it, unix::signal(SignalKind::from_raw(it.as_raw()))?));
        let streams = stop_signals().into_iter().map(listen).collect::<io::Result<_>>()?;
        inherited::leave_signals_to_role();
        Ok(Signals(streams))
    }

    /// Waits for a signal. Dropping the future loses none.
    pub(super) async fn next(&mut self) -> Signal {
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
