//! Finds the active metaserver: dials all known metaservers at once, and those that a standby names
//! (rule 82).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tandem_config::Address;
use tandem_net::{self as net, HandshakeError};
use tandem_protocol::wire::HelloRefusal;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::learned::METASERVERS_MAX;

/// A standby may be about to take over, so it is dialled again after each of these pauses. Together
/// they last about as long as the dial of a dead metaserver.
const STANDBY_PAUSES: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(300), Duration::from_millis(500)];

/// A name that only the cluster's hosts can resolve must not delay the next dial. A slow lookup
/// continues, and a later dial finds its result.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the first connection. `on_resolved` and `dial` are as for `net::dial_names`.
///
/// # Errors
/// The most informative error of all attempts, or at once the revocation of this client.
pub(crate) async fn dial_active<T>(
    names: &[String],
    on_resolved: impl Fn(usize),
    dial: impl AsyncFn(SocketAddr) -> Result<T, HandshakeError>,
) -> Result<T, HandshakeError> {
    let (redirects, mut redirected) = mpsc::unbounded_channel();
    let dialled = RefCell::new(BTreeSet::new());
    let dial_once = async |address: SocketAddr| {
        // A name and an IP address may stand for the same metaserver.
        if !dialled.borrow_mut().insert(address) {
            return Err(HandshakeError::NotStarted(format!("{address} is listed twice")));
        }
        let mut pauses = STANDBY_PAUSES.into_iter();
        loop {
            let outcome = dial(address).await;
            let Err(HandshakeError::Refused(HelloRefusal::Standby { metaservers })) = &outcome
            else {
                return outcome;
            };
            // The receiver outlives the attempts.
            let _ = redirects.send(metaservers.clone());
            let Some(pause) = pauses.next() else { return outcome };
            sleep(pause).await;
        }
    };
    let attempt = |name| dial_name(name, &on_resolved, &dial_once);
    let mut running = FuturesUnordered::from_iter(names.iter().cloned().map(attempt));
    let mut known = BTreeSet::from_iter(names.iter().cloned());
    let mut failure = None;
    loop {
        tokio::select! {
            biased;
            Some(named) = redirected.recv() => {
                let is_valid = |name: &String| Address::parse(name).is_some();
                for name in named.into_iter().filter(is_valid) {
                    if known.len() < names.len() + METASERVERS_MAX && known.insert(name.clone()) {
                        running.push(attempt(name));
                    }
                }
            }
            outcome = running.next() => match outcome {
                Some(Err(error)) if error.revocation().is_none() => {
                    failure = failure.into_iter().chain([error]).max_by_key(relevance);
                }
                Some(decisive) => return decisive,
                None => return Err(failure.unwrap_or(HandshakeError::TimedOut)),
            },
        }
    }
}

async fn dial_name<T>(
    name: String,
    on_resolved: impl Fn(usize),
    dial: impl AsyncFn(SocketAddr) -> Result<T, HandshakeError>,
) -> Result<T, HandshakeError> {
    let is_resolved = Cell::new(false);
    let on_resolved = |count| {
        is_resolved.set(true);
        on_resolved(count);
    };
    let until_lookup_is_late = async {
        sleep(LOOKUP_TIMEOUT).await;
        if is_resolved.get() {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        outcome = net::dial_names(std::slice::from_ref(&name), on_resolved, dial) => outcome,
        () = until_lookup_is_late => {
            Err(HandshakeError::NotStarted(format!("{name}: the DNS lookup timed out")))
        }
    }
}

/// Ranks errors. `Rejected` ranks highest, because the caller retries it.
fn relevance(error: &HandshakeError) -> u8 {
    match error {
        HandshakeError::NotStarted(_) => 0,
        HandshakeError::TimedOut => 1,
        HandshakeError::Refused(HelloRefusal::Standby { .. }) => 2,
        HandshakeError::Rejected => 4,
        _ => 3,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: any standby leads to the active metaserver, also past a silent one or during a
    //! takeover, and standbys that name each other end the dial.
    //! Method: a mock dial function, whose outcome depends on the port.

    use std::cell::Cell;

    use super::*;

    fn names(ports: &[u16]) -> Vec<String> {
        ports.iter().map(|port| format!("127.0.0.1:{port}")).collect()
    }

    fn standby(ports: &[u16]) -> Result<u16, HandshakeError> {
        Err(HandshakeError::Refused(HelloRefusal::standby(names(ports))))
    }

    #[tokio::test]
    async fn redirects_are_followed_past_a_silent_metaserver() {
        let dial = async |to: SocketAddr| match to.port() {
            1 => standby(&[1, 2, 3]),
            2 => std::future::pending().await,
            3 => standby(&[1, 3, 4]),
            port => Ok(port),
        };
        assert_eq!(dial_active(&names(&[1]), |_| {}, dial).await, Ok(4));
    }

    #[tokio::test]
    async fn a_standby_that_takes_over_is_reached_in_the_same_dial() {
        let is_active = Cell::new(false);
        let dial = async |to: SocketAddr| match to.port() {
            1 => std::future::pending().await,
            port if is_active.replace(true) => Ok(port),
            _ => standby(&[1, 2]),
        };
        assert_eq!(dial_active(&names(&[1, 2]), |_| {}, dial).await, Ok(2));
    }

    #[tokio::test]
    async fn without_an_active_metaserver_the_error_names_the_standby() {
        let dial = async |to: SocketAddr| match to.port() {
            3 => Err(HandshakeError::TimedOut),
            _ => standby(&[1, 2, 3]),
        };
        assert_eq!(dial_active(&names(&[1]), |_| {}, dial).await, standby(&[1, 2, 3]));
    }
}
