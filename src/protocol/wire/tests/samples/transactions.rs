//! The commands and replies of `FEATURE_FORMAT_2`. They have no old encoding.

use super::*;
use crate::collections::list::ListOperation;
use crate::collections::raw::{RawOperation, RawReply};
use crate::collections::{KeyEvent, Operation, OperationReply};
use crate::database::Database;
use crate::message::{
    Batch, BatchCommand, BatchRole, Condition, Decision, DeclineReason, KeyMetadata, LeaseAction,
    LeaseCommand, LeaseInfo, LeaseKind, LeaseState, Outcome, OutcomeRelease, RecordedOutcome,
    Requirement, Reservation, ReservationUse, Resolution, ResolveCommand, ScriptCall, ScriptResult,
    SetRevision, Step, StepAction, StepResult, TransactionId, TransactionNonce, Update,
};
use crate::row::{LeaseId, ValueKind};

const LEASE: LeaseId = LeaseId { set: SET, nonce: 77 };
const ID: TransactionId =
    TransactionId { nonce: TransactionNonce(1 << 100), record_set: SET, start: REVISION };

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let requests = requests().into_iter().map(|(name, it)| (name, Message::Command(it)));
    requests.chain(replies().into_iter().map(|(name, it)| (name, Message::Reply(it)))).collect()
}

fn requests() -> Vec<(&'static str, Request)> {
    let (key, set, lease) = (|| bytes("key"), SET, LEASE);
    let batch = Batch {
        conditions: vec![
            Condition::new(key(), Only::Present),
            Condition {
                key: bytes("key"),
                requires: Requirement::Lease { nonce: 77, attaches: SET },
            },
            Condition { key: bytes("key"), requires: Requirement::Uncontended(Only::Absent) },
        ],
        steps: vec![
            Step::get(key()),
            Step::stat(key()),
            Step::update(key(), Update { only: Only::Absent, action: Action::Append }, bytes("x")),
            Step {
                key: bytes("key"),
                action: StepAction::PutWithLease { value: bytes("v"), lease },
            },
        ],
    };
    let in_role = |role| Command::Batch(Box::new(BatchCommand { batch: batch.clone(), role }));
    let intents = vec![SetRevision { set, revision: REVISION }];
    let decisions = [Decision::Commit { record: REVISION, intent: REVISION }, Decision::Abort];
    let resolutions = decisions.map(|decision| Resolution { nonce: ID.nonce, decision }).into();
    let on_lease =
        |action| Command::Lease(Box::new(LeaseCommand { key: bytes("key"), nonce: 77, action }));
    let acquire = LeaseAction::Acquire {
        kind: LeaseKind::Lock,
        value: bytes("v"),
        ttl_ms: 9_000,
        waits: true,
    };
    let commands = [
        ("command.get_for_update", Command::GetForUpdate { key: bytes("key") }),
        (
            "command.await_change",
            Command::AwaitChange { key: bytes("key"), seen: Some(REVISION), timeout_ms: 500 },
        ),
        ("command.batch", in_role(BatchRole::Standalone)),
        ("command.batch.collections", collection_steps()),
        (
            "command.prepare",
            in_role(BatchRole::Prepare { id: ID, may_wait: true, timeout_ms: 500 }),
        ),
        ("command.commit", in_role(BatchRole::Commit { id: ID, intents })),
        ("command.resolve", Command::Resolve(Box::new(ResolveCommand { set, resolutions }))),
        ("command.lease.acquire", on_lease(acquire)),
        ("command.lease.renew", on_lease(LeaseAction::Renew)),
        ("command.lease.revoke", on_lease(LeaseAction::Revoke)),
        ("command.lease.await", on_lease(LeaseAction::Await { timeout_ms: 500 })),
        ("command.release_outcomes", Command::ReleaseOutcomes(Box::new(outcome_release()))),
        ("command.find_lease", Command::FindLease { lease }),
        ("command.count", Command::Count { set, database: Database::new(3) }),
        ("command.lease_keys", Command::LeaseKeys { set, lease, after: Some(key()) }),
        (
            "command.scan_rows",
            Command::ScanRows {
                set,
                after: Some(key()),
                items_max: 9,
                bytes_max: 999,
                may_skip: false,
            },
        ),
        (
            "command.skipping_scan",
            Command::Scan {
                set,
                prefix: key(),
                after: None,
                items_max: 9,
                bytes_max: 999,
                keys_only: true,
                may_skip: true,
            },
        ),
        (
            "command.skipping_scan_rows",
            Command::ScanRows { set, after: None, items_max: 9, bytes_max: 999, may_skip: true },
        ),
        ("command.hold_commits", Command::HoldCommits { set, hold_ms: 500 }),
        ("command.batch.merged", merged_steps()),
        ("command.batch.reserved_move", reserved_move()),
        ("command.upload", in_role(BatchRole::Upload { nonce: ID.nonce, first_part: 3, piece: 2 })),
        ("command.stage", in_role(BatchRole::Stage { id: ID, set, first_part: 3, pieces: 2 })),
        (
            "command.script",
            in_role(BatchRole::Script(ScriptCall {
                program: key(),
                is_read_only: false,
                is_retry: true,
            })),
        ),
        ("command.rehearse", rehearsal()),
        ("command.keep_alive", Command::KeepAlive { set, nonce: ID.nonce }),
        ("command.watch_rows", Command::WatchRows { set, after: Some(POSITION), bytes_max: 999 }),
        (
            "command.query_transaction",
            Command::QueryTransaction { id: Box::new(ID), may_abort: true },
        ),
        (
            "command.delete_lease_keys",
            Command::DeleteLeaseKeys {
                set,
                lease,
                cause: SetRevision { set, revision: REVISION },
                after: None,
            },
        ),
    ];
    let request = |command: Command| Request {
        origin: command.is_write().then(origin),
        ..Request::new(command)
    };
    commands.map(|(name, command)| (name, request(command))).into()
}

