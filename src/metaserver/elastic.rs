//! What `[elastic]` says, what is known of the load, and the log of decisions (rule 26).
//!
//! `scaling` and `balance` decide. They change targets only, and nothing here is durable: after a
//! restart the load is measured again, and the targets tell which servers are spares.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tandem_protocol::message::{Choice, Decision, ElasticReport, Load};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Member, ServerId};

use super::MetaServer;
use crate::effect::MetaNote;

/// A key set without a report for this long has no load.
const LOAD_LASTS: Span = Span::from_millis(2_500);

/// Decisions that are kept for `status`.
const DECISIONS_MAX: usize = 16;

/// What the metaserver remembers for these decisions.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct ElasticState {
    /// The weight of each key set with requests, and when it was reported.
    loads: BTreeMap<KeySet, (u64, Time)>,
    pub(super) spares: BTreeSet<ServerId>,
    /// Shares and load are evened out now, until nothing is left to move.
    pub(super) rebalances: bool,
    /// That moves no key set for its load: no administrator has asked, and this is a dry run.
    pub(super) only_shares: bool,
    pub(super) no_room: Lasting,
    pub(super) high: Lasting,
    pub(super) low: Lasting,
    pub(super) uneven: Lasting,
    decisions: VecDeque<(Time, Decision)>,
}

/// Since when a condition holds.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Lasting(Option<Time>);

impl Lasting {
    /// Notes whether it holds now. True once each time that it has held for `hold`.
    pub(super) fn is_due(&mut self, now: Time, holds: bool, hold: Span) -> bool {
        self.0 = holds.then(|| self.0.unwrap_or(now));
        self.0.take_if(|since| now.since(*since) >= hold).is_some()
    }
}

impl ElasticState {
    pub(super) fn load_of(&self, set: KeySet) -> u64 {
        self.loads.get(&set).map_or(0, |it| it.0)
    }

    pub(super) fn forget_loads(&mut self, now: Time) {
        self.loads.retain(|_, (_, at)| now.since(*at) < LOAD_LASTS);
    }
}

impl MetaServer {
    pub(super) fn on_load(&mut self, now: Time, member: Member, loads: &[(KeySet, Load)]) -> bool {
        for &(set, load) in loads {
            if self.ledger.configuration(set).is_some_and(|it| it.primary == member) {
                self.elastic.loads.insert(set, (load.weight(), now));
            }
        }
        false
    }

    /// The load of each server that has some, once all key sets have their preferred primaries.
    pub(super) fn loads(&self) -> BTreeMap<ServerId, u64> {
        let mut loads = BTreeMap::new();
        for (&set, &(load, _)) in &self.elastic.loads {
            if let Some(&server) = self.ledger.set(set).and_then(|row| row.target.first()) {
                *loads.entry(server).or_default() += load;
            }
        }
        loads
    }

    /// Logs a decision, and keeps it for `status`.
    pub(super) fn record(&mut self, now: Time, choice: Choice, is_dry: bool) {
        let decision = Decision { choice, is_dry };
        let decisions = &mut self.elastic.decisions;
        if is_dry && decisions.back().is_some_and(|it| it.1 == decision) {
            return;
        }
        if decisions.len() == DECISIONS_MAX {
            decisions.pop_front();
        }
        decisions.push_back((now, decision));
        self.note(MetaNote::Decided { decision });
    }

    pub(super) fn elastic_report(&self, now: Time) -> ElasticReport {
        let decisions = self.elastic.decisions.iter();
        ElasticReport {
            loads: self.loads().into_iter().collect(),
            spares: self.elastic.spares.iter().copied().collect(),
            decisions: decisions.map(|&(at, decision)| (now.since(at), decision)).collect(),
        }
    }
}
