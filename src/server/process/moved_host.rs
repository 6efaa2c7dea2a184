//! Restarts the process in place when the address of its host has changed (rule 82).
//!
//! A process binds and advertises its addresses once. When one of them is gone, peers cannot reach
//! the process, so it has nothing to hand over, and restarts as after a crash. A changed name or
//! file alone restarts nothing: that could stop all hosts at once, while they still work.

use std::net::{SocketAddr, ToSocketAddrs};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use tandem_config::Address;

use crate::finish_logs;
use crate::own_address::is_foreign;

const INTERVAL: Duration = Duration::from_secs(2);

/// An address counts as gone after this many checks in a row.
const CHECKS_MIN: u32 = 3;

/// An address at which the peers reach this process.
#[derive(Debug)]
pub enum OwnAddress {
    /// It belongs to this machine.
    Local(SocketAddr),
    /// It belongs to a NAT gateway, and is gone when the name resolves to other addresses only.
    Translated(SocketAddr, Address),
}

impl OwnAddress {
    /// `None` for an address that cannot disappear. `name` is the advertised name, if the process
    /// may restart for a change in DNS.
    #[must_use]
    pub fn of(address: SocketAddr, name: Option<&Address>) -> Option<OwnAddress> {
        if address.ip().is_unspecified() || address.ip().is_loopback() {
            None
        } else if is_foreign(address) {
            let name = name.filter(|name| name.ip().is_none())?;
            Some(OwnAddress::Translated(address, name.clone()))
        } else {
            Some(OwnAddress::Local(address))
        }
    }

    fn if_gone(&self) -> Option<SocketAddr> {
        match self {
            OwnAddress::Local(address) => is_foreign(*address).then_some(*address),
            OwnAddress::Translated(address, name) => {
                let mut found = name.to_string().to_socket_addrs().ok()?;
                found.all(|it| it != *address).then_some(*address)
            }
        }
    }
}

/// Watches `addresses` on a thread. `next` resolves the addresses with which a new process would
/// start.
pub fn watch(
    addresses: Vec<OwnAddress>,
    next: impl Fn() -> Result<Vec<SocketAddr>> + Send + 'static,
) {
    if addresses.is_empty() {
        return;
    }
    let work = move || {
        let (mut checks, mut logged) = (0, String::new());
        loop {
            thread::sleep(INTERVAL);
            let Some(gone) = addresses.iter().find_map(OwnAddress::if_gone) else {
                (checks, logged) = (0, String::new());
                continue;
            };
            checks = CHECKS_MIN.min(checks + 1);
            if checks == CHECKS_MIN {
                let obstacle = restart(gone, &next);
                if obstacle != logged {
                    tracing::error!(
                        "{} is no longer the address of this host, and the process cannot move \
                         yet, because {obstacle}",
                        gone.ip()
                    );
                    logged = obstacle;
                }
            }
        }
    };
    if let Err(error) = thread::Builder::new().name("address".to_owned()).spawn(work) {
        tracing::warn!("cannot watch the address of this host: {error}");
    }
}

/// Returns only if the process cannot restart at another address, with the reason.
fn restart(gone: SocketAddr, next: &impl Fn() -> Result<Vec<SocketAddr>>) -> String {
    let checked = match next() {
        Ok(next) if next.contains(&gone) => {
            return "its name or cluster.toml still has that address; update DNS or the file"
                .to_owned();
        }
        Ok(_) => super::check_restart(),
        Err(error) => Err(format!("{error:#}")),
    };
    if let Err(obstacle) = checked {
        return obstacle;
    }
    tracing::warn!("{} is no longer the address of this host: restarting", gone.ip());
    finish_logs();
    format!("the restart has failed: {}", super::restart_in_place())
}
