//! The test oracle: the facts of a run, and the ground truth that accumulates from them.
//!
//! Only the simulator has this global knowledge. Invariants check each new fact against the ground
//! truth before the fact is added.

pub mod commits;
mod lineage;
pub mod model;
mod parts;
pub mod primary_only;
mod probes;
pub mod returned;
pub mod row_history;
pub mod semantics;
pub mod state;
pub mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{Batch, BatchRole, ChangeEvent, Command, Outcome, Reply, Request};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::records::ExitKind;
use tandem_protocol::row::Row;
use tandem_protocol::time::Span;
use tandem_protocol::types::{
    Configuration, Epoch, Expiry, Key, KeySet, LogEntryId, LossEpoch, Member, Op, Origin, Position,
    Record, ReplicationLogEntry, RequestNumber, Revision, ServerId, SessionId, Value,
};
use tandem_replication::effect::StoreEffect;
use tandem_session::coordinator::TransactionOutcome;
use tandem_session::watch::WatchScope;

use super::trace::stable_hash;
use super::{ClientId, Process};
use commits::Commits;
use semantics::script::ScriptTrace;
pub use state::Committed;

/// Identifies an operation of a client over all its attempts.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct OperationId(pub u64);

/// A write as replicas recognise it.
pub type WriteId = (SessionId, RequestNumber);

