//! Cases for metaservers that commit by majority: the model checker's counterexamples, random
//! worlds of the simulator, and two single histories.

use tandem_metaserver::majority::{
    CHECK_TIMEOUT, MajorityInput, MajorityOptions, MajorityStore, Register,
};
use tandem_protocol::Machine;
use tandem_protocol::majority::{MetaserverId, Stamp, Term, Vote, VoterDisk, VoterDiskId};
use tandem_protocol::time::Time;
use tandem_sim::majority::steps::RegisterWorld;
use tandem_sim::majority::steps::VoterStep::*;
use tandem_sim::random::features::{Feature, Features};
use tandem_sim::{SimulationOptions, simulate};

/// The seeds of `random_worlds`.
const SEEDS: u64 = 16;

/// Short runs of servers, clients and metaservers that commit by majority.
pub fn random_worlds() -> Result<(), String> {
    let options = SimulationOptions {
        failovers: 20,
        with: Feature::Majority.into(),
        without: Features::ALL,
        hash: false,
        ..SimulationOptions::default()
    };
    let violation = (0..SEEDS).find_map(|seed| simulate(seed, options).violation);
    violation.map_or(Ok(()), |violation| Err(violation.to_string()))
}

/// Metaserver 2 may have had a committed batch on its lost disk, so its promise proves nothing.
pub fn promise_of_an_empty_disk() -> Result<(), String> {
    let mut register = Register::intact(MetaserverId(1), VoterDisk::empty(VoterDiskId(1)));
    let voters = [1, 2, 3].map(|id| (MetaserverId(id), VoterDiskId(id.into())));
    register.create(1, voters.into(), Default::default());
    let promise = Term { round: 1, process: 0 };
    register.start_term(promise);
    register.start_sync().ok_or("the promise needs a sync")?;
    register.on_synced();
    let vote =
        Vote { disk: VoterDiskId(9), promise, stamp: Stamp::default(), origin: None, counts: true };
    register.on_vote(MetaserverId(2), &vote, None, &Default::default());
    register.poll();
    match register.latest().stamp().term == promise {
        true => Err("a candidate has counted the promise of an empty disk".to_owned()),
        false => Ok(()),
    }
}

/// The silent metaservers may have the cluster's state.
pub fn first_starts_alone() -> Result<(), String> {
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
    match store.are_all_empty(now) {
        true => Err("metaserver 1 would create a snapshot without the others".to_owned()),
        false => Ok(()),
    }
}

/// The copy is a quorum by itself, and the original with metaserver 0.
pub fn clone_votes_twice() -> Result<(), String> {
    RegisterWorld::replay(
        "vote-same-disk",
        &[Propose(0, None), StartTerm(2, 2), Poll(2), HearSnapshot(1, 1, 3), HearVote(0, 1)],
    )
}

pub fn commits_alone() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn keeps_own_rows() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn higher_promise_ignored() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn late_batch_overwrites() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn no_write_back() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn no_joint_list() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn joint_needs_only_old() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn joint_needs_only_new() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn no_startup_check() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn check_asks_a_majority() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn check_skips_promise() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn check_asks_only_voters() -> Result<(), String> {
    RegisterWorld::replay(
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

pub fn most_batches_win() -> Result<(), String> {
    RegisterWorld::replay(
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
