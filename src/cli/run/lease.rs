//! `lease`: keys that stay as long as their lease is kept alive.

use std::time::Duration;

use humantime::format_duration;
use serde_json::json;
use tandem_client::{Error, Lease, NotDone, block_on};
use tandem_os::clock;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::Format;
use tandem_server::{Exit, say};
use tokio::time::{MissedTickBehavior, interval};

use super::signals::Signals;
use super::{Context, Failure, report};

/// What to do with leases.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Leasing {
    Grant {
        name: Key,
        lifetime: Duration,
    },
    /// Until it is interrupted, or only once.
    KeepAlive {
        name: Key,
        once: bool,
    },
    Revoke {
        name: Key,
    },
    List,
}

pub(super) fn run(context: &Context, leasing: Leasing) -> Result<Exit, Failure> {
    let session = context.session();
    match leasing {
        Leasing::Grant { name, lifetime } => {
            if block_on(session.grant_lease(name.clone(), lifetime))?.is_none() {
                say(format_args!("tandem: lease {} already exists", text::named(&name)));
                return Ok(Exit::NotFound);
            }
            let json = || json!({ "lifetime_ms": lifetime.as_millis() as u64 });
            context.tell(json, &format!("lease granted, TTL {}", format_duration(lifetime)))?;
            Ok(Exit::Done)
        }
        Leasing::KeepAlive { name, once } => {
            let Some(lease) = find(context, &name)? else { return Ok(Exit::NotFound) };
            keep(lease, once, context.timeout)
        }
        Leasing::Revoke { name } => {
            let Some(lease) = find(context, &name)? else { return Ok(Exit::NotFound) };
            block_on(lease.revoke())?;
            Ok(Exit::Done)
        }
        Leasing::List => {
            for lease in block_on(session.leases())? {
                let (name, lifetime) = (lease.name(), lease.lifetime());
                match context.format {
                    Format::Json => {
                        let mut object = report::bytes("lease", name);
                        let keys = lease.keys().map(|it| text::shown(it).to_string());
                        object.insert("keys".to_owned(), keys.collect::<Vec<_>>().into());
                        let lifetime = lifetime.as_millis() as u64;
                        object.insert("lifetime_ms".to_owned(), lifetime.into());
                        report::print(&object.into())?;
                    }
                    Format::People => {
                        let keys = lease.keys().map(|it| format!("\t{}", text::shown(it)));
                        let (name, keys) = (text::shown(name), keys.collect::<String>());
                        report::line(format_args!("{name}\t{}{keys}", format_duration(lifetime)))?;
                    }
                }
            }
            Ok(Exit::Done)
        }
    }
}

/// The lease of this name; says so if there is none.
pub(super) fn find(context: &Context, name: &Key) -> Result<Option<Lease>, Failure> {
    let lease = block_on(context.session().lease(name.clone()))?;
    if lease.is_none() {
        say(format_args!("tandem: lease {} not found", text::named(name)));
    }
    Ok(lease)
}

/// Renews a lease until a signal arrives or the lease has ended. A signal does not interrupt a
/// renewal, which has to record the new revisions of the keys.
fn keep(mut lease: Lease, once: bool, timeout: Duration) -> Result<Exit, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut signals = Signals::listen()?;
        let period = (lease.lifetime() / 4).max(Duration::from_millis(1));
        if !once {
            // A key set that does not answer must not delay the next renewal of the other keys.
            lease.set_timeout(timeout.min(lease.lifetime() / 2));
        }
        let name = text::named(lease.name()).to_string();
        let mut turns = interval(period);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = signals.next() => return Ok(Exit::Done),
                _ = turns.tick() => {}
            }
            let words = match lease.keep_alive().await {
                Ok(true) if once => return Ok(Exit::Done),
                Ok(true) => continue,
                Ok(false) => format!("lease {name} has expired or was revoked"),
                Err(error) if once => return Err(error.into()),
                Err(error) if clock::now() < lease.expires_by() => {
                    say(format_args!(
                        "tandem: could not renew all keys of lease {name}: {error}; retrying"
                    ));
                    continue;
                }
                Err(error @ Error::NotDone { why: NotDone::Refused(_), .. }) => {
                    return Err(error.into());
                }
                Err(error) => {
                    format!("lease {name} expired because it could not be renewed: {error}")
                }
            };
            return Err(Failure { exit: Exit::NotFound, words });
        }
    })
}
