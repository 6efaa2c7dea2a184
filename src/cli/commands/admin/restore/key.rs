//! The restore of one key, as a state machine without I/O.
//!
//! ```text
//!   Inspect --absent, or no TTL--> Write (conditional on absence or revision) --> restored
//!      |  ^------ another client wrote first ------|  |
//!      +--has a TTL--> Compare <--mismatch after an unknown outcome
//! ```
//!
//! A lock or lease is a key with a TTL, and nothing else identifies it, so no key with a TTL is
//! overwritten. Setting a TTL changes the key's revision, so the write's condition makes the check
//! atomic. A write with an unknown outcome is repeated only with the same condition, so it cannot
//! overwrite a value that was written after it.

use tandem_client::{CommandPipeline, Error, Expect, Unknown};
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::types::{Key, Value};

/// The maximum number of write attempts for one key.
const ATTEMPTS_MAX: u32 = 10;

/// How a restore treats existing keys.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ConflictPolicy {
    /// Keys probably exist, so each is inspected before its value is sent.
    pub(super) expects_keys: bool,
    pub(super) over: bool,
    pub(super) over_ttl: bool,
    pub(super) dry_run: bool,
}

/// The outcome for a key, or the predicted outcome in a dry run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RestoreOutcome {
    Created,
    Overwritten,
    /// The key has a TTL in the cluster and in the backup, and the same value.
    Unchanged,
    Skipped(SkipReason),
}

/// Why a key keeps the value that it has in the cluster.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum SkipReason {
    HasTtl,
    /// Another client wrote the key during the restore.
    Modified,
}

#[derive(Clone, Debug, Eq, PartialEq)]
enum RestoreStep {
    /// Reads the key's revision and TTL.
    Inspect,
    Write(Expect),
    /// Reads the key's value, and compares it with the backup's.
    Compare {
        equal: RestoreOutcome,
        different: SkipReason,
    },
    Done(RestoreOutcome),
}

/// The state of the restore of one key.
pub(super) struct KeyRestore {
    pub(super) key: Key,
    value: Value,
    ttl_ms: Option<u64>,
    policy: ConflictPolicy,
    step: RestoreStep,
    attempts: u32,
    /// A write has an unknown outcome.
    in_doubt: bool,
}

impl KeyRestore {
    pub(super) fn new(
        key: Key,
        value: Value,
        ttl_ms: Option<u64>,
        policy: ConflictPolicy,
    ) -> KeyRestore {
        let step = RestoreStep::Inspect;
        let mut restore =
            KeyRestore { key, value, ttl_ms, policy, step, attempts: 0, in_doubt: false };
        if !policy.expects_keys {
            restore.step = restore.write(Expect::Absent);
        }
        restore
    }

    /// The length of the key and its value.
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    pub(super) fn outcome(&self) -> Option<RestoreOutcome> {
        if let RestoreStep::Done(outcome) = self.step { Some(outcome) } else { None }
    }

    /// Whether the next request is a write.
    pub(super) fn is_writing(&self) -> bool {
        matches!(self.step, RestoreStep::Write(_))
    }

    /// Whether an earlier write may or may not have been applied.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.in_doubt
    }

    /// Sends the next request, if there is no outcome yet.
    pub(super) fn submit(&self, pipeline: &mut CommandPipeline, tag: u64) {
        let (key, value) = (self.key.clone(), self.value.clone());
        match (self.step.clone(), self.ttl_ms) {
            (RestoreStep::Inspect, _) => pipeline.submit(Command::Stat { key }, tag),
            (RestoreStep::Write(expect), None) => {
                pipeline.submit(Command::Cas { key, expect, value: Some(value) }, tag);
            }
            (RestoreStep::Write(expect), Some(ttl_ms)) => {
                pipeline.submit(Command::CasWithTtl { key, expect, value, ttl_ms }, tag);
            }
            (RestoreStep::Compare { .. }, _) => pipeline.submit(Command::Get { key }, tag),
            (RestoreStep::Done(_), _) => {}
        }
    }

    /// Handles the result of the last request.
    pub(super) fn on_result(&mut self, result: Result<Reply, Error>) -> Result<(), Error> {
        self.step = match self.step.clone() {
            RestoreStep::Inspect => self.on_inspected(result?)?,
            RestoreStep::Write(expect) => self.on_written(expect, result)?,
            RestoreStep::Compare { equal, different } => RestoreStep::Done(match result? {
                Reply::Found { value, .. } if value == self.value => equal,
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
        let (revision, length, ttl_ms) = match answer {
            Reply::Stat { revision, length, ttl_ms, .. } => (revision, length, ttl_ms),
            Reply::Absent { .. } => return Ok(self.write(Expect::Absent)),
            _ => return Err(self.unexpected_answer()),
        };
        if ttl_ms.is_none() || self.policy.over_ttl {
            return Ok(self.write(Expect::Revision(revision)));
        }
        Ok(if self.ttl_ms.is_some() && length == self.value.len() as u64 {
            RestoreStep::Compare { equal: RestoreOutcome::Unchanged, different: SkipReason::HasTtl }
        } else {
            RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::HasTtl))
        })
    }

    fn on_written(
        &mut self,
        expect: Expect,
        result: Result<Reply, Error>,
    ) -> Result<RestoreStep, Error> {
        self.attempts += 1;
        let may_retry = self.attempts < ATTEMPTS_MAX;
        self.in_doubt |= result.as_ref().is_err_and(|error| !error.is_surely_not_done());
        match result {
            Ok(Reply::Written { .. }) => return Ok(RestoreStep::Done(written(&expect))),
            // The last attempt of a compare-and-swap wrote nothing, so its comparison failed.
            Ok(Reply::Mismatch { .. }) | Err(Error::Unknown { why: Unknown::Earlier(_), .. }) => {}
            Ok(_) => return Err(self.unexpected_answer()),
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
        let what = format!("restore of {}", tandem_protocol::text::escaped(&self.key));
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

    use tandem_protocol::types::{Op, Position, Revision};

    use super::*;

    const OVER: ConflictPolicy =
        ConflictPolicy { expects_keys: true, over: true, over_ttl: false, dry_run: false };

    fn revision(op: u64) -> Revision {
        Revision { op: Op(op), ..Revision::default() }
    }

    fn inspected(op: u64, ttl_ms: Option<u64>) -> Result<Reply, Error> {
        Ok(Reply::Stat {
            position: Position::default(),
            revision: revision(op),
            length: 3,
            ttl_ms,
            lease: None,
        })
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
        let mut restore = KeyRestore::new("key".into(), "old".into(), None, policy);
        results.into_iter().for_each(|it| restore.on_result(it).expect("the restore continues"));
        restore.step
    }

    #[test]
    fn a_lock_that_is_taken_just_before_the_write_is_kept() {
        assert_eq!(
            after(OVER, [inspected(4, None)]),
            RestoreStep::Write(Expect::Revision(revision(4)))
        );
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
    fn a_key_that_never_stops_changing_is_skipped() {
        let races = (0..ATTEMPTS_MAX).flat_map(|_| [inspected(4, None), mismatch()]);
        assert_eq!(
            after(OVER, races),
            RestoreStep::Done(RestoreOutcome::Skipped(SkipReason::Modified))
        );
    }
}
