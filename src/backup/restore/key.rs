//! The restore of one key, as a state machine without I/O.
//!
//! ```text
//!   Inspect --absent, or no TTL--> Write (conditional on absence or revision) --> restored
//!      |  ^------ another client wrote first ------|  |
//!      +--has a TTL--> Compare <--mismatch after an unknown outcome
//! ```
//!
//! At format 1, a lock or lease is a key with a TTL, and nothing else identifies it. So no key with
//! a TTL or a lease is overwritten without `--over-ttl`, and a lock of format 2 never is. Setting a
//! TTL or a lease changes the key's revision, so the write's condition makes the check atomic. A
//! write with an unknown outcome is repeated only with the same condition, so it cannot overwrite a
//! value that was written after it.

use std::ops::ControlFlow;

use tandem_client::engine::BatchOutcome;
use tandem_client::{Error, ErrorKind, Expect, Unknown};
use tandem_protocol::keyspace::unqualify;
use tandem_protocol::message::{
    Batch, Command, Condition, LeaseKind, Only, Outcome, Reply, Requirement, Step, StepAction,
    StepResult,
};
use tandem_protocol::row::LeaseId;
use tandem_protocol::system::is_reserved;
use tandem_protocol::types::{Key, KeySet, Revision, Value};

/// The maximum number of write attempts for one key.
pub const ATTEMPTS_MAX: u32 = 10;

/// How a restore treats existing keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConflictPolicy {
    /// Keys probably exist, so each is inspected before its value is sent.
    pub expects_keys: bool,
    /// Every existing key is skipped.
    pub keeps_existing: bool,
    pub over: bool,
    pub over_ttl: bool,
    pub dry_run: bool,
}

/// The outcome for a key, or the predicted outcome in a dry run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RestoreOutcome {
    Created,
    Overwritten,
    /// The key has a TTL in the cluster and in the backup, and the same value.
    Unchanged,
    Skipped(SkipReason),
}

/// Why a key keeps the value that it has in the cluster.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum SkipReason {
    HasTtl,
    /// The key exists, and the restore only creates keys.
    Exists,
    /// Another client wrote the key during the restore.
    Modified,
    /// The key is a held lock.
    Locked,
    /// The key is the name key of a lease in the backup, and exists without that lease.
    NameTaken,
    /// The key's lease was revoked during the restore.
    LeaseRevoked,
}

/// How a key expires in the target cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum TargetExpiration {
    Never,
    /// The TTL in milliseconds.
    After(u64),
    WithLease {
        lease: LeaseId,
        name_key: Key,
        /// The key set of the attached key.
        attaches: KeySet,
    },
}

/// The next request for a key.
pub enum KeyRequest {
    /// Its result goes to `KeyRestore::on_result`.
    Command(Command),
    /// Its result goes to `KeyRestore::on_attached`.
    Attach(Batch),
}

/// The index of the condition on the lease in `KeyRequest::Attach`.
const LEASE_CONDITION: usize = 1;

#[derive(Clone, Debug, Eq, PartialEq)]
enum RestoreStep {
    /// Reads the key's revision and TTL.
    Inspect,
    /// Finds out whether the key, which has this revision and lease, is a lock.
    FindLease(Revision, LeaseId),
    Write(Expect),
    /// Reads the key's value, and compares it with the backup's.
    Compare {
        equal: RestoreOutcome,
        different: SkipReason,
    },
    Done(RestoreOutcome),
}

/// Versions before 0.1.2 stored keys with the reserved prefix, which can no longer be written. They
/// get a name like those of an upgrade (rule 35).
pub fn restored_name(key: Key) -> Key {
    if is_reserved(&key) { [b"{recovered-0}/", &key[..]].concat().into() } else { key }
}

/// The state of the restore of one key.
pub struct KeyRestore {
    pub key: Key,
    value: Value,
    expiration: TargetExpiration,
    policy: ConflictPolicy,
    step: RestoreStep,
    attempts: u32,
    /// A write has an unknown outcome.
    in_doubt: bool,
}

