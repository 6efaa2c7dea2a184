//! How fast a primary commits while a throttled learner works off its backlog (rule 60).
//!
//! A backlog can take longer than a client's timeout, so commits do not wait for all of it. They
//! advance by one op for every two that the learner accepts, until the learner has caught up.

use tandem_protocol::types::Op;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub(super) struct CommitPace(Option<BacklogStart>);

/// The positions of the primary and the learner when commits began to wait.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct BacklogStart {
    committed: Op,
    accepted: Op,
}

impl BacklogStart {
    fn limit(self, accepted: Op) -> Op {
        Op(self.committed.0 + accepted.0.saturating_sub(self.accepted.0) / 2)
    }
}

impl CommitPace {
    /// The last op that may commit. Unless `must_wait`, there is a limit only until the end of a
    /// backlog for which commits are waiting already.
    pub(super) fn limit(&mut self, committed: Op, accepted: Op, must_wait: bool) -> Option<Op> {
        // Commits pass the limit while the learner is silent or stalled.
        let current = self.0.filter(|start| start.limit(accepted) >= committed);
        let start = current.or(must_wait.then_some(BacklogStart { committed, accepted }));
        self.0 = start.filter(|start| start.limit(accepted) > accepted);
        self.0.map(|start| start.limit(accepted)).or(must_wait.then_some(accepted))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: commits continue while a learner works off its backlog, and the learner catches up.
    //! Method: a primary that commits up to each limit.

    use super::*;

    #[test]
    fn commits_advance_at_half_the_rate_of_a_learner_with_a_backlog() {
        let (mut pace, mut committed) = (CommitPace::default(), Op(100));
        let limits = [0, 2, 100, 198, 200, 210].map(|accepted| {
            committed = pace.limit(committed, Op(accepted), true).expect("commits wait");
            committed.0
        });
        assert_eq!(limits, [100, 101, 150, 199, 200, 210]);
    }

    #[test]
    fn a_backlog_is_worked_off_completely_and_a_small_one_delays_nothing() {
        let mut pace = CommitPace::default();
        assert_eq!(pace.limit(Op(10), Op(0), false), None);
        assert_eq!(pace.limit(Op(100), Op(0), true), Some(Op(100)));
        assert_eq!(pace.limit(Op(100), Op(190), false), Some(Op(195)));
        assert_eq!(pace.limit(Op(195), Op(200), false), None);
    }

    #[test]
    fn commits_during_a_stall_add_to_the_backlog() {
        let mut pace = CommitPace::default();
        pace.limit(Op(100), Op(0), true);
        assert_eq!(
            [0, 2].map(|it| pace.limit(Op(500), Op(it), true)),
            [500, 501].map(|it| Some(Op(it)))
        );
    }
}