fn reserved_move() -> Command {
    let reservation = Reservation { since_us: 9, nonce: ID.nonce, is_first_attempt: true };
    let requires = Requirement::Reserved(reservation, ReservationUse::End);
    let steps = [StepAction::MoveOut, StepAction::MoveIn, StepAction::Extend(bytes("more"))]
        .map(|action| Step { key: bytes("key"), action });
    let batch =
        Batch { conditions: vec![Condition { key: bytes("key"), requires }], steps: steps.into() };
    Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
}

fn rehearsal() -> Command {
    let read = RawOperation::Read { from: Default::default(), bytes_max: 9 };
    let operations = vec![Operation::Raw(read).encode()];
    let steps = vec![Step { key: bytes("key"), action: StepAction::Rehearse(operations) }];
    let batch = Batch { conditions: Vec::new(), steps };
    Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
}

fn merged_steps() -> Command {
    let steps = vec![Step { key: bytes("key"), action: StepAction::Merged(vec![0, 300]) }];
    let batch = Batch { conditions: Vec::new(), steps };
    Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
}

fn collection_steps() -> Command {
    let update = Update { only: Only::Present, action: Action::Delete };
    let actions = [
        StepAction::UpdateString { update, operand: bytes("x") },
        StepAction::Collection(Operation::List(ListOperation::Len).encode()),
        StepAction::Fetch,
        StepAction::Pages(vec![1, 300]),
        StepAction::Publish { is_sharded: true, message: bytes("m") },
        StepAction::Describe(vec![KeyEvent::RenameTo]),
    ];
    let steps = actions.map(|action| Step { key: bytes("key"), action }).into();
    let batch = Batch { conditions: Vec::new(), steps };
    Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
}

