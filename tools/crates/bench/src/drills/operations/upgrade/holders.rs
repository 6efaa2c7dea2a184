//! Clients that each hold a lock, and a lease with two keys, for the whole of an upgrade.
//!
//! Their TTL is short, so they keep both only if their renewals keep working.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_client::{Session, block_on};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::wait;

use super::cli::{ChildGuard, Cli};
use crate::harness::background::Background;

pub const TTL: Duration = Duration::from_secs(8);

/// The names of one holder's lock, lease and keys.
#[derive(Clone, Debug)]
struct HeldNames {
    lock: String,
    lease: String,
    keys: [String; 2],
}

impl HeldNames {
    fn new(holder: &str) -> HeldNames {
        let keys = ["a", "b"].map(|it| format!("{holder}/leased-{it}"));
        HeldNames { lock: format!("{holder}/lock"), lease: holder.to_owned(), keys }
    }
}

enum Renewer {
    /// `tandem lock`, whose command runs until its input ends, and `tandem lease keep-alive`.
    Commands { cli: Cli, lock: ChildGuard, keep_alive: ChildGuard },
    /// A thread that renews both until it is stopped, and then releases them.
    Library(Background<()>),
}

/// A running holder.
pub struct Holder {
    names: HeldNames,
    token: u64,
    renewer: Renewer,
}

impl Holder {
    /// Holds through the commands of a binary.
    pub fn with_commands(name: &str, cli: Cli) -> Result<Holder> {
        let (names, ttl) = (HeldNames::new(name), format!("{}s", TTL.as_secs()));
        let script = "echo $TANDEM_LOCK_TOKEN; exec cat";
        let mut lock = cli.command(&["lock", "--ttl", &ttl, &names.lock, "--", "sh", "-c", script]);
        let mut lock = ChildGuard(lock.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let mut token = String::new();
        BufReader::new(lock.0.stdout.take().context("a pipe")?).read_line(&mut token)?;
        let token = token.trim().parse().with_context(|| format!("{name} got no lock"))?;

        cli.run(&["lease", "grant", "--ttl", &ttl, &names.lease])?;
        for key in &names.keys {
            cli.run(&["put", "--lease", &names.lease, key, "value"])?;
        }
        let mut keep_alive = cli.command(&["lease", "keep-alive", &names.lease]);
        let keep_alive = ChildGuard(keep_alive.stdout(Stdio::null()).spawn()?);
        Ok(Holder { names, token, renewer: Renewer::Commands { cli, lock, keep_alive } })
    }

    /// Holds through the current library.
    pub fn with_library(name: &str, session: &Session) -> Result<Holder> {
        let names = HeldNames::new(name);
        let lock = block_on(session.try_lock(names.lock.clone(), name.to_owned(), TTL))?;
        let lease = block_on(session.grant_lease(names.lease.clone(), TTL))?;
        let (mut lock, mut lease) = lock.zip(lease).context("the lock or the lease is taken")?;
        for key in names.keys.clone() {
            ensure!(block_on(lease.put(key, "value"))?, "the new lease has expired");
        }
        let token = lock.token();
        let thread = Background::start(move |stop| {
            while !stop.is_set_within(TTL / 8) {
                ensure!(block_on(lock.renew())?, "the lock was lost");
                ensure!(block_on(lease.keep_alive())?, "the lease has expired");
            }
            block_on(lock.release())?;
            Ok(block_on(lease.revoke())?)
        });
        Ok(Holder { names, token, renewer: Renewer::Library(thread) })
    }

    /// Checks that the holder still renews, that it excludes a contender, and that its keys exist.
    pub fn check(&mut self, session: &Session) -> Result<()> {
        let HeldNames { lock: name, lease, keys } = &self.names;
        let has_ended = match &mut self.renewer {
            Renewer::Commands { lock, keep_alive, .. } => {
                lock.0.try_wait()?.is_some() || keep_alive.0.try_wait()?.is_some()
            }
            Renewer::Library(thread) => thread.is_finished(),
        };
        ensure!(!has_ended, "{lease} has stopped renewing its lock or its lease");
        let contender = block_on(session.try_lock(name.clone(), "contender", TTL))?;
        ensure!(contender.is_none(), "a contender has acquired {name}");
        for key in keys {
            ensure!(block_on(session.get(key.clone()))?.item.is_some(), "{key} is lost");
        }
        Ok(())
    }

    /// Releases the lock and revokes the lease. The keys must go, and the token must grow.
    pub fn finish(self, session: &Session) -> Result<()> {
        let Holder { names, token, renewer } = self;
        match renewer {
            Renewer::Commands { cli, mut lock, keep_alive } => {
                // Waiting closes the command's input.
                let status = lock.0.wait()?;
                ensure!(status.success(), "the holder of {}: {status}", names.lock);
                drop(keep_alive);
                cli.run(&["lease", "revoke", &names.lease])?;
            }
            Renewer::Library(thread) => thread.finish().context(names.lease)?,
        }
        for key in names.keys {
            ensure!(block_on(session.get(key.clone()))?.item.is_none(), "{key} outlives its lease");
        }
        let next = block_on(session.try_lock(names.lock.clone(), "successor", TTL))?;
        let next = next.with_context(|| format!("{} was not released", names.lock))?.token();
        ensure!(next > token, "the token of {} went from {token} to {next}", names.lock);
        Ok(())
    }
}

/// Stores `key` with the holders' TTL. Once it has expired, whatever they still hold was renewed
/// after this call.
pub fn put_canary(session: &Session, key: &'static str) -> Result<()> {
    block_on(session.put_with_ttl(key, "value", TTL))?;
    Ok(())
}

pub fn until_expired(session: &Session, key: &'static str) -> Result<()> {
    wait::until(&format!("the expiry of {key}"), HEALTH_TIMEOUT, || {
        match block_on(session.get(key)).map_err(|error| error.to_string())?.item {
            None => Ok(()),
            Some(_) => Err("it exists".to_owned()),
        }
    })
}
