//! Decides when a newly started server has received its replicas, for `/readyz`.
//!
//! Only the metaserver knows the placement. A server therefore waits for every key set that is
//! short of replicas and has none here, and gives up when nothing is copied to it. The warm-up
//! never starts again, so the failure of another server does not make this one unready.

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Member;
use tandem_protocol::view::{SetState, View};

/// After this long without a resync, the missing replicas are assumed to belong on other servers.
const QUIET: Span = Span::from_millis(5_000);

/// The key sets that have fewer than `replicas` live replicas, and none on `member`.
pub fn awaited(view: &View, member: Member, replicas: usize) -> usize {
    let kept = view.sets.iter().filter(|it| it.state != SetState::Lost);
    kept.filter_map(|it| it.configuration.as_ref())
        .filter(|it| !it.contains(member))
        .filter(|it| it.members().filter(|&other| !view.is_dead(other)).count() < replicas)
        .count()
}

/// The progress of a warm-up.
#[derive(Default)]
pub struct Warmup {
    /// The number of awaited key sets, and when progress was last seen.
    last: Option<(usize, Time)>,
    is_over: bool,
}

impl Warmup {
    /// Takes a sample. `is_pending` means that a resync is in progress, or that no resync can start
    /// because the metaserver is unreachable.
    pub fn sample(&mut self, now: Time, awaited: usize, is_pending: bool) {
        let unchanged = self.last.filter(|&(before, _)| before == awaited && !is_pending);
        let since = unchanged.map_or(now, |(_, since)| since);
        self.last = Some((awaited, since));
        self.is_over |= awaited == 0 || now.since(since) >= QUIET;
    }

    pub fn is_over(&self) -> bool {
        self.is_over
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a warm-up lasts while replicas arrive, and always ends once they do not.
    //! Method: hand-built views, and samples on a simulated clock.

    use tandem_protocol::types::ClusterId;
    use tandem_replication::worker::harness::configuration;

    use super::*;

    #[test]
    fn only_short_key_sets_without_this_server_are_awaited() {
        let mut view = View::unborn(ClusterId::default(), 4);
        let own = configuration(1, 1, &[]);
        let member = own.primary;
        view.sets[0].configuration = Some(own);
        view.sets[1].configuration = Some(configuration(1, 2, &[]));
        view.sets[2].configuration = Some(configuration(1, 3, &[2]));
        assert_eq!(awaited(&view, member, 2), 1);
        view.dead.push(configuration(1, 3, &[]).primary);
        assert_eq!(awaited(&view, member, 2), 2);
        view.sets[2].state = SetState::Lost;
        assert_eq!(awaited(&view, member, 2), 1);
    }

    #[test]
    fn a_warmup_ends_with_the_last_replica_or_when_none_arrives() {
        let run = |samples: &[(u64, usize, bool)]| {
            let mut warmup = Warmup::default();
            for &(seconds, awaited, is_pending) in samples {
                warmup.sample(Time(0) + Span::from_millis(seconds * 1_000), awaited, is_pending);
            }
            warmup.is_over()
        };
        assert!(!run(&[(0, 9, false), (60, 9, true), (64, 9, false), (68, 8, false)]));
        assert!(run(&[(0, 9, true), (5, 9, false)]));
        assert!(run(&[(0, 9, true), (1, 0, false), (2, 9, true)]), "it never starts again");
    }
}
