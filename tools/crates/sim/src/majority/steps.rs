//! A small world of `Register`s whose steps can be enumerated.
//!
//! It has no clock. Any metaserver can start a term at any time, also a lower one than a running
//! term. Every promise and snapshot that ever existed can reach any metaserver at any later step,
//! which covers lost, repeated, delayed and relayed reports. A vote is counted while it is current,
//! and a candidate acts on it in a later step, which covers delayed votes. A sync is part of the
//! step that causes it, because nobody learns of a change before. A crash is a process that takes
//! no step.

use std::collections::BTreeSet;
use std::rc::Rc;

use tandem_metaserver::majority::{Register, TermEvent};
use tandem_protocol::majority::{
    MetaserverId, RowSnapshot, Stamp, Term, Vote, VoterDisk, VoterDiskId, VoterList, Voters,
    VotersVersion,
};

use super::history::{TermHistory, append};

const THREE: &[u8] = &[0, 1, 2];

/// The bounds of a world. At first, metaserver 0 is active in term 1, and all voters have its rows.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct MajoritySpec {
    pub name: &'static str,
    pub about: &'static str,
    /// The world is too large to be explored by default.
    pub deep: bool,
    disks: u8,
    voters: &'static [u8],
    terms: u8,
    batches: u8,
    /// The lists to which the voters may change.
    targets: &'static [&'static [u8]],
    /// One of these restarts once.
    faulty: &'static [u8],
    /// It keeps its disk, and may give up its startup check. Otherwise the disk is rolled back.
    is_intact: bool,
    /// It restarts on a copy of this metaserver's disk instead, and may give up its check.
    copy_of: Option<u8>,
    /// Metaservers 1 and 2 start as voters with the same disk ID, as version 0.2.0 allowed.
    has_repeated_disk: bool,
}

const BASE: MajoritySpec = MajoritySpec {
    name: "",
    about: "",
    deep: false,
    disks: 3,
    voters: THREE,
    terms: 3,
    batches: 2,
    targets: &[],
    faulty: &[],
    is_intact: false,
    copy_of: None,
    has_repeated_disk: false,
};

pub const WORLDS: &[MajoritySpec] = &[
    MajoritySpec {
        name: "vote-takeovers",
        about: "3 voters, 3 terms, 3 batches",
        batches: 3,
        ..BASE
    },
    MajoritySpec {
        name: "vote-grow",
        about: "1 voter becomes 3, or another 1; 3 terms, 3 batches",
        voters: &[0],
        batches: 3,
        targets: &[THREE, &[1]],
        ..BASE
    },
    MajoritySpec {
        name: "vote-shrink",
        about: "3 voters become 1; 3 terms, 2 batches",
        targets: &[&[0], &[2]],
        ..BASE
    },
    MajoritySpec {
        name: "vote-replace",
        about: "a fourth disk replaces one that still runs; 2 terms, 3 batches",
        disks: 4,
        terms: 2,
        batches: 3,
        targets: &[&[0, 1, 3], &[1, 2, 3]],
        ..BASE
    },
    MajoritySpec {
        name: "vote-restart",
        about: "a voter restarts, and may give up its check; 2 terms, 2 batches",
        terms: 2,
        faulty: THREE,
        is_intact: true,
        ..BASE
    },
    MajoritySpec {
        name: "vote-rollback",
        about: "a disk is rolled back; 2 terms, 2 batches",
        terms: 2,
        faulty: THREE,
        ..BASE
    },
    MajoritySpec {
        name: "vote-rollback-3",
        about: "a disk is rolled back; 3 terms, 1 batch",
        batches: 1,
        faulty: &[0, 1],
        ..BASE
    },
    MajoritySpec {
        name: "vote-back-change",
        about: "a disk is rolled back while another is replaced; 2 terms, 2 batches",
        disks: 4,
        terms: 2,
        targets: &[&[0, 1, 3]],
        faulty: &[1],
        ..BASE
    },
    MajoritySpec {
        name: "vote-clone",
        about: "a voter restarts on a copy of another one's disk, and joins; 2 terms, 3 batches",
        terms: 2,
        batches: 3,
        targets: &[THREE],
        faulty: &[2],
        copy_of: Some(1),
        ..BASE
    },
    MajoritySpec {
        name: "vote-same-disk",
        about: "2 of 3 voters have the same disk ID; 3 terms, 1 batch",
        batches: 1,
        has_repeated_disk: true,
        ..BASE
    },
    MajoritySpec {
        name: "vote-four-terms",
        about: "3 voters, 4 terms, 1 batch",
        terms: 4,
        batches: 1,
        ..BASE
    },
    MajoritySpec {
        name: "vote-five",
        about: "5 voters, 2 terms, 2 batches",
        deep: true,
        disks: 5,
        voters: &[0, 1, 2, 3, 4],
        terms: 2,
        ..BASE
    },
];