impl KeyRestore {
    pub fn new(
        key: Key,
        value: Value,
        expiration: TargetExpiration,
        policy: ConflictPolicy,
    ) -> KeyRestore {
        let key = restored_name(key);
        let step = RestoreStep::Inspect;
        let mut restore =
            KeyRestore { key, value, expiration, policy, step, attempts: 0, in_doubt: false };
        if !policy.expects_keys {
            restore.step = restore.write(Expect::Absent);
        }
        restore
    }

    /// The length of the key and its value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    /// Whether the next request is a write.
    pub fn is_writing(&self) -> bool {
        matches!(self.step, RestoreStep::Write(_))
    }

    /// Whether an earlier write may or may not have been applied.
    pub fn is_in_doubt(&self) -> bool {
        self.in_doubt
    }

    /// The next request, or the outcome.
    pub fn next(&self) -> ControlFlow<RestoreOutcome, KeyRequest> {
        let key = self.key.clone();
        let value = self.value.clone();
        let command = match (self.step.clone(), self.expiration.clone()) {
            (RestoreStep::Inspect, _) => Command::Stat { key },
            (RestoreStep::FindLease(_, lease), _) => Command::FindLease { lease },
            (RestoreStep::Write(expect), TargetExpiration::Never) => {
                Command::Cas { key, expect, value: Some(value) }
            }
            (RestoreStep::Write(expect), TargetExpiration::After(ttl_ms)) => {
                Command::CasWithTtl { key, expect, value, ttl_ms }
            }
            (
                RestoreStep::Write(expect),
                TargetExpiration::WithLease { lease, name_key, attaches },
            ) => {
                let only = match expect {
                    Expect::Absent => Only::Absent,
                    Expect::Value(value) => Only::Value(value),
                    Expect::Revision(revision) => Only::Revision(revision),
                };
                let requires = Requirement::Lease { nonce: lease.nonce, attaches };
                let conditions =
                    vec![Condition::new(key.clone(), only), Condition { key: name_key, requires }];
                let steps = vec![Step { key, action: StepAction::PutWithLease { value, lease } }];
                return ControlFlow::Continue(KeyRequest::Attach(Batch { conditions, steps }));
            }
            (RestoreStep::Compare { .. }, _) => Command::Get { key },
            (RestoreStep::Done(outcome), _) => return ControlFlow::Break(outcome),
        };
        ControlFlow::Continue(KeyRequest::Command(command))
    }

