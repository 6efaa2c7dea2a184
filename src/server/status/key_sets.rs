//! The condition of each key set, for the console and for the namespaces in `status`.

use tandem_protocol::message::Overview;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::status::SetStatus;
use tandem_protocol::types::ServerId;
use tandem_protocol::view::SetState;

use super::reachability::affects_most_sidecars;
use crate::status::{self, of_server};

/// The worst thing that is true of a key set. An earlier variant is worse.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum KeySetCondition {
    /// No key set has been created yet.
    Uninitialized,
    Lost,
    Unavailable,
    Damaged,
    /// It has lost acknowledged writes, and no administrator has accepted that.
    WritesLost,
    /// Most sidecars cannot reach its primary.
    Unreachable,
    ReadOnly,
    /// A replica is on a full server.
    Full,
    UnderReplicated,
    Healthy,
}

impl KeySetCondition {
    /// In the order of the key sets.
    #[must_use]
    pub fn of_all(overview: &Overview) -> Vec<KeySetCondition> {
        let sets = &overview.status.sets;
        let is_uninitialized = sets.iter().all(|it| it.state == SetState::Unborn);
        let damaged = status::integrity::failing_sets(overview);
        let read_only = status::read_only_sets(overview);
        let is_full =
            |id| of_server(&overview.spaces, id).is_some_and(|it| it.level == SpaceLevel::Hard);
        let is_unreachable = |id: ServerId| {
            let mut servers = overview.unreachable_servers.iter();
            servers.any(|it| it.worker.server == id && affects_most_sidecars(it))
        };
        let condition = |set: &SetStatus| {
            let configuration = set.configuration.as_ref();
            if is_uninitialized {
                KeySetCondition::Uninitialized
            } else if set.state == SetState::Lost {
                KeySetCondition::Lost
            } else if !status::is_available(overview, set) {
                KeySetCondition::Unavailable
            } else if damaged.binary_search(&set.set).is_ok() {
                KeySetCondition::Damaged
            } else if overview.losses.iter().any(|it| it.set == set.set && it.gone.is_some()) {
                KeySetCondition::WritesLost
            } else if configuration.is_some_and(|it| is_unreachable(it.primary.server)) {
                KeySetCondition::Unreachable
            } else if read_only.binary_search(&set.set).is_ok() {
                KeySetCondition::ReadOnly
            } else if configuration.is_some_and(|it| it.members().any(|it| is_full(it.server))) {
                KeySetCondition::Full
            } else if status::is_under_replicated(overview, set) {
                KeySetCondition::UnderReplicated
            } else {
                KeySetCondition::Healthy
            }
        };
        sets.iter().map(condition).collect()
    }

    /// The word on the page, which is also a CSS class.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            KeySetCondition::Uninitialized => "uninitialized",
            KeySetCondition::Lost => "lost",
            KeySetCondition::Unavailable => "unavailable",
            KeySetCondition::Damaged => "damaged",
            KeySetCondition::WritesLost => "incomplete",
            KeySetCondition::Unreachable => "unreachable",
            KeySetCondition::ReadOnly => "read-only",
            KeySetCondition::Full => "full",
            KeySetCondition::UnderReplicated => "under-replicated",
            KeySetCondition::Healthy => "healthy",
        }
    }

    /// Whether requests fail, or data was lost.
    #[must_use]
    pub fn is_critical(self) -> bool {
        !matches!(
            self,
            KeySetCondition::Uninitialized
                | KeySetCondition::UnderReplicated
                | KeySetCondition::Healthy
        )
    }
}
