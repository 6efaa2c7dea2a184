//! What really happened, which only the simulator can know: facts, and the truth that they add up
//! to. Invariants check every new fact against the truth before it is added.

use std::collections::BTreeMap;
use std::rc::Rc;

use tandem_protocol::message::{ChangeEvent, Command, Reply, Request};
use tandem_protocol::records::Outcome;
use tandem_protocol::time::Span;
use tandem_protocol::types::{
    Configuration, Entry, Epoch, Key, KeySet, LossEpoch, Member, Op, Origin, Position, Record,
    RequestNumber, Revision, ServerId, SessionId, Value, Written,
};
use tandem_protocol::watch::Scope;
use tandem_replication::effect::StoreEffect;

use super::semantics::{Changes, State};
use super::trace::fold;
use super::{ClientId, Process};

/// Identifies an operation of a client over all its attempts.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct OperationId(pub u64);

/// A write as replicas recognise it.
pub type WriteId = (SessionId, RequestNumber);

/// How an operation ended for its client.
#[derive(Clone, Copy, Debug)]
pub enum Ending<'a> {
    Done(&'a Reply),
    /// The acknowledgement of a write that may have been answered before its commit.
    DoneEarly(&'a Reply),
    /// Surely not done, and never will be.
    NotDone,
    Unknown,
}

/// What a watch does, as its application sees it.
#[derive(Clone, Copy, Debug)]
pub enum WatchStep<'a> {
    /// It starts or restarts after these positions. With `lists`, the existing keys come first.
    Started {
        scope: &'a Scope,
        start: &'a BTreeMap<KeySet, Position>,
        lists: bool,
    },
    Listed(&'a Record),
    Changed(&'a ChangeEvent),
    /// The application saves the position.
    Saved,
    /// The application resumes from the saved position.
    Rewound,
}

/// Something that happened.
#[derive(Clone, Copy, Debug)]
pub enum Fact<'a> {
    /// The metaserver's disk holds this configuration.
    Configured {
        set: KeySet,
        configuration: &'a Configuration,
    },
    Started {
        process: Process,
        server: ServerId,
    },
    /// The process starts with a copy that its predecessor left. The store has everything up to
    /// `applied`, and chunks of a copy run up to `newest`; `log` has the entries above `applied`.
    Inherited {
        process: Process,
        set: KeySet,
        applied: Op,
        newest: Op,
        log: &'a [(Op, u64)],
    },
    /// The process learned which member it is.
    Registered {
        process: Process,
        member: Member,
    },
    Died {
        process: Process,
    },
    /// A server has completed its graceful stop.
    Finished {
        process: Process,
    },
    /// The metaserver's disk says why an incarnation is down.
    Reported {
        member: Member,
        outcome: Outcome,
    },
    /// From now on nothing is lost or delayed: the only faults are crashes.
    OnlyCrashes,
    /// A process knows this configuration of `set`.
    Viewed {
        process: Process,
        set: KeySet,
        epoch: Epoch,
    },
    Appended {
        process: Process,
        set: KeySet,
        entries: &'a [Rc<Entry>],
    },
    Cut {
        process: Process,
        set: KeySet,
        through: Op,
    },
    Applied {
        process: Process,
        set: KeySet,
        revision: Revision,
        entry: &'a Entry,
        copying: bool,
    },
    /// A chunk of a copy is stored; `first` and `last` mark the ends of its run.
    Chunk {
        process: Process,
        set: KeySet,
        read_at: Revision,
        first: bool,
        last: bool,
    },
    Cleared {
        process: Process,
        set: KeySet,
    },
    /// A copy run starts from the records that are there: the log begins after `at`.
    Rebased {
        process: Process,
        set: KeySet,
        at: Op,
    },
    /// A primary reports that it has opened.
    Opened {
        process: Process,
        set: KeySet,
        epoch: Epoch,
    },
    /// A replica would answer a read at this moment, and for `left` of true time if its leases end.
    Serving {
        process: Process,
        set: KeySet,
        epoch: Epoch,
        left: Option<Span>,
    },
    /// The digest of a copy at its position.
    Digested {
        process: Process,
        set: KeySet,
        at: Revision,
        digest: u64,
    },
    /// A server was handed a client's request.
    Requested {
        process: Process,
    },
    /// A server gave an answer to a client's request.
    Answered {
        process: Process,
        set: KeySet,
        request: &'a Request,
        answer: &'a Reply,
    },
    /// A primary acknowledged a primary-only write before its commit. No `Answered` follows.
    AnsweredEarly {
        process: Process,
        set: KeySet,
        position: Position,
        entry: &'a Entry,
    },
    /// The next `Answered` returns a write that the same process has acknowledged early.
    ReadUncommitted {
        key: &'a Key,
        answer: &'a Reply,
    },
    /// A process keeps its old replica from the loss epoch `lost` as the start of `loss_epoch`.
    KeptForRecovery {
        process: Process,
        set: KeySet,
        lost: LossEpoch,
        loss_epoch: LossEpoch,
    },
    /// A primary whose own server is full admitted a write of `key`. `before` is the length of the
    /// old value.
    Admitted {
        process: Process,
        set: KeySet,
        entry: &'a Entry,
        key: &'a Key,
        before: Option<usize>,
    },
    /// A process dropped requests whose client is gone.
    Abandoned {
        process: Process,
        requests: usize,
    },
    /// A client began an operation. It may read a state that was current `age_max` before.
    Invoked {
        by: Process,
        operation: OperationId,
        set: KeySet,
        age_max: Span,
        what: &'a Command,
    },
    /// A client's operation ended. `write` identifies it if one of its attempts was sent.
    Ended {
        operation: OperationId,
        write: Option<WriteId>,
        ending: Ending<'a>,
    },
    Watched {
        client: ClientId,
        step: WatchStep<'a>,
    },
    /// An honest process accused another one.
    Accused {
        process: Process,
        reason: &'static str,
    },
    /// The metaserver reports that acknowledged writes are gone.
    LossTold {
        set: KeySet,
    },
}

impl<'a> Fact<'a> {
    /// What an effect changes in the copy of a process, if it changes anything that counts.
    #[must_use]
    pub fn of_store(process: Process, effect: &'a StoreEffect) -> Option<Fact<'a>> {
        Some(match effect {
            StoreEffect::Append { set, entries } => Fact::Appended { process, set: *set, entries },
            &StoreEffect::Cut { set, through } => Fact::Cut { process, set, through },
            StoreEffect::Apply { set, revision, entry, keep_tombstone } => {
                let (set, revision, copying) = (*set, *revision, *keep_tombstone);
                Fact::Applied { process, set, revision, entry, copying }
            }
            StoreEffect::StoreChunk { set, after, through, read_at, .. } => {
                let (first, last) = (after.is_none(), through.is_none());
                Fact::Chunk { process, set: *set, read_at: *read_at, first, last }
            }
            StoreEffect::StoreChanges { set, through, read_at, .. } => {
                let (first, last) = (false, through.is_none());
                Fact::Chunk { process, set: *set, read_at: *read_at, first, last }
            }
            &StoreEffect::Clear { set, .. } => Fact::Cleared { process, set },
            &StoreEffect::Rebase { set, at, .. } => Fact::Rebased { process, set, at },
            StoreEffect::DropTombstones { .. }
            | StoreEffect::Expire { .. }
            | StoreEffect::Remember { .. }
            | StoreEffect::Settle => return None,
        })
    }
}

/// A write at its place in a key set.
#[derive(Clone, Debug, Hash)]
pub struct Committed {
    pub fingerprint: u64,
    pub changes: Changes,
    pub written: Written,
    pub write: Option<WriteId>,
}

impl Committed {
    #[must_use]
    pub fn of(entry: &Entry) -> Committed {
        let changes = entry
            .changes()
            .filter(|_| !entry.is_no_op())
            .map(|it| (it.key.clone(), it.value.cloned()))
            .collect();
        Committed {
            fingerprint: fingerprint(entry),
            changes,
            written: entry.written,
            write: entry.origin.map(write_id),
        }
    }

    /// The new value of `key`, if this write changes it.
    #[must_use]
    pub fn change_of(&self, key: &Key) -> Option<Option<&Value>> {
        self.changes.iter().find(|(it, _)| it == key).map(|(_, value)| value.as_ref())
    }

    pub fn apply_to(&self, state: &mut State, revision: Revision) {
        for (key, value) in &self.changes {
            match value {
                Some(value) => state.insert(key.clone(), (value.clone(), revision)),
                None => state.remove(key),
            };
        }
    }
}

#[must_use]
pub fn write_id(origin: Origin) -> WriteId {
    (origin.session, origin.number)
}

/// What makes two entries the same write, whatever epochs prepared them.
#[must_use]
pub fn fingerprint(entry: &Entry) -> u64 {
    fold(&(&entry.key, &entry.change, entry.written, entry.origin.map(write_id)))
}

/// What one process holds of one key set.
#[derive(Clone, Debug, Default, Hash)]
pub struct Copy {
    /// Entries that are not applied yet.
    pub log: BTreeMap<Op, u64>,
    /// Everything up to here is in its store.
    pub applied: Op,
    /// A copy run is under way, and has read everything at this op or later.
    pub run: Option<Op>,
    /// The latest op at which a chunk of a copy was read.
    pub newest: Op,
}

impl Copy {
    #[must_use]
    pub fn holds(&self, op: Op) -> bool {
        (op <= self.applied && self.run.is_none()) || self.log.contains_key(&op)
    }
}

/// All facts so far, added up.
#[derive(Clone, Debug, Default, Hash)]
pub struct Truth {
    pub configurations: BTreeMap<KeySet, Configuration>,
    pub history: BTreeMap<(KeySet, Epoch), Configuration>,
    pub servers: BTreeMap<Process, ServerId>,
    pub members: BTreeMap<Process, Member>,
    pub processes: BTreeMap<Member, Process>,
    pub copies: BTreeMap<(Process, KeySet), Copy>,
    pub committed: BTreeMap<KeySet, BTreeMap<(LossEpoch, Op), Committed>>,
    /// Where each write was applied, in the latest loss epoch that has it.
    pub writes: BTreeMap<(KeySet, WriteId), (LossEpoch, Op)>,
    /// The state from which a recovered key set continues.
    pub ancestors: BTreeMap<(KeySet, LossEpoch), Revision>,
    pub answered_early: BTreeMap<(KeySet, Position), Committed>,
}

impl Truth {
    /// The copy of a living member.
    #[must_use]
    pub fn copy_of(&self, member: Member, set: KeySet) -> Option<&Copy> {
        let process = self.processes.get(&member)?;
        self.copies.get(&(*process, set))
    }

    #[must_use]
    pub fn is_alive(&self, member: Member) -> bool {
        self.processes.contains_key(&member)
    }

    #[must_use]
    pub fn committed_at(&self, set: KeySet, at: Revision) -> Option<&Committed> {
        self.committed.get(&set)?.get(&(at.loss_epoch, at.op))
    }

    fn copy(&mut self, process: Process, set: KeySet) -> &mut Copy {
        self.copies.entry((process, set)).or_default()
    }

    /// Adds a fact that was checked.
    pub fn take(&mut self, fact: &Fact<'_>) {
        match *fact {
            Fact::Configured { set, configuration } => {
                self.configurations.insert(set, configuration.clone());
                self.history
                    .entry((set, configuration.epoch))
                    .or_insert_with(|| configuration.clone());
            }
            Fact::Started { process, server } => {
                self.servers.insert(process, server);
            }
            Fact::Inherited { process, set, applied, newest, log } => {
                let log = log.iter().copied().collect();
                let copy = Copy { log, applied, newest, ..Copy::default() };
                self.copies.insert((process, set), copy);
            }
            Fact::Registered { process, member } => {
                self.members.insert(process, member);
                self.processes.insert(member, process);
            }
            Fact::Died { process } => self.forget(process),
            Fact::Appended { process, set, entries } => {
                let copy = self.copy(process, set);
                if let Some(first) = entries.first() {
                    copy.log.split_off(&first.op);
                }
                copy.log.extend(entries.iter().map(|entry| (entry.op, fingerprint(entry))));
            }
            Fact::Cut { process, set, through } => {
                self.copy(process, set).log.split_off(&through.next());
            }
            Fact::Applied { process, set, revision, entry, .. } => {
                self.apply(process, set, revision, entry);
            }
            Fact::Chunk { process, set, read_at, first, last } => {
                self.chunk(process, set, read_at, first, last);
            }
            Fact::Cleared { process, set } => {
                self.copies.remove(&(process, set));
            }
            Fact::Rebased { process, set, at } => {
                let copy = self.copy(process, set);
                copy.log.clear();
                // The changes bring what was missing up to `at`. The feed has the rest.
                copy.run = Some(at);
                copy.newest = copy.newest.max(at);
            }
            Fact::AnsweredEarly { set, position, entry, .. } => {
                self.answered_early.insert((set, position), Committed::of(entry));
            }
            Fact::KeptForRecovery { process, set, lost, loss_epoch } => {
                let ancestor = Revision { loss_epoch: lost, op: self.copy(process, set).applied };
                self.ancestors.insert((set, loss_epoch), ancestor);
            }
            Fact::Viewed { .. }
            | Fact::ReadUncommitted { .. }
            | Fact::Finished { .. }
            | Fact::Reported { .. }
            | Fact::OnlyCrashes
            | Fact::Watched { .. }
            | Fact::Opened { .. }
            | Fact::Serving { .. }
            | Fact::Digested { .. }
            | Fact::Requested { .. }
            | Fact::Answered { .. }
            | Fact::Admitted { .. }
            | Fact::Abandoned { .. }
            | Fact::Invoked { .. }
            | Fact::Ended { .. }
            | Fact::Accused { .. }
            | Fact::LossTold { .. } => {}
        }
    }

    fn apply(&mut self, process: Process, set: KeySet, revision: Revision, entry: &Entry) {
        let copy = self.copy(process, set);
        copy.applied = copy.applied.max(revision.op);
        copy.log = copy.log.split_off(&revision.op.next());
        let place = (revision.loss_epoch, revision.op);
        self.committed.entry(set).or_default().entry(place).or_insert_with(|| Committed::of(entry));
        if let Some(origin) = entry.origin {
            let known = self.writes.entry((set, write_id(origin))).or_insert(place);
            *known = place.max(*known);
        }
    }

    fn chunk(&mut self, process: Process, set: KeySet, read_at: Revision, first: bool, last: bool) {
        let copy = self.copy(process, set);
        let oldest = match copy.run {
            Some(oldest) if !first => oldest.min(read_at.op),
            _ => read_at.op,
        };
        copy.newest = copy.newest.max(read_at.op);
        copy.run = (!last).then_some(oldest);
        if last {
            copy.applied = copy.applied.max(oldest);
        }
    }

    fn forget(&mut self, process: Process) {
        self.servers.remove(&process);
        if let Some(member) = self.members.remove(&process)
            && self.processes.get(&member) == Some(&process)
        {
            self.processes.remove(&member);
        }
        self.copies.retain(|&(owner, _), _| owner != process);
    }
}
