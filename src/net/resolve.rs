//! Dialling by host name. Names are resolved at every dial, so a host may change its address.
//!
//! The addresses of one name are raced as in Happy Eyeballs (RFC 8305): the next attempt starts
//! when the previous one fails, or after `ATTEMPT_DELAY`, and the first connection wins.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::Hello;

use super::name_cache::look_up;
use super::{HandshakeError, QuicConnection, QuicEndpoint};

/// The "Connection Attempt Delay" that RFC 8305 recommends.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Resolves all `names` concurrently, calls `dial` for their addresses, and returns the first
/// connection. `on_resolved` receives the number of addresses of each name.
///
/// # Errors
/// No name yields a connection. The error is that of the name that failed last. A revocation of
/// this side's certificate ends all attempts, so that a silent standby does not hide it.
pub async fn dial_names<T>(
    names: &[String],
    on_resolved: impl Fn(usize),
    dial: impl AsyncFn(SocketAddr) -> Result<T, HandshakeError>,
) -> Result<T, HandshakeError> {
    let (dial, on_resolved) = (&dial, &on_resolved);
    let attempts = names.iter().map(|name| {
        Box::pin(async move {
            let found = look_up(name).await.inspect(|it| on_resolved(it.len()));
            let unresolved = |error| HandshakeError::NotStarted(format!("{name}: {error}"));
            match race(&found.map_err(unresolved)?, dial).await {
                Err(error) if error.revocation().is_none() => Err(error),
                decisive => Ok(decisive),
            }
        })
    });
    select_ok(attempts).await.and_then(|(decisive, _)| decisive)
}

/// Tries every address, in order. If all fail, returns the most informative error.
async fn race<T>(
    addresses: &[SocketAddr],
    dial: impl AsyncFn(SocketAddr) -> Result<T, HandshakeError>,
) -> Result<T, HandshakeError> {
    let mut waiting = addresses.iter();
    let mut running = FuturesUnordered::new();
    let mut failure = HandshakeError::NotStarted("the host name resolves to no address".to_owned());
    loop {
        running.extend(waiting.next().map(|&address| dial(address)));
        tokio::select! {
            biased;
            outcome = running.next() => match outcome {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) if error.revocation().is_some() => return Err(error),
                Some(Err(error)) if relevance(&error) >= relevance(&failure) => failure = error,
                Some(Err(_)) => {}
                None => return Err(failure),
            },
            () = tokio::time::sleep(ATTEMPT_DELAY), if waiting.len() > 0 => {}
        }
    }
}

/// Ranks errors: a reply is more informative than a timeout. `Rejected` ranks highest, because
/// the caller retries it.
fn relevance(error: &HandshakeError) -> u8 {
    match error {
        HandshakeError::NotStarted(_) => 0,
        HandshakeError::TimedOut => 1,
        HandshakeError::Certificate(_)
        | HandshakeError::OwnCertificate { .. }
        | HandshakeError::Refused(_)
        | HandshakeError::Wire(_)
        | HandshakeError::Abandoned
        | HandshakeError::Ended(_) => 2,
        HandshakeError::Rejected => 3,
    }
}

impl QuicEndpoint {
    /// Dials all `addresses` concurrently, and returns the first connection to `expected`. This
    /// finds the active process among standbys.
    ///
    /// # Errors
    /// As for `dial_name`. The error is that of the address that failed last.
    pub async fn dial_any(
        &self,
        addresses: &[String],
        expected: &Identity,
        hello: Hello,
    ) -> Result<QuicConnection, HandshakeError> {
        dial_names(addresses, |_| {}, async |it| self.dial(it, expected, hello.clone()).await).await
    }

    /// Connects to `expected` at `address`, which may be a name.
    ///
    /// # Errors
    /// The name cannot be resolved, or `dial` fails for all of its addresses.
    pub async fn dial_name(
        &self,
        address: &str,
        expected: &Identity,
        hello: Hello,
    ) -> Result<QuicConnection, HandshakeError> {
        self.dial_any(&[address.to_owned()], expected, hello).await
    }
}

#[cfg(test)]
mod tests {
    //! Goal: every address of a name is tried, a silent address does not block later ones, and a
    //! failure is reported by its most informative error.
    //! Method: a mock dial function, whose outcome depends on the port.

    use std::cell::Cell;

    use super::*;

    fn addresses(count: u16) -> Vec<SocketAddr> {
        (1..=count).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect()
    }

    #[tokio::test]
    async fn the_last_of_many_addresses_is_tried() {
        let dial = async |to: SocketAddr| match to.port() {
            1 => std::future::pending().await,
            9 => Ok(9),
            _ => Err(HandshakeError::TimedOut),
        };
        assert_eq!(race(&addresses(9), dial).await.ok(), Some(9));
    }

    #[tokio::test]
    async fn the_number_of_addresses_of_a_name_is_reported() {
        let (reported, dialled) = (Cell::new(0), Cell::new(0));
        let dial = async |_: SocketAddr| -> Result<QuicConnection, HandshakeError> {
            dialled.update(|it| it + 1);
            Err(HandshakeError::TimedOut)
        };
        let names = ["localhost:1".to_owned()];
        assert!(dial_names(&names, |count| reported.set(count), dial).await.is_err());
        assert_eq!(reported.get(), dialled.get());
    }

    #[tokio::test]
    async fn a_reply_is_reported_rather_than_a_timeout() {
        let dial = async |to: SocketAddr| -> Result<(), _> {
            Err(if to.port() == 2 { HandshakeError::Rejected } else { HandshakeError::TimedOut })
        };
        assert!(matches!(race(&addresses(3), dial).await, Err(HandshakeError::Rejected)));
    }
}
