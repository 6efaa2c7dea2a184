//! The settings of a transaction world: what its clients do, and which faults may happen.
//!
//! In every world, any message may be lost, delayed or duplicated, and any coordinator may crash
//! at any step.

use std::fmt;

use tandem_protocol::mutants::Mutant;

use super::keys::{Keys, SetId};

/// The maximum number of attempts in a world.
pub const ATTEMPTS_MAX: usize = 4;

/// An attempt of a transaction, by its index in [`TransactionSpec::programs`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct AttemptId(u8);

impl AttemptId {
    pub const ALL: [AttemptId; ATTEMPTS_MAX] =
        [AttemptId(0), AttemptId(1), AttemptId(2), AttemptId(3)];

    #[must_use]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// The number in the attempt's name, which starts at 1.
    #[must_use]
    pub fn number(self) -> u8 {
        self.0 + 1
    }
}

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "T{}", self.number())
    }
}

/// What one attempt does. It returns the old values of all its keys, including those that it
/// writes. If they are all in one key set, it is an ordinary write.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    pub writes: Keys,
    /// Keys that are only read.
    pub reads: Keys,
    /// The condition: these keys must exist.
    pub requires: Keys,
    /// Whether this is the retry of the previous attempt, and runs only if that has aborted. It
    /// may regard any of its participants as contended (rule 37).
    pub is_retry: bool,
    /// Whether its intent has one part for each key of key set A (rule 61).
    pub is_staged: bool,
}

/// The part that a key set plays in an attempt.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Role {
    Standalone,
    Prepare,
    Commit,
}

impl Program {
    #[must_use]
    pub fn keys(self) -> Keys {
        self.writes.union(self.reads).union(self.requires)
    }

    /// The highest-numbered key set (rule 36).
    #[must_use]
    pub fn record_set(self) -> SetId {
        self.keys().sets().next_back().expect("a program has keys")
    }

    /// The keys in all other key sets.
    #[must_use]
    pub fn participant_keys(self) -> Keys {
        self.keys().without(self.record_set().keys())
    }

    #[must_use]
    pub fn has_parts_in(self, set: SetId) -> bool {
        self.is_staged && set == SetId::A
    }

    #[must_use]
    pub fn role(self, set: SetId) -> Role {
        if set != self.record_set() {
            Role::Prepare
        } else if self.participant_keys() == Keys::NONE {
            Role::Standalone
        } else {
            Role::Commit
        }
    }
}

/// How the keys of a read are read (rule 37).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReadKind {
    /// By a `get`, a read-only batch or a read-only transaction, depending on the keys.
    Atomic,
    /// By a `get` of one key at a secondary.
    Follower,
    /// By one page of a scan, which is not a snapshot.
    Scan,
}

/// How often each kind of fault may still happen, each time in any key set.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct FaultBudget {
    /// A new primary keeps any prefix of the window, and nothing that was only in memory.
    pub failovers: u8,
    /// A failover that also raises the loss epoch.
    pub raises: u8,
    /// The key set is lost, and is reopened from any prefix of its log, in a new loss epoch.
    pub losses: u8,
    /// The key set runs out of space.
    pub fills: u8,
}

/// The settings of a transaction world.
#[derive(Clone, Debug)]
pub struct TransactionSpec {
    pub name: &'static str,
    pub programs: Vec<Program>,
    /// The keys of one read without locks, if there is one.
    pub read: Keys,
    pub read_kind: ReadKind,
    pub faults: FaultBudget,
    /// Whether timeouts may expire at any moment: a coordinator gives up, or a query aborts a
    /// transaction. Otherwise they expire only in the check that recovery drains every state.
    pub timeouts: bool,
    /// Whether other steps may happen between the admission and the evaluation of a batch that
    /// meets no lock, as when its rows are read from disk.
    pub slow_loads: bool,
    /// Whether the world is too large to be explored by default.
    pub deep: bool,
    pub mutant: Option<Mutant>,
}

impl TransactionSpec {
    #[must_use]
    pub fn planted(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub fn attempts(&self) -> impl Iterator<Item = AttemptId> + use<> {
        AttemptId::ALL.into_iter().take(self.programs.len())
    }

    #[must_use]
    pub fn program(&self, id: AttemptId) -> Program {
        self.programs[id.index()]
    }

    /// All bounds of the world, as text.
    #[must_use]
    pub fn bounds(&self) -> String {
        let mut parts = Vec::new();
        for id in self.attempts() {
            let Program { writes, reads, requires, is_retry, is_staged } = self.program(id);
            if is_retry {
                parts.push(format!("{id} retries T{}", id.number() - 1));
                continue;
            }
            let clauses = [("writes", writes), ("reads", reads), ("requires", requires)];
            let clauses = clauses.into_iter().filter(|(_, keys)| *keys != Keys::NONE);
            let clauses: Vec<_> = clauses.map(|(verb, keys)| format!("{verb} {keys}")).collect();
            let manner = if is_staged { ", in two parts" } else { "" };
            parts.push(format!("{id} {}{manner}", clauses.join(" and ")));
        }
        if self.read != Keys::NONE {
            let kind = match self.read_kind {
                ReadKind::Atomic => "read",
                ReadKind::Follower => "follower read",
                ReadKind::Scan => "scan",
            };
            parts.push(format!("a {kind} of {}", self.read));
        }
        let FaultBudget { failovers, raises, losses, fills } = self.faults;
        let faults = [
            ("failovers", failovers),
            ("raised loss epochs", raises),
            ("lost key sets", losses),
            ("full key sets", fills),
        ];
        let faults = faults.into_iter().filter(|(_, count)| *count > 0);
        parts.extend(faults.map(|(name, count)| format!("{name}: {count}")));
        let options = [("timeouts", self.timeouts), ("slow loads", self.slow_loads)];
        parts.extend(options.into_iter().filter(|(_, on)| *on).map(|(name, _)| name.to_owned()));
        parts.join("; ")
    }
}