/// A step. The first number is the metaserver that takes it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum VoterStep {
    /// Starts the term with this round.
    StartTerm(u8, u8),
    /// Hears that some metaserver has promised this round.
    HearPromise(u8, u8),
    /// Receives the snapshot with this round and batch.
    HearSnapshot(u8, u8, u8),
    /// Receives the current vote of this metaserver, without its snapshot.
    HearVote(u8, u8),
    /// A candidate acts on the promises that it has counted.
    Poll(u8),
    /// Writes a batch, and starts the change to this target, if any.
    Propose(u8, Option<u8>),
    Restart(u8),
    GiveUpCheck(u8),
}

/// A state of a world.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct RegisterWorld {
    spec: &'static MajoritySpec,
    registers: Vec<Rc<Register>>,
    /// The snapshots that were ever written, ordered by stamp.
    snapshots: Rc<Vec<RowSnapshot>>,
    started: BTreeSet<u8>,
    batches_left: u8,
    has_restarted: bool,
    history: Rc<TermHistory>,
    pub violation: Option<String>,
}

fn term(round: u8) -> Term {
    Term { round: round.into(), process: 0 }
}

fn list(ids: &[u8], disk_of: impl Fn(u8) -> VoterDiskId) -> VoterList {
    ids.iter().map(|&id| (MetaserverId(id.into()), disk_of(id))).collect()
}

impl RegisterWorld {
    #[must_use]
    pub fn begin(spec: &'static MajoritySpec) -> RegisterWorld {
        let version = VotersVersion { origin: 1, changes: 0 };
        let disk_of =
            |id: u8| VoterDiskId(if spec.has_repeated_disk { id.min(1) } else { id }.into());
        let voters = Voters { version, current: list(spec.voters, disk_of), next: None };
        let stamp = Stamp { term: Term::default(), batch: 1 };
        let snapshot = Some(RowSnapshot { stamp, voters, rows: Default::default() });
        let register = |id: u8| {
            let snapshot = snapshot.clone().filter(|_| spec.voters.contains(&id));
            let disk = VoterDisk { snapshot, ..VoterDisk::empty(disk_of(id)) };
            Rc::new(Register::intact(MetaserverId(id.into()), disk))
        };
        let mut world = RegisterWorld {
            spec,
            registers: (0..spec.disks).map(register).collect(),
            snapshots: Rc::default(),
            started: BTreeSet::new(),
            batches_left: spec.batches,
            has_restarted: false,
            history: Rc::default(),
            violation: None,
        };
        world.apply(VoterStep::StartTerm(0, 1));
        for _phase in 0..2 {
            for &voter in &spec.voters[1..] {
                world.apply(VoterStep::HearPromise(voter, 1));
                world.apply(VoterStep::HearSnapshot(voter, 1, 2));
                world.apply(VoterStep::HearVote(0, voter));
            }
            world.apply(VoterStep::Poll(0));
        }
        world
    }

