//! A revision of a key never names two values.
//!
//! Clients also learn revisions that are not committed: from a primary-only acknowledgement, and
//! from a read of such a write. If the write is lost and its revision is reused, a `cas` on that
//! revision overwrites a value that its client has never seen.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, Revision, Value};

use super::Invariant;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct RevisionsUnique {
    /// Values that clients received and the committed history does not confirm; none means deleted.
    uncommitted: BTreeMap<(KeySet, Revision, Key), Option<Value>>,
}

/// A statement that `key` has `value` at `revision`.
#[derive(Clone, Copy)]
struct Claim<'a> {
    set: KeySet,
    key: &'a Key,
    revision: Revision,
    value: Option<&'a Value>,
}

impl Invariant for RevisionsUnique {
    const NAME: &'static str = "revisions-unique";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Applied { set, revision, entry, .. } if !self.uncommitted.is_empty() => {
                entry.changes().try_for_each(|it| {
                    let claim = Claim { set, key: it.key, revision, value: it.value };
                    let reported = self.uncommitted.remove(&(set, revision, it.key.clone()));
                    reported.map_or(Ok(()), |reported| claim.agrees_with(reported.as_ref()))
                })
            }
            Fact::PrimaryAcked { set, position, entry, .. } => entry.changes().try_for_each(|it| {
                let revision = position.revision();
                self.note(Claim { set, key: it.key, revision, value: it.value }, truth)
            }),
            Fact::Answered { set, request, answer, .. } => match (&request.command, answer) {
                (Command::Get { key }, &Reply::Found { revision, ref value, .. }) => {
                    self.note(Claim { set, key, revision, value: Some(value) }, truth)
                }
                // Scans and watches return committed writes only, which other invariants check.
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

impl RevisionsUnique {
    fn note(&mut self, claim: Claim<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Claim { set, key, revision, value } = claim;
        if let Some(committed) = truth.committed_at(set, revision).and_then(|it| it.change_of(key))
        {
            return claim.agrees_with(committed);
        }
        let reported =
            self.uncommitted.entry((set, revision, key.clone())).or_insert(value.cloned());
        claim.agrees_with(reported.as_ref())
    }
}

impl Claim<'_> {
    fn agrees_with(self, other: Option<&Value>) -> Result<(), String> {
        let Claim { set, key, revision, value } = self;
        if value == other {
            return Ok(());
        }
        Err(format!("{revision:?} of {key:?} in {set} names both {other:?} and {value:?}"))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the reuse of a lost write's revision is found, in whichever order it shows.
    //! Method: a primary-only acknowledgement at op 1, and a commit of the same or another value.

    use super::super::tests::*;
    use super::*;
    use crate::Process;

    #[test]
    fn a_reused_revision_is_found() {
        let (process, set) = (Process(1), KeySet(0));
        let (lost, other) = (entry(1, 1, "a", "x"), entry(2, 1, "a", "y"));
        let early = Fact::PrimaryAcked { process, set, position: position(1, 1), entry: &lost };
        assert_eq!(run::<RevisionsUnique>(&[early, applied(1, &lost)]), Ok(()));
        assert!(run::<RevisionsUnique>(&[early, applied(1, &other)]).is_err());
        assert!(run::<RevisionsUnique>(&[applied(1, &other), early]).is_err());
    }
}