    pub fn on_attached(&mut self, result: Result<BatchOutcome, Error>) -> Result<(), Error> {
        let RestoreStep::Write(expect) = self.step.clone() else {
            unreachable!("only a write attaches a key")
        };
        self.step = match result {
            Ok(BatchOutcome::ConditionFailed { index: LEASE_CONDITION }) => {
                RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::LeaseRevoked))
            }
            Ok(BatchOutcome::ConditionFailed { .. }) => self.on_written(expect, Ok(false))?,
            Ok(BatchOutcome::Committed { results, .. }) => match results[..] {
                [StepResult::Written(_)] => self.on_written(expect, Ok(true))?,
                _ => return Err(self.unexpected_answer()),
            },
            Err(error) => self.on_written(expect, Err(error))?,
        };
        Ok(())
    }

    /// Handles the result of the last request.
    pub fn on_result(&mut self, result: Result<Reply, Error>) -> Result<(), Error> {
        self.step = match self.step.clone() {
            RestoreStep::Inspect => self.on_inspected(result?)?,
            RestoreStep::FindLease(revision, _) => match result? {
                Reply::Executed { outcome: Outcome::Lease(Some(lease)), .. }
                    if lease.kind == LeaseKind::Lock && lease.key == self.key =>
                {
                    RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::Locked))
                }
                Reply::Executed { outcome: Outcome::Lease(_), .. } => {
                    self.write(Expect::Revision(revision))
                }
                _ => return Err(self.unexpected_answer()),
            },
            RestoreStep::Write(expect) => match result {
                Ok(Reply::Written { .. }) => self.on_written(expect, Ok(true))?,
                Ok(Reply::Mismatch { .. }) => self.on_written(expect, Ok(false))?,
                Ok(_) => return Err(self.unexpected_answer()),
                Err(error) => self.on_written(expect, Err(error))?,
            },
            RestoreStep::Compare { equal, different } => RestoreStep::Done(match result {
                Ok(Reply::Found { value, .. }) if value == self.value => equal,
                Err(error) if error.kind() != ErrorKind::WrongType => return Err(error),
                _ => RestoreOutcome::Skipped(different),
            }),
            done @ RestoreStep::Done(_) => done,
        };
        Ok(())
    }

    fn write(&self, expect: Expect) -> RestoreStep {
        if self.policy.dry_run {
            RestoreStep::Done(written(&expect))
        } else {
            RestoreStep::Write(expect)
        }
    }

    fn on_inspected(&self, answer: Reply) -> Result<RestoreStep, Error> {
        let (revision, length, ttl_ms, lease) = match answer {
            Reply::Stat { revision, length, ttl_ms, lease, .. } => {
                (revision, length, ttl_ms, lease)
            }
            Reply::Absent { .. } => return Ok(self.write(Expect::Absent)),
            _ => return Err(self.unexpected_answer()),
        };
        if self.policy.keeps_existing {
            return Ok(RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::Exists)));
        }
        if let Some(lease) = lease.filter(|_| self.policy.over_ttl) {
            return Ok(RestoreStep::FindLease(revision, lease));
        }
        if ttl_ms.is_none() && lease.is_none() || self.policy.over_ttl {
            return Ok(self.write(Expect::Revision(revision)));
        }
        let expires = self.expiration != TargetExpiration::Never;
        Ok(if expires && length == self.value.len() as u64 {
            RestoreStep::Compare { equal: RestoreOutcome::Unchanged, different: SkipReason::HasTtl }
        } else {
            RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::HasTtl))
        })
    }

    /// Takes whether the condition of a write held.
    fn on_written(
        &mut self,
        expect: Expect,
        result: Result<bool, Error>,
    ) -> Result<RestoreStep, Error> {
        self.attempts += 1;
        let may_retry = self.attempts < ATTEMPTS_MAX;
        self.in_doubt |= result.as_ref().is_err_and(|error| !error.had_no_effect());
        match result {
            Ok(true) => return Ok(RestoreStep::Done(written(&expect))),
            // The last attempt of a compare-and-swap wrote nothing, so its comparison failed.
            Ok(false) | Err(Error::Unknown { why: Unknown::Earlier(_), .. }) => {}
            Err(Error::Unknown { .. }) if may_retry => return Ok(RestoreStep::Write(expect)),
            Err(error) => return Err(error),
        }
        Ok(if self.in_doubt {
            RestoreStep::Compare { equal: written(&expect), different: SkipReason::Modified }
        } else if self.policy.over && may_retry {
            RestoreStep::Inspect
        } else {
            RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::Modified))
        })
    }

    fn unexpected_answer(&self) -> Error {
        let what = format!("restore of {}", tandem_protocol::text::escaped(&unqualify(&self.key)));
        Error::Unknown { what, why: Unknown::Misfit }
    }
}

fn written(expect: &Expect) -> RestoreOutcome {
    if *expect == Expect::Absent { RestoreOutcome::Created } else { RestoreOutcome::Overwritten }
}

#[cfg(test)]
mod tests {
    //! Goal: no race and no unknown outcome makes a restore overwrite a lock or a newer write.
    //! Method: hand-built replies for such races.

    use tandem_protocol::row::ValueKind;
    use tandem_protocol::types::{Op, Position, Revision};