/// How an operation ended for its client.
#[derive(Clone, Copy, Debug)]
pub enum OperationEnd<'a> {
    Done(&'a Reply),
    /// The acknowledgement of a write that may have been answered before its commit.
    PrimaryAcked(&'a Reply),
    /// The operation had no effect, and never will.
    NotDone,
    Unknown,
}

/// A step of a watch, as its application sees it.
#[derive(Clone, Copy, Debug)]
pub enum WatchStep<'a> {
    /// It starts or restarts after these positions. With `lists`, the existing keys come first.
    Started {
        scope: &'a WatchScope,
        start: &'a BTreeMap<KeySet, Position>,
        lists: bool,
    },
    Listed(&'a Record),
    Changed(&'a ChangeEvent),
    /// Follows each change: whether the watcher says that its transaction continues.
    Continues(bool),
    /// The application saves the position.
    Saved,
    /// The application resumes from the saved position.
    Rewound,
}

/// A step of a transaction on any keys, as its client sees it.
#[derive(Clone, Copy, Debug)]
pub enum TransactionStep<'a> {
    Began(&'a Batch),
    /// Its coordinator has sent a request that may write.
    Sent(WriteId),
    /// The application has the outcome, or has crashed without one.
    Ended(Option<&'a TransactionOutcome>),
}

/// An observation that the simulator reports to the invariants.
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
    /// The process starts with a replica that its predecessor left. The store has everything up to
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
    /// The metaserver's disk records why an incarnation is down.
    Reported {
        member: Member,
        outcome: ExitKind,
    },
    /// From now on nothing is lost or delayed: the only faults are crashes.
    OnlyCrashes,
    /// A server has learned the rules of `is_in_cache`.
    CachesDefined,
    /// An operator has asked for the deletion.
    NamespaceDeleted(NamespacePrefix),
    /// A primary assigned the op of an entry when its TTL clock showed `clock`.
    Logged {
        set: KeySet,
        id: LogEntryId,
        clock: Expiry,
    },
    /// A server received a request. `Requested` follows.
    Received {
        set: KeySet,
        command: &'a Command,
    },
    /// A server returns the value that `key` got at `revision`. Its TTL clock has shown at least
    /// `clock` since the request arrived.
    Returned {
        set: KeySet,
        key: &'a Key,
        revision: Revision,
        clock: Expiry,
    },
    Transacted {
        transaction: OperationId,
        step: TransactionStep<'a>,
    },
    /// A process knows this configuration of `set`.
    Viewed {
        process: Process,
        set: KeySet,
        epoch: Epoch,
    },
    Appended {
        process: Process,
        set: KeySet,
        entries: &'a [Rc<ReplicationLogEntry>],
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
        entry: &'a ReplicationLogEntry,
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
    /// An incremental copy run starts from the existing records: the log begins after `at`.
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
    /// A replica would serve a read now, and for `left` more true time if its leases expire.
    Serving {
        process: Process,
        set: KeySet,
        epoch: Epoch,
        left: Option<Span>,
    },
    /// The digest of a replica at its position.
    Digested {
        process: Process,
        set: KeySet,
        at: Revision,
        digest: u64,
    },
    /// A server received a client's request.
    Requested {
        process: Process,
    },
    /// A server replied to a client's request.
    Answered {
        process: Process,
        set: KeySet,
        request: &'a Request,
        answer: &'a Reply,
    },
    /// A primary acknowledged a primary-only write before its commit. No `Answered` follows.
    PrimaryAcked {
        process: Process,
        set: KeySet,
        position: Position,
        entry: &'a ReplicationLogEntry,
    },
    /// The next `Answered` returns a primary-only write that the same process has acknowledged.
    ReadUncommitted {
        key: &'a Key,
        answer: &'a Reply,
    },
    /// A store has ended a range read of `prefix` before a damaged range. `last` is the last user's
    /// row that it has returned.
    PageCutByDamage {
        set: KeySet,
        prefix: &'a Key,
        last: &'a Row,
    },
    /// A range read has ended at the edge of a damaged range without a row, so a later read
    /// continues its page after `through`.
    EmptyReadCutByDamage {
        set: KeySet,
        through: &'a Key,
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
        entry: &'a ReplicationLogEntry,
        key: &'a Key,
        before: Option<usize>,
    },
    /// A primary whose own server is durable and exhausted admitted a put.
    AdmittedPutWhileExhausted {
        process: Process,
        set: KeySet,
        op: Op,
    },
    /// A process dropped the requests of a disconnected client.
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
        command: &'a Command,
    },
    /// A client's operation ended. `write` identifies it if one of its attempts was sent.
    Ended {
        operation: OperationId,
        write: Option<WriteId>,
        ending: OperationEnd<'a>,
    },
    /// A session could not learn the outcome of a batch or a lease request, although its retry
    /// reached the primary. Replicas may drop an outcome that is older than `timeout`.
    OutcomeForgotten {
        set: KeySet,
        write: WriteId,
        timeout: Span,
    },
    Watched {
        client: ClientId,
        step: WatchStep<'a>,
    },
    /// An executor has finished a program. Its primary may still decline it.
    ScriptRan {
        program: &'a Value,
        replies: &'a Value,
        trace: &'a ScriptTrace,
    },
    /// A correct process reported another one for a protocol violation.
    Accused {
        process: Process,
        reason: &'static str,
    },
    /// The metaserver reports that acknowledged writes are lost.
    LossReported {
        set: KeySet,
    },
}

impl<'a> Fact<'a> {
    /// The fact for a store effect, if the effect changes the tracked state of a replica.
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
            | StoreEffect::StoreOutcomes { .. }
            | StoreEffect::Persist { .. }
            | StoreEffect::MarkDamaged { .. }
            | StoreEffect::Repair { .. }
            | StoreEffect::TakeSnapshot { .. }
            | StoreEffect::ReadSnapshot { .. }
            | StoreEffect::ReleaseSnapshot { .. }
            | StoreEffect::Settle => return None,
        })
    }
}

#[must_use]
pub fn write_id(origin: Origin) -> WriteId {
    (origin.session, origin.number)
}

/// The position of the entry that `answer` acknowledges. Of the writes of format 2, only a failed
/// prepare or stage has no entry (rule 49), and a script may have none (rule 68).
#[must_use]
pub fn logged_at(request: &Request, answer: &Reply) -> Option<Position> {
    let is_logged = match (&request.command, answer) {
        (Command::Batch(it), Reply::Executed { outcome, .. })
            if matches!(it.role, BatchRole::Prepare { .. } | BatchRole::Stage { .. }) =>
        {
            matches!(outcome, Outcome::Results(_) | Outcome::Staged { .. })
        }
        (_, Reply::Executed { outcome: Outcome::Script { is_logged, .. }, .. }) => *is_logged,
        (command, Reply::Executed { .. }) => command.is_write(),
        (_, answer) => matches!(answer, Reply::Written { .. }),
    };
    answer.position().filter(|_| is_logged)
}

