//! Everything that can happen next in a transaction world.

use super::TransactionWorld;
use super::coordinator::Phase;
use super::keys::{Keys, SetId};
use super::log::ModelRevision;
use super::spec::{AttemptId, Role};

/// The receiver of a request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Receiver {
    Primary(SetId),
    /// By its index among the deposed primaries.
    Deposed(usize),
}

/// Why a key set gets a new primary. See `FaultBudget`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Succession {
    Failover,
    Raise,
    Loss,
}

/// One step of a transaction world.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TransactionAction {
    Begin {
        attempt: AttemptId,
        start: ModelRevision,
        contended: Keys,
    },
    /// The coordinator sends its next round of requests.
    Advance(AttemptId),
    GiveUp(AttemptId),
    /// A batch arrives. If it loads its rows, it is evaluated in a later step.
    Batch {
        attempt: AttemptId,
        at: Receiver,
        loads: bool,
    },
    Read(SetId),
    /// A secondary that has reached the read index serves the read, with this commit point.
    FollowerRead {
        set: SetId,
        op: u8,
    },
    /// A batch leaves the queue, and is evaluated.
    Dequeue {
        set: SetId,
        position: usize,
    },
    /// The oldest entry of the window commits.
    Replicate(SetId),
    /// A decision arrives: to commit with this record, or to abort.
    Resolve {
        attempt: AttemptId,
        set: SetId,
        record: Option<ModelRevision>,
    },
    Query {
        attempt: AttemptId,
        at: Receiver,
    },
    /// The record key set asks a participant to confirm the resolution.
    Confirm {
        attempt: AttemptId,
        at: Receiver,
    },
    DeleteRecord(AttemptId),
    /// A new primary opens with the entries up to `keeps`.
    Replace {
        set: SetId,
        keeps: u8,
        cause: Succession,
    },
    Fill(SetId),
}

/// The actions that are possible in a state. Some may turn out to change nothing.
#[must_use]
pub fn enabled(world: &TransactionWorld) -> Vec<TransactionAction> {
    let mut actions = Vec::with_capacity(32);
    for attempt in world.spec.attempts() {
        add_coordinator(world, attempt, &mut actions);
        add_batches(world, attempt, &mut actions);
        add_recovery(world, attempt, &mut actions);
    }
    for set in SetId::ALL {
        add_primary(world, set, &mut actions);
        add_faults(world, set, &mut actions);
    }
    actions
}

/// The current and the deposed primaries of a key set.
fn receivers(world: &TransactionWorld, set: SetId) -> impl Iterator<Item = Receiver> {
    let deposed = (0..world.deposed.len()).filter(move |&it| world.deposed[it].set == set);
    std::iter::once(Receiver::Primary(set)).chain(deposed.map(Receiver::Deposed))
}

fn add_coordinator(
    world: &TransactionWorld,
    attempt: AttemptId,
    actions: &mut Vec<TransactionAction>,
) {
    let (spec, state) = (&world.spec, &world.attempts[attempt.index()]);
    let program = spec.program(attempt);
    let is_due = !program.is_retry || world.attempts[attempt.index() - 1].phase == Phase::Aborted;
    if state.phase == Phase::NotBegun && is_due {
        let log = &world.primary(program.record_set()).log;
        let candidates = if program.is_retry { program.participant_keys() } else { Keys::NONE };
        let mut begin = |start| {
            let begin = |contended| TransactionAction::Begin { attempt, start, contended };
            actions.extend(candidates.subsets().map(begin));
        };
        if program.role(program.record_set()) == Role::Standalone {
            begin(ModelRevision::default());
        } else {
            begin(log.commit_point());
            // A first attempt has every older start revision too, by beginning earlier.
            if program.is_retry {
                (0..log.commit_point().op).for_each(|op| begin(log.revision(op)));
            }
        }
    }
    if state.can_advance() {
        actions.push(TransactionAction::Advance(attempt));
    }
    if spec.timeouts && state.may_give_up(spec) {
        actions.push(TransactionAction::GiveUp(attempt));
    }
}

fn add_batches(world: &TransactionWorld, attempt: AttemptId, actions: &mut Vec<TransactionAction>) {
    let (program, state) = (world.spec.program(attempt), &world.attempts[attempt.index()]);
    for set in program.keys().sets().filter(|&set| state.request(program, set).is_some()) {
        for at in receivers(world, set).filter(|&at| !world.is_duplicate(attempt, at)) {
            actions.push(TransactionAction::Batch { attempt, at, loads: false });
            if world.spec.slow_loads && at == Receiver::Primary(set) {
                actions.push(TransactionAction::Batch { attempt, at, loads: true });
            }
        }
    }
}

/// Adds the actions of rules 39 and 40, and resolutions.
fn add_recovery(
    world: &TransactionWorld,
    attempt: AttemptId,
    actions: &mut Vec<TransactionAction>,
) {
    let (program, state) = (world.spec.program(attempt), &world.attempts[attempt.index()]);
    if !state.queried {
        return;
    }
    let queries = receivers(world, program.record_set());
    actions.extend(queries.map(|at| TransactionAction::Query { attempt, at }));
    let has_record = world.collectable_record(attempt).is_some();
    for set in program.participant_keys().sets() {
        if state.commit_sent.is_some() {
            actions.push(TransactionAction::Resolve { attempt, set, record: state.commit_sent });
        }
        if state.abort_sent {
            actions.push(TransactionAction::Resolve { attempt, set, record: None });
        }
        if has_record {
            let confirm = |at| TransactionAction::Confirm { attempt, at };
            actions.extend(receivers(world, set).map(confirm));
        }
    }
    if has_record {
        actions.push(TransactionAction::DeleteRecord(attempt));
    }
}

fn add_primary(world: &TransactionWorld, set: SetId, actions: &mut Vec<TransactionAction>) {
    let primary = world.primary(set);
    if primary.log.has_window() {
        actions.push(TransactionAction::Replicate(set));
    }
    let free = (0..primary.memory.queue.len()).filter(|&it| !primary.is_blocked(&world.spec, it));
    actions.extend(free.map(|position| TransactionAction::Dequeue { set, position }));
    if !world.reader.awaits(set) || primary.has_read() {
        return;
    }
    match world.reader.read_index {
        Some(index) => {
            let reached = index..=primary.log.commit_point().op;
            actions.extend(reached.map(|op| TransactionAction::FollowerRead { set, op }));
        }
        None => actions.push(TransactionAction::Read(set)),
    }
}

fn add_faults(world: &TransactionWorld, set: SetId, actions: &mut Vec<TransactionAction>) {
    if !world.spec.programs.iter().any(|it| it.keys().overlaps(set.keys())) {
        return;
    }
    let (faults, log) = (world.faults, &world.primary(set).log);
    for (cause, budget, keeps_min) in [
        (Succession::Failover, faults.failovers, log.commit_point().op),
        (Succession::Raise, faults.raises, log.commit_point().op),
        (Succession::Loss, faults.losses, 0),
    ] {
        if budget > 0 {
            let replace = |keeps| TransactionAction::Replace { set, keeps, cause };
            actions.extend((keeps_min..=log.newest_op()).map(replace));
        }
    }
    if faults.fills > 0 {
        actions.push(TransactionAction::Fill(set));
    }
}