    use super::*;

    const OVER: ConflictPolicy = ConflictPolicy {
        expects_keys: true,
        keeps_existing: false,
        over: true,
        over_ttl: false,
        dry_run: false,
    };

    fn revision(op: u64) -> Revision {
        Revision { op: Op(op), ..Revision::default() }
    }

    fn stat(op: u64, ttl_ms: Option<u64>, lease: Option<LeaseId>) -> Reply {
        let position = Position::default();
        let kind = ValueKind::String;
        Reply::Stat { position, revision: revision(op), length: 3, ttl_ms, lease, kind }
    }

    fn inspected(op: u64, ttl_ms: Option<u64>) -> Result<Reply, Error> {
        Ok(stat(op, ttl_ms, None))
    }

    fn mismatch() -> Result<Reply, Error> {
        Ok(Reply::Mismatch { position: Position::default(), found: Some(revision(9)) })
    }

    fn found(value: &'static str) -> Result<Reply, Error> {
        let (position, revision) = (Position::default(), revision(9));
        Ok(Reply::Found { position, revision, value: value.into() })
    }

    fn unknown() -> Result<Reply, Error> {
        Err(Error::Unknown { what: String::new(), why: Unknown::Forgotten })
    }

    fn after(
        policy: ConflictPolicy,
        results: impl IntoIterator<Item = Result<Reply, Error>>,
    ) -> RestoreStep {
        let mut restore =
            KeyRestore::new("key".into(), "old".into(), TargetExpiration::Never, policy);
        results.into_iter().for_each(|it| restore.on_result(it).expect("the restore continues"));
        restore.step
    }

    #[test]
    fn a_lock_that_is_taken_just_before_the_write_is_kept() {
        let step = after(OVER, [inspected(4, None)]);
        assert_eq!(step, RestoreStep::Write(Expect::Revision(revision(4))));
        let step = after(OVER, [inspected(4, None), mismatch(), inspected(9, Some(500))]);
        assert_eq!(step, RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::HasTtl)));
    }

    #[test]
    fn an_unknown_outcome_is_not_retried_over_a_newer_write() {
        let retried = after(OVER, [inspected(4, None), unknown()]);
        assert_eq!(retried, RestoreStep::Write(Expect::Revision(revision(4))));
        let ends = |value| after(OVER, [inspected(4, None), unknown(), mismatch(), found(value)]);
        assert_eq!(ends("new"), RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::Modified)));
        assert_eq!(ends("old"), RestoreStep::Done(RestoreOutcome::Overwritten));
    }

    #[test]
    fn without_over_a_key_that_another_client_creates_is_kept() {
        assert_eq!(after(ConflictPolicy::default(), []), RestoreStep::Write(Expect::Absent));
        let step = after(ConflictPolicy::default(), [mismatch()]);
        assert_eq!(step, RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::Modified)));
    }

    #[test]
    fn a_key_with_a_lease_in_another_key_set_is_kept() {
        let attached = stat(4, None, Some(LeaseId { set: KeySet(1), nonce: 2 }));
        let skipped = RestoreOutcome::Skipped(SkipReason::HasTtl);
        assert_eq!(after(OVER, [Ok(attached)]), RestoreStep::Done(skipped));
    }

    #[test]
    fn a_reserved_key_of_an_older_version_is_renamed() {
        let restore = KeyRestore::new("\0tandem{".into(), "".into(), TargetExpiration::Never, OVER);
        assert_eq!(restore.key, "{recovered-0}/\0tandem{");
        assert!(matches!(restore.next(), ControlFlow::Continue(_)));
    }

    #[test]
    fn a_key_that_never_stops_changing_is_skipped() {
        let races = (0..ATTEMPTS_MAX).flat_map(|_| [inspected(4, None), mismatch()]);
        let step = after(OVER, races);
        assert_eq!(step, RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::Modified)));
    }
}