fn replies() -> Vec<(&'static str, Reply)> {
    let (position, revision) = (POSITION, REVISION);
    let executed = |outcome| Reply::Executed { position, outcome };
    let metadata = KeyMetadata {
        revision: Some(revision),
        kind: Default::default(),
        length: 1,
        bytes: 1,
        ttl_ms: Some(9),
        lease: Some(LEASE),
    };
    let results = vec![
        StepResult::Written(Written::Counter(-9)),
        StepResult::Unchanged,
        StepResult::Unmet,
        StepResult::TooLong,
        StepResult::Rejected(Rejection::Overflow),
        StepResult::Absent,
        StepResult::Found(bytes("v"), metadata),
        StepResult::Stat(metadata),
        StepResult::WrongKind(metadata),
        StepResult::Collection(OperationReply::Raw(RawReply::Appended).encode(), Some(revision)),
        StepResult::Pages(vec![bytes("p")]),
        StepResult::Corrupt,
    ];
    let lease = LeaseInfo {
        id: LEASE,
        key: bytes("key"),
        kind: LeaseKind::Named,
        state: LeaseState::Held { since: revision },
        ttl_ms: 9_000,
        remaining_ms: 8_000,
        sets: vec![SET],
    };
    let row = ChangeEvent {
        key: bytes("key"),
        value: Some(bytes("v")),
        revision,
        age_ms: 0,
        ttl_ms: None,
        lease: Some(LEASE),
        kind: ValueKind::String,
    };
    vec![
        ("reply.results", executed(Outcome::Results(results))),
        ("reply.condition_failed", executed(Outcome::ConditionFailed { index: 2 })),
        ("reply.lock_conflict", executed(Outcome::LockConflict)),
        ("reply.aborted", executed(Outcome::Aborted)),
        ("reply.committed", executed(Outcome::Committed { record: revision })),
        ("reply.pending", executed(Outcome::Pending)),
        (
            "reply.script",
            executed(Outcome::Script {
                result: ScriptResult::Finished("key".into()),
                is_logged: true,
            }),
        ),
        (
            "reply.script.declined",
            executed(Outcome::Script {
                result: ScriptResult::Declined(DeclineReason::Crashed),
                is_logged: false,
            }),
        ),
        (
            "reply.rehearsed",
            executed(Outcome::Results(vec![StepResult::Rehearsed(vec![(300, bytes("p"))])])),
        ),
        ("reply.applied", executed(Outcome::Applied { revision: Revision::default() })),
        ("reply.alive", executed(Outcome::Alive { ttl_clock: Expiry(9), is_blocked: true })),
        ("reply.skipped", Reply::Skipped { position, through: bytes("key") }),
        ("reply.resolved", executed(Outcome::Resolved)),
        ("reply.lease", executed(Outcome::Lease(Some(Box::new(lease))))),
        (
            "reply.lease_keys_deleted",
            executed(Outcome::LeaseKeysDeleted { resume_after: Some(bytes("key")) }),
        ),
        ("reply.count", Reply::Count { position, keys: 9 }),
        ("reply.rows", Reply::Rows { position, ttl_clock: Expiry(9), rows: vec![row], more: true }),
        ("reply.too_many_steps", Reply::Refused(Refusal::TooManySteps { steps_max: 9 })),
        ("reply.format_not_finalized", Reply::Refused(Refusal::FormatNotFinalized)),
        ("reply.reserved_key", Reply::Refused(Refusal::ReservedKey)),
        ("reply.wrong_kind", Reply::Refused(Refusal::WrongKind { kind: ValueKind::Stream })),
        ("reply.too_many_leases", Reply::Refused(Refusal::TooManyLeases { bytes_max: 9 })),
    ]
}

pub(super) fn recorded_outcome() -> RecordedOutcome {
    let (session, number) = (SessionId(7), RequestNumber(300));
    RecordedOutcome { session, number, position: POSITION, outcome: Outcome::Released }
}

pub(super) fn outcome_release() -> OutcomeRelease {
    let numbers = vec![RequestNumber(3), RequestNumber(300)];
    OutcomeRelease { set: KeySet(5), session: SessionId(7), numbers }
}
