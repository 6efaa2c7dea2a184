//! Starts a client's event loop, on a dedicated thread or on the caller's thread.

use std::future::Future;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;

use rustix::rand::{GetRandomFlags, getrandom};
use tandem_net::{self as net};
use tandem_os::clock;

use super::handle::{Client, SharedClientState};
use super::options::{CONNECTIONS_MAX, ClientOptions, ConnectError};
use crate::connect::transport::{Events, Transport};
use crate::runtime::event_loop::EventLoop;
use crate::runtime::mailbox::{EventLoopMailbox, MailboxCloseGuard};

impl Client {
    /// Creates a client with a custom [`Transport`]. `transport` is called on the new I/O thread.
    ///
    /// # Errors
    /// The options are invalid, the thread or its runtime cannot be started, or `transport` fails.
    pub fn start<T: Transport>(
        options: &ClientOptions,
        transport: impl FnOnce(Events) -> Result<T, String> + Send + 'static,
    ) -> Result<Client, ConnectError> {
        let not_started = |reason: String| ConnectError::NotStarted { reason };
        let random = draw()?;
        let (client, inbox) = Client::new(options, random)?;
        let (started, outcome) = mpsc::channel();
        let options = options.clone();
        let body = move || {
            let failed = started.clone();
            let events = Events::default();
            let ended = net::run_on_thread(async move {
                match transport(events.clone()) {
                    Ok(transport) => {
                        let _ = started.send(Ok(()));
                        serve(&options, random, transport, events, inbox).await;
                    }
                    Err(reason) => {
                        let _ = started.send(Err(reason));
                    }
                }
            });
            if let Err(error) = ended {
                // The starting thread waits for this message.
                let _ = failed.send(Err(error.to_string()));
            }
        };
        thread::Builder::new()
            .name("tandem-client".to_owned())
            .spawn(body)
            .map_err(|error| not_started(format!("cannot spawn its I/O thread: {error}")))?;
        outcome
            .recv()
            .map_err(|_| not_started("its I/O thread exited".to_owned()))?
            .map_err(not_started)?;
        Ok(client)
    }

    /// Creates a client, and the future that runs its event loop.
    pub(crate) fn start_local<T, F>(
        options: &ClientOptions,
        random: u128,
        transport: F,
    ) -> Result<(Client, impl Future<Output = ()> + use<T, F>), ConnectError>
    where
        T: Transport,
        F: FnOnce(Events) -> Result<T, String>,
    {
        let (client, inbox) = Client::new(options, random)?;
        let events = Events::default();
        let transport =
            transport(events.clone()).map_err(|reason| ConnectError::NotStarted { reason })?;
        let options = options.clone();
        let body = async move { serve(&options, random, transport, events, inbox).await };
        Ok((client, body))
    }

    /// Creates a client, and the reader of its mailbox.
    pub(crate) fn new(
        options: &ClientOptions,
        random: u128,
    ) -> Result<(Client, MailboxCloseGuard), ConnectError> {
        let asked = options.connections;
        if !(1..=CONNECTIONS_MAX).contains(&asked) {
            return Err(ConnectError::Connections { asked });
        }
        if options.outstanding_max == 0 {
            let reason = "`outstanding_max` must be at least 1".to_owned();
            return Err(ConnectError::NotStarted { reason });
        }
        let mailbox = Arc::new(EventLoopMailbox::default());
        mailbox.set_size_limits(options.limits.key_bytes_max, options.limits.value_bytes_max);
        let inbox = MailboxCloseGuard(mailbox.clone());
        let shared = SharedClientState {
            mailbox,
            origin: random >> 32 << 32,
            sessions: Default::default(),
            unique_ids: Default::default(),
            background_slot: OnceLock::new(),
            timeout: options.timeout.into(),
            outstanding_max: options.outstanding_max.min(tokio::sync::Semaphore::MAX_PERMITS),
        };
        Ok((Client { shared: Arc::new(shared) }, inbox))
    }
}

/// Runs the event loop until the client is closed.
async fn serve<T: Transport>(
    options: &ClientOptions,
    random: u128,
    transport: T,
    events: Events,
    inbox: MailboxCloseGuard,
) {
    let event_loop = EventLoop::new(transport, options, random as usize, events.overload.clone());
    event_loop.run(&inbox.0, &events, clock::now).await;
}

/// Draws the client's random ID from the kernel.
pub(super) fn draw() -> Result<u128, ConnectError> {
    let mut random = [0; 16];
    getrandom(&mut random, GetRandomFlags::empty()).map_err(|error| ConnectError::NotStarted {
        reason: format!("cannot get random bytes from the kernel: {error}"),
    })?;
    Ok(u128::from_ne_bytes(random))
}