    /// Whether all terms have become active and all batches have committed, after the restart. This
    /// shows that a world is not vacuous.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.history.terms() == usize::from(self.spec.terms)
            && self.history.batches() == usize::from(self.spec.batches)
            && (self.has_restarted || self.spec.faulty.is_empty())
    }

    /// These metaservers with the disks that they have now.
    fn list(&self, ids: &[u8]) -> VoterList {
        list(ids, |id| self.registers[usize::from(id)].latest().id)
    }

    /// The steps that are possible. Some change nothing.
    #[must_use]
    pub fn enabled(&self) -> Vec<VoterStep> {
        let mut steps = Vec::new();
        for (index, register) in (0..).zip(&self.registers) {
            let (vote, disk) = (register.vote(), register.latest());
            for round in (1..=self.spec.terms).filter(|&round| term(round) > vote.promise) {
                if self.started.contains(&round) {
                    steps.push(VoterStep::HearPromise(index, round));
                } else if vote.counts && disk.snapshot.is_some() {
                    steps.push(VoterStep::StartTerm(index, round));
                }
            }
            steps.extend(self.snapshots.iter().filter(|it| it.stamp != vote.stamp).map(|it| {
                VoterStep::HearSnapshot(index, it.stamp.term.round as u8, it.stamp.batch as u8)
            }));
            if register.own_term().is_some() || !vote.counts {
                let others = (0..self.spec.disks).filter(|&other| other != index);
                steps.extend(others.map(|other| VoterStep::HearVote(index, other)));
            }
            steps.extend(is_preparing(register).then_some(VoterStep::Poll(index)));
            if let Some(voters) =
                disk.voters().filter(|_| register.can_propose() && self.batches_left > 0)
            {
                let targets = (0..).zip(self.spec.targets);
                let changes =
                    targets.filter(|it| voters.next.is_none() && self.list(it.1) != voters.current);
                steps.extend(changes.map(|(target, _)| VoterStep::Propose(index, Some(target))));
                let is_plain_batch_needed = self.spec.targets.is_empty()
                    || self.spec.copy_of.is_some()
                    || voters.next.is_some();
                steps.extend(is_plain_batch_needed.then_some(VoterStep::Propose(index, None)));
            }
            if self.spec.faulty.contains(&index) && !self.has_restarted {
                steps.push(VoterStep::Restart(index));
            }
            if (self.spec.is_intact || self.spec.copy_of.is_some()) && !vote.counts {
                steps.push(VoterStep::GiveUpCheck(index));
            }
        }
        steps
    }

    /// Takes a step of `enabled`.
    pub fn apply(&mut self, step: VoterStep) {
        use VoterStep::*;
        let (StartTerm(index, _)
        | HearPromise(index, _)
        | HearSnapshot(index, ..)
        | HearVote(index, _)
        | Poll(index)
        | Propose(index, _)
        | Restart(index)
        | GiveUpCheck(index)) = step;
        let mut register = Register::clone(&self.registers[usize::from(index)]);
        match step {
            StartTerm(_, round) => {
                self.started.insert(round);
                register.start_term(term(round));
            }
            HearPromise(_, round) => hear_anonymous(&mut register, term(round), None),
            HearSnapshot(_, round, batch) => {
                let stamp = Stamp { term: term(round), batch: batch.into() };
                let snapshot = self.snapshots.iter().find(|it| it.stamp == stamp);
                hear_anonymous(&mut register, stamp.term, snapshot.cloned());
            }
            HearVote(_, other) => {
                let vote = self.registers[usize::from(other)].vote();
                register.on_vote(MetaserverId(other.into()), &vote, None, &BTreeSet::new());
            }
            Poll(_) => self.poll(&mut register),
            Propose(_, target) => {
                self.batches_left -= 1;
                let (disk, term) = (register.latest(), register.own_term().expect("it is active"));
                let rows = append(&disk.snapshot.as_ref().expect("it is active").rows, term);
                register.propose(
                    rows.into(),
                    target.map(|it| self.list(self.spec.targets[usize::from(it)])),
                );
            }
            Restart(_) => {
                self.has_restarted = true;
                // The oldest image is the worst one, because the check only takes maxima.
                let image = match self.spec.copy_of {
                    Some(other) => self.registers[usize::from(other)].latest().clone(),
                    None if self.spec.is_intact => register.latest().clone(),
                    None => RegisterWorld::begin(self.spec).registers[usize::from(index)]
                        .latest()
                        .clone(),
                };
                let listed = (0..self.spec.disks).map(|it| MetaserverId(it.into())).collect();
                register = Register::unchecked(MetaserverId(index.into()), image, listed);
            }
            GiveUpCheck(_) => register.end_check(),
        }
        if register.start_sync().is_some() {
            register.on_synced();
        }
        // An early commit is the worst case, and a later one changes nothing else.
        if !is_preparing(&register) {
            self.poll(&mut register);
        }
        if let Some(snapshot) =
            register.latest().snapshot.as_ref().filter(|it| it.stamp.term.round > 0)
            && let Err(place) = self.snapshots.binary_search_by_key(&snapshot.stamp, |it| it.stamp)
        {
            Rc::make_mut(&mut self.snapshots).insert(place, snapshot.clone());
        }
        self.registers[usize::from(index)] = Rc::new(register);
    }

    fn poll(&mut self, register: &mut Register) {
        if let Some(TermEvent::Activated | TermEvent::Committed) = register.poll()
            && let Some((term, snapshot)) =
                register.own_term().zip(register.latest().snapshot.as_ref())
        {
            self.violation =
                Rc::make_mut(&mut self.history).on_committed(term, &snapshot.rows).err();
        }
    }

    /// Takes those of `steps` that are possible, and returns the first violation.
    pub fn replay(name: &str, steps: &[VoterStep]) -> Result<(), String> {
        let spec = WORLDS.iter().find(|spec| spec.name == name).expect("it is one of the worlds");
        let mut world = RegisterWorld::begin(spec);
        for &step in steps {
            if world.violation.is_none() && world.enabled().contains(&step) {
                world.apply(step);
            }
        }
        world.violation.map_or(Ok(()), Err)
    }
}

fn is_preparing(register: &Register) -> bool {
    let disk = register.latest();
    register.own_term().is_some_and(|term| term == disk.promise && term != disk.stamp().term)
}

/// A report whose vote counts for nobody, and completes no startup check.
fn hear_anonymous(register: &mut Register, promise: Term, snapshot: Option<RowSnapshot>) {
    let stamp = Stamp { term: term(u8::MAX), batch: 0 };
    let vote = Vote { disk: VoterDiskId(u64::MAX), promise, stamp, origin: None, counts: false };
    register.on_vote(MetaserverId(u16::MAX), &vote, snapshot, &BTreeSet::new());
}
