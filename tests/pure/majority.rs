//! Goal: metaservers that commit by majority keep every committed batch (rule 64).
//! Method: the model checker's counterexamples for the planted bugs, and two single histories.

use tandem_metaserver::majority::{
    CHECK_TIMEOUT, MajorityInput, MajorityOptions, MajorityStore, Register,
};
use tandem_protocol::Machine;
use tandem_protocol::majority::{MetaserverId, Stamp, Term, Vote, VoterDisk, VoterDiskId};
use tandem_protocol::time::Time;
use tandem_sim::majority::steps::RegisterWorld;
use tandem_sim::majority::steps::VoterStep::{self, *};

/// Metaserver 2 may have had a committed batch on its lost disk, so its promise proves nothing.
#[test]
fn the_promise_of_an_empty_disk_does_not_count() {
    let mut register = Register::intact(MetaserverId(1), VoterDisk::empty(VoterDiskId(1)));
    let voters = [1, 2, 3].map(|id| (MetaserverId(id), VoterDiskId(id.into())));
    register.create(1, voters.into(), Default::default());
    let promise = Term { round: 1, process: 0 };
    register.start_term(promise);
    register.start_sync().expect("the promise needs a sync");
    register.on_synced();
    let vote =
        Vote { disk: VoterDiskId(9), promise, stamp: Stamp::default(), origin: None, counts: true };
    register.on_vote(MetaserverId(2), &vote, None, &Default::default());
    register.poll();
    assert_ne!(register.latest().stamp().term, promise);
}

/// The silent metaservers may have the cluster's state.
#[test]
fn the_first_metaserver_creates_nothing_alone() {
    let options = MajorityOptions {
        id: MetaserverId::FIRST,
        listed: [1, 2, 3].map(MetaserverId).into(),
        process: Default::default(),
        random: 1,
        is_disk_intact: false,
    };
    let mut store = MajorityStore::new(options, VoterDisk::empty(VoterDiskId(1)), Time(0));
    let now = Time(0) + CHECK_TIMEOUT;
    store.handle(now, MajorityInput::Tick, &mut Vec::new());
    assert!(!store.are_all_empty(now));
}

/// The copy is a quorum by itself, and the original with metaserver 0.
#[test]
fn a_copied_disk_has_no_second_vote() {
    replay(
        "vote-same-disk",
        &[Propose(0, None), StartTerm(2, 2), Poll(2), HearSnapshot(1, 1, 3), HearVote(0, 1)],
    )
}

#[test]
fn a_batch_on_one_disk_is_not_committed() {
    replay(
        "vote-takeovers",
        &[
            Propose(0, None),
            StartTerm(1, 2),
            HearPromise(2, 2),
            HearVote(1, 2),
            Poll(1),
            HearSnapshot(0, 2, 3),
            HearVote(1, 0),
        ],
    )
}

#[test]
fn a_candidate_adopts_a_later_snapshot() {
    replay(
        "vote-takeovers",
        &[
            Propose(0, None),
            StartTerm(1, 2),
            HearSnapshot(2, 1, 3),
            HearVote(0, 2),
            HearPromise(0, 2),
            HearVote(1, 0),
            Poll(1),
            HearSnapshot(0, 2, 3),
            HearVote(1, 0),
        ],
    )
}

#[test]
fn a_vote_with_a_higher_promise_does_not_count() {
    replay(
        "vote-takeovers",
        &[
            Propose(0, None),
            StartTerm(1, 2),
            StartTerm(2, 3),
            HearVote(1, 2),
            HearSnapshot(2, 1, 3),
            HearVote(0, 2),
            HearSnapshot(0, 2, 3),
            HearVote(1, 0),
        ],
    )
}

#[test]
fn a_delayed_snapshot_replaces_no_later_one() {
    replay(
        "vote-takeovers",
        &[
            Propose(0, None),
            StartTerm(1, 2),
            HearSnapshot(2, 1, 3),
            HearVote(0, 2),
            HearPromise(0, 2),
            HearSnapshot(0, 1, 2),
            HearVote(1, 0),
            Poll(1),
            HearSnapshot(0, 2, 3),
            HearVote(1, 0),
        ],
    )
}

