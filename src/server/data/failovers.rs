//! The clients that wait to be notified of a failover (`ClusterRequest::AwaitFailover`, rule 24).
//!
//! A planned handover notifies no one: the old primary redirects its watches itself.

use std::collections::BTreeMap;

use tandem_protocol::types::{LinkId, ViewVersion};
use tandem_protocol::view::{SetEntry, SetState, View};

/// The pending long polls of one worker.
#[derive(Debug, Default)]
pub struct FailoverLongPolls {
    /// The version of the first view that showed the latest failover. Before this worker has seen
    /// one, it is the version of its first view.
    latest: ViewVersion,
    /// The request id on each link. A newer poll replaces an older one.
    waiting: BTreeMap<LinkId, u64>,
}

impl FailoverLongPolls {
    pub fn new(first: &View) -> FailoverLongPolls {
        FailoverLongPolls { latest: first.version, waiting: BTreeMap::new() }
    }

    /// Holds the poll of a client that knows the view `known`. Returns false if the client may
    /// already have missed a failover, and must be answered now.
    pub fn hold(&mut self, link: LinkId, request: u64, known: ViewVersion) -> bool {
        let is_current = known >= self.latest;
        if is_current {
            self.waiting.insert(link, request);
        }
        is_current
    }

    pub fn forget_link(&mut self, link: LinkId) {
        self.waiting.remove(&link);
    }

    /// The view changed. Returns the polls to answer with the new one.
    pub fn on_view(&mut self, old: &View, new: &View) -> BTreeMap<LinkId, u64> {
        let is_first = old.sets.is_empty();
        if !is_first && !old.sets.iter().zip(&new.sets).any(|(old, new)| has_failed(old, new)) {
            return BTreeMap::new();
        }
        self.latest = new.version;
        std::mem::take(&mut self.waiting)
    }
}

/// Whether a key set has lost its primary, or all of its replicas, between two views.
fn has_failed(old: &SetEntry, new: &SetEntry) -> bool {
    let Some((before, after)) = old.configuration.as_ref().zip(new.configuration.as_ref()) else {
        return false;
    };
    // Between two views that are several epochs apart, a failed primary may have rejoined.
    let is_handover = after.contains(before.primary) && after.epoch == before.epoch.next();
    before.primary != after.primary && !is_handover
        || new.state == SetState::Lost && old.state != SetState::Lost
}

#[cfg(test)]
mod tests {
    //! Goal: a poll is answered after a failover, and only then.
    //! Method: a sequence of views of one key set.

    use tandem_protocol::types::ClusterId;
    use tandem_replication::worker::harness::configuration;

    use super::*;

    fn view(version: u64, primary: u16, secondaries: &[u16]) -> View {
        let mut view = View::unborn(ClusterId::default(), 1);
        view.version = ViewVersion(version);
        view.sets[0].configuration = Some(configuration(version, primary, secondaries));
        view
    }

    #[test]
    fn only_a_failover_answers_a_poll() {
        let views = [view(1, 1, &[2]), view(2, 1, &[2, 3]), view(3, 2, &[1, 3]), view(4, 3, &[1])];
        let mut waiters = FailoverLongPolls::new(&views[0]);
        assert!(waiters.hold(LinkId(1), 7, ViewVersion(1)));
        let answered: Vec<_> = views.windows(2).map(|it| waiters.on_view(&it[0], &it[1])).collect();
        assert_eq!(answered, [[].into(), [].into(), [(LinkId(1), 7)].into()]);
        assert!(!waiters.hold(LinkId(2), 7, ViewVersion(3)), "this client missed the failover");
        assert!(waiters.hold(LinkId(2), 7, ViewVersion(4)));
    }
}