/// Identifies an entry's write, regardless of the epoch that prepared it.
#[must_use]
pub fn fingerprint(entry: &ReplicationLogEntry) -> u64 {
    stable_hash(&(&entry.key, &entry.change, entry.written, entry.origin.map(write_id)))
}

/// The log and the progress of one process's replica of one key set.
#[derive(Clone, Debug, Default, Hash)]
pub struct ReplicaState {
    /// Entries that are not applied yet.
    pub log: BTreeMap<Op, u64>,
    /// Everything up to here is in its store.
    pub applied: Op,
    /// Set during a copy run, which has read all its data at this op or later.
    pub run: Option<Op>,
    /// The latest op at which a chunk of a copy was read.
    pub newest: Op,
}

impl ReplicaState {
    #[must_use]
    pub fn holds(&self, op: Op) -> bool {
        (op <= self.applied && self.run.is_none()) || self.log.contains_key(&op)
    }
}

/// The state that results from all facts so far.
#[derive(Clone, Debug, Default, Hash)]
pub struct GroundTruth {
    pub configurations: BTreeMap<KeySet, Configuration>,
    pub history: BTreeMap<(KeySet, Epoch), Configuration>,
    pub servers: BTreeMap<Process, ServerId>,
    pub members: BTreeMap<Process, Member>,
    pub processes: BTreeMap<Member, Process>,
    pub replicas: BTreeMap<(Process, KeySet), ReplicaState>,
    pub committed: BTreeMap<KeySet, BTreeMap<(LossEpoch, Op), Committed>>,
    /// Where each write was applied, in the latest loss epoch that has it.
    pub writes: BTreeMap<(KeySet, WriteId), (LossEpoch, Op)>,
    /// The state from which a recovered key set continues.
    pub ancestors: BTreeMap<(KeySet, LossEpoch), Revision>,
    pub primary_acked: BTreeMap<(KeySet, Position), Committed>,
    pub commits: Commits,
    pub has_caches: bool,
    pub deleted_namespaces: BTreeSet<NamespacePrefix>,
    /// The replicas that were given up as surplus, since the liveness phase began if it has.
    pub surplus_removals: BTreeSet<(KeySet, ServerId)>,
    /// The latest epoch in which each server was told that it is not in a key set's target.
    pub surplus_notices: BTreeMap<(KeySet, ServerId), Epoch>,
    /// The runs that have finished, by their program and their replies.
    pub scripts: BTreeMap<(Value, Value), Vec<ScriptTrace>>,
}

impl GroundTruth {
    /// The replica of a live member.
    #[must_use]
    pub fn replica_of(&self, member: Member, set: KeySet) -> Option<&ReplicaState> {
        let process = self.processes.get(&member)?;
        self.replicas.get(&(*process, set))
    }

    #[must_use]
    pub fn is_alive(&self, member: Member) -> bool {
        self.processes.contains_key(&member)
    }

    #[must_use]
    pub fn committed_at(&self, set: KeySet, at: Revision) -> Option<&Committed> {
        self.committed.get(&set)?.get(&(at.loss_epoch, at.op))
    }

    /// The key set that stores `key`.
    #[must_use]
    pub fn key_set(&self, key: &Key) -> KeySet {
        Partitioner::from(self.configurations.len() as u16).key_set(key)
    }

    fn replica(&mut self, process: Process, set: KeySet) -> &mut ReplicaState {
        self.replicas.entry((process, set)).or_default()
    }