#[test]
fn a_candidate_writes_its_snapshot_in_its_own_term() {
    replay(
        "vote-takeovers",
        &[
            Propose(0, None),
            StartTerm(0, 2),
            HearPromise(1, 2),
            HearVote(0, 1),
            Poll(0),
            StartTerm(1, 3),
            HearPromise(2, 3),
            HearVote(1, 2),
            Poll(1),
        ],
    )
}

#[test]
fn voters_change_through_a_joint_list() {
    replay(
        "vote-grow",
        &[
            Propose(0, Some(1)),
            HearSnapshot(1, 1, 3),
            HearVote(0, 1),
            Propose(0, Some(0)),
            StartTerm(1, 2),
            Poll(1),
            HearSnapshot(2, 1, 4),
            HearVote(0, 2),
        ],
    )
}

#[test]
fn a_joint_list_needs_the_new_voters() {
    replay(
        "vote-grow",
        &[
            Propose(0, Some(1)),
            HearSnapshot(1, 1, 3),
            StartTerm(1, 2),
            HearPromise(0, 2),
            HearVote(1, 0),
            Poll(1),
            HearSnapshot(0, 2, 4),
            HearVote(1, 0),
            StartTerm(0, 3),
            Poll(0),
            Propose(1, None),
        ],
    )
}

#[test]
fn a_joint_list_needs_the_old_voters() {
    replay(
        "vote-shrink",
        &[
            Propose(0, Some(0)),
            StartTerm(1, 2),
            HearPromise(2, 2),
            HearVote(1, 2),
            Poll(1),
            HearSnapshot(0, 2, 3),
            HearVote(1, 0),
        ],
    )
}

#[test]
fn a_restarted_voter_checks_its_disk() {
    replay(
        "vote-rollback",
        &[
            Propose(0, None),
            StartTerm(1, 2),
            HearPromise(2, 2),
            HearVote(1, 2),
            Poll(1),
            HearSnapshot(2, 2, 3),
            HearVote(1, 2),
            Restart(1),
            HearSnapshot(1, 1, 3),
            HearVote(0, 1),
        ],
    )
}

#[test]
fn the_check_asks_more_than_a_majority() {
    replay(
        "vote-rollback",
        &[
            Propose(0, None),
            StartTerm(1, 2),
            HearSnapshot(2, 1, 3),
            HearVote(0, 2),
            Restart(0),
            HearVote(0, 1),
            HearVote(1, 0),
            Poll(1),
            HearSnapshot(0, 2, 3),
            HearVote(1, 0),
        ],
    )
}

#[test]
fn the_check_recovers_the_promise() {
    replay(
        "vote-rollback",
        &[
            Propose(0, None),
            StartTerm(1, 2),
            HearPromise(2, 2),
            HearVote(1, 2),
            Restart(2),
            HearSnapshot(2, 1, 3),
            HearVote(2, 0),
            HearVote(2, 1),
            HearVote(0, 2),
            Poll(1),
            HearSnapshot(0, 2, 3),
            HearVote(1, 0),
        ],
    )
}

#[test]
fn the_check_asks_more_than_the_known_voters() {
    replay(
        "vote-back-change",
        &[
            HearSnapshot(3, 1, 2),
            StartTerm(3, 2),
            HearPromise(1, 2),
            HearVote(3, 1),
            Restart(1),
            HearVote(1, 0),
            Propose(0, Some(0)),
            HearVote(1, 2),
            HearSnapshot(1, 1, 3),
            HearVote(0, 1),
            HearPromise(2, 2),
            HearVote(3, 2),
            Poll(3),
            HearSnapshot(0, 2, 3),
            HearSnapshot(1, 2, 3),
            HearVote(3, 0),
            HearVote(3, 1),
        ],
    )
}

#[test]
fn the_latest_term_wins_over_more_batches() {
    replay(
        "vote-four-terms",
        &[
            Propose(0, None),
            StartTerm(0, 2),
            HearPromise(1, 2),
            HearVote(0, 1),
            Poll(0),
            StartTerm(0, 4),
            StartTerm(1, 3),
            HearPromise(2, 3),
            HearVote(1, 2),
            Poll(1),
            HearSnapshot(2, 3, 3),
            HearVote(1, 2),
            HearPromise(1, 4),
            HearVote(0, 1),
            Poll(0),
            HearSnapshot(1, 4, 5),
            HearVote(0, 1),
        ],
    )
}

fn replay(world: &str, steps: &[VoterStep]) {
    assert_eq!(RegisterWorld::replay(world, steps), Ok(()));
}
