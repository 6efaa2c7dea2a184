//! The only client of a namespace, which therefore knows exactly which keys it must have.
//!
//! Each transaction watches and changes `VERSION_KEY`. Once one attempt has committed, no delayed
//! attempt can, not even after a restore, because `WATCH` compares revisions and not values.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::{Result, bail, ensure};
use redis_protocol::resp2::types::OwnedFrame;
use tandem_sim::rng::Rng;

use super::NamespacesContext;
use super::contents::{NamespaceContents, VERSION_KEY};
use super::login::{ask, log_in, strings};
use super::messages::PUBLICATIONS;
use crate::apps::redis::connection::{CommandOutcome, RedisConnection, request};
use crate::nodes::SIDECARS;
use crate::threads::lock;

pub struct Tenant<'a> {
    context: &'a NamespacesContext,
    name: &'static str,
    /// Starts each of its values. Unlike the name, it is never used again.
    label: String,
    password: String,
    /// By the number of the sidecar. A connection that is closed fails the run.
    connections: BTreeMap<u8, RedisConnection>,
    rng: Rng,
    transactions: u64,
    pub expected: NamespaceContents,
}

impl<'a> Tenant<'a> {
    pub fn new(
        context: &'a NamespacesContext,
        name: &'static str,
        label: String,
        password: String,
    ) -> Tenant<'a> {
        Tenant {
            context,
            name,
            rng: context.app.rng(&label),
            label,
            password,
            connections: BTreeMap::new(),
            transactions: 0,
            expected: NamespaceContents::default(),
        }
    }

    pub fn password(&self) -> &str {
        &self.password
    }

    /// Closes the connections, and returns the previous password.
    pub fn switch_password(&mut self, password: String) -> String {
        self.connections.clear();
        std::mem::replace(&mut self.password, password)
    }

    /// Commits a random transaction exactly once.
    pub fn write(&mut self) -> Result<()> {
        self.transactions += 1;
        let version = format!("{}.{}", self.label, self.transactions);
        let previous = self.expected.version().cloned();
        let mut transaction = vec![request("MULTI")];
        transaction.extend(self.expected.change(&version, &mut self.rng));
        // The subscriber of `messages` is in another namespace, and must never get this.
        transaction.push(request(&format!("{} {version}", PUBLICATIONS[0])));
        transaction.push(request("EXEC"));
        let (watch, get) = (format!("WATCH {VERSION_KEY}"), format!("GET {VERSION_KEY}"));
        let watch = ["UNWATCH", "SELECT 0", &watch, &get].map(request);
        let mut is_uncertain = false;
        self.context.insist(&format!("the transaction {version}"), || {
            let connection = self.connection()?;
            let Some(replies) = ask(connection, &watch)?.applied() else { return Ok(None) };
            let found = strings(&replies[3]).pop();
            if is_uncertain && found.as_ref() == Some(&version) {
                return Ok(Some(()));
            }
            ensure!(found == previous, "the last transaction is {found:?} instead of {previous:?}");
            let outcome = ask(connection, &transaction)?;
            is_uncertain |= outcome == CommandOutcome::Uncertain;
            let reply = outcome.applied().and_then(|mut replies| replies.pop());
            Ok(matches!(reply, Some(OwnedFrame::Array(_))).then_some(()))
        })?;
        lock(&self.context.report).transactions += 1;
        Ok(())
    }

    /// Requires the namespace to have exactly the expected keys.
    pub fn check(&mut self, occasion: &str) -> Result<()> {
        let what = format!("a read of {} {occasion}", self.label);
        let found = self.context.insist(&what, || NamespaceContents::read(self.connection()?))?;
        match self.expected.difference(&found) {
            Some(difference) => bail!("{} {occasion}: {difference}", self.label),
            None => Ok(()),
        }
    }

    /// The connection to a random sidecar.
    fn connection(&mut self) -> Result<&mut RedisConnection> {
        let sidecar = self.rng.between(1, SIDECARS.into()) as u8;
        Ok(match self.connections.entry(sidecar) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(log_in(self.context, sidecar, self.name, &self.password)?)
            }
        })
    }
}