    /// Adds a fact that was checked.
    pub fn add(&mut self, fact: &Fact<'_>) {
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
                let replica = ReplicaState { log, applied, newest, ..ReplicaState::default() };
                self.replicas.insert((process, set), replica);
            }
            Fact::Registered { process, member } => {
                self.members.insert(process, member);
                self.processes.insert(member, process);
            }
            Fact::Died { process } => self.forget(process),
            Fact::Appended { process, set, entries } => {
                let replica = self.replica(process, set);
                for entry in entries {
                    let write = fingerprint(entry);
                    if replica.log.insert(entry.op, write).is_some_and(|old| old != write) {
                        replica.log.split_off(&entry.op.next());
                    }
                }
            }
            Fact::Cut { process, set, through } => {
                self.replica(process, set).log.split_off(&through.next());
            }
            Fact::Applied { process, set, revision, entry, .. } => {
                self.apply(process, set, revision, entry);
            }
            Fact::Chunk { process, set, read_at, first, last } => {
                self.chunk(process, set, read_at, first, last);
            }
            Fact::Cleared { process, set } => {
                self.replicas.remove(&(process, set));
            }
            Fact::Rebased { process, set, at } => {
                let replica = self.replica(process, set);
                replica.log.clear();
                // The backfill covers the gap up to `at`. The feed has the rest.
                replica.run = Some(at);
                replica.newest = replica.newest.max(at);
            }
            Fact::PrimaryAcked { set, position, entry, .. } => {
                self.primary_acked.insert((set, position), self.describe(set, entry));
            }
            Fact::Logged { set, id, clock } => {
                self.commits.clocks.insert((set, id), clock);
            }
            Fact::ScriptRan { program, replies, trace } => {
                let traces = self.scripts.entry((program.clone(), replies.clone())).or_default();
                traces.push(trace.clone());
            }
            Fact::CachesDefined => self.has_caches = true,
            Fact::NamespaceDeleted(prefix) => self.deleted_namespaces.extend([prefix]),
            Fact::KeptForRecovery { process, set, lost, loss_epoch } => {
                let ancestor =
                    Revision { loss_epoch: lost, op: self.replica(process, set).applied };
                self.ancestors.insert((set, loss_epoch), ancestor);
            }
            Fact::Viewed { .. }
            | Fact::ReadUncommitted { .. }
            | Fact::Finished { .. }
            | Fact::Reported { .. }
            | Fact::OnlyCrashes
            | Fact::Received { .. }
            | Fact::Returned { .. }
            | Fact::Transacted { .. }
            | Fact::Watched { .. }
            | Fact::Opened { .. }
            | Fact::Serving { .. }
            | Fact::Digested { .. }
            | Fact::Requested { .. }
            | Fact::Answered { .. }
            | Fact::PageCutByDamage { .. }
            | Fact::EmptyReadCutByDamage { .. }
            | Fact::Admitted { .. }
            | Fact::AdmittedPutWhileExhausted { .. }
            | Fact::Abandoned { .. }
            | Fact::Invoked { .. }
            | Fact::Ended { .. }
            | Fact::OutcomeForgotten { .. }
            | Fact::Accused { .. }
            | Fact::LossReported { .. } => {}
        }
    }

    fn apply(
        &mut self,
        process: Process,
        set: KeySet,
        revision: Revision,
        entry: &ReplicationLogEntry,
    ) {
        let replica = self.replica(process, set);
        replica.applied = replica.applied.max(revision.op);
        replica.log = replica.log.split_off(&revision.op.next());
        let position = (revision.loss_epoch, revision.op);
        self.commit(set, revision, entry);
        if let Some(origin) = entry.origin {
            let known = self.writes.entry((set, write_id(origin))).or_insert(position);
            *known = position.max(*known);
        }
    }

    fn chunk(&mut self, process: Process, set: KeySet, read_at: Revision, first: bool, last: bool) {
        let replica = self.replica(process, set);
        let oldest = match replica.run {
            Some(oldest) if !first => oldest.min(read_at.op),
            _ => read_at.op,
        };
        replica.newest = replica.newest.max(read_at.op);
        replica.run = (!last).then_some(oldest);
        if last {
            replica.applied = replica.applied.max(oldest);
        }
    }

    fn forget(&mut self, process: Process) {
        self.servers.remove(&process);
        if let Some(member) = self.members.remove(&process)
            && self.processes.get(&member) == Some(&process)
        {
            self.processes.remove(&member);
        }
        self.replicas.retain(|&(owner, _), _| owner != process);
    }
}
