//! Adds up what workers report of each client's stored bytes, and compares it with the quotas of
//! `[access]` (rule 25).

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::message::Access;
use crate::protocol::types::LinkId;

#[derive(Debug, Default)]
pub struct Quotas {
    /// The last report on each link.
    reports: BTreeMap<LinkId, BTreeMap<String, u64>>,
    /// Their sums, by entry.
    stored: BTreeMap<String, u128>,
    /// The entries that have stored all that they may.
    pub over: BTreeSet<String>,
}

impl Quotas {
    /// Replaces the report of a link. A link that has ended reports nothing.
    pub fn report(&mut self, link: LinkId, report: BTreeMap<String, u64>) {
        for (name, bytes) in self.reports.remove(&link).unwrap_or_default() {
            self.stored.entry(name).and_modify(|sum| *sum -= u128::from(bytes));
        }
        for (name, &bytes) in &report {
            *self.stored.entry(name.clone()).or_default() += u128::from(bytes);
        }
        self.stored.retain(|_, sum| *sum > 0);
        if !report.is_empty() {
            self.reports.insert(link, report);
        }
    }

    /// Brings `over` up to date; true if it has changed.
    pub fn judge(&mut self, access: &Access) -> bool {
        let over = access.quotas().filter(|(name, grant)| {
            self.stored.get(*name).copied() >= grant.stored.map(u128::from)
        });
        let over: BTreeSet<String> = over.map(|(name, _)| name.clone()).collect();
        for client in over.difference(&self.over) {
            let bytes = self.stored.get(client);
            tracing::warn!(client, bytes, "has stored all that [access] allows it");
        }
        for client in self.over.difference(&over) {
            tracing::info!(client, "may store values again");
        }
        std::mem::replace(&mut self.over, over) != self.over
    }
}
