//! The age of a change is never much less than the time since its commit (rule 24). Otherwise a
//! point-in-time restore would omit an acknowledged write.
//!
//! An entry that a new primary commits counts from that primary's opening, before which no client
//! gets its acknowledgement.
//!
//! A learner and a backfill date a change by a message, so the date can be late by the time for
//! which messages of its key set were delayed. Clock drift scales an age.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{ChangeEvent, Reply, SetRevision};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::DRIFT_PPM;
use tandem_protocol::types::{Epoch, KeySet, Op};

use super::Invariant;
use crate::oracle::commits::Commit;
use crate::oracle::{Fact, GroundTruth};

/// A message that is this fast does not count as delayed. `TOLERANCE` covers a chain of them.
const DELAY_MIN: Span = Span::from_millis(5);
const TOLERANCE: Span = Span::from_millis(50);

#[derive(Clone, Debug, Default)]
pub struct ChangesDated {
    /// The key sets that have answered a watch. Earlier writes are dated by the first request.
    watched: BTreeSet<KeySet>,
    /// When the uncommitted entries of those key sets were logged.
    logged: BTreeMap<(KeySet, Op), Time>,
    commits: BTreeMap<SetRevision, Time>,
    /// The latest epoch whose primary has opened, and the commits that wait for an opening.
    opened: BTreeMap<KeySet, Epoch>,
    unopened: Vec<SetRevision>,
    /// The disjoint periods in which a message of each key set was delayed, oldest first.
    delays: BTreeMap<KeySet, Vec<(Time, Time)>>,
}

impl Invariant for ChangesDated {
    const NAME: &'static str = "changes-dated";

    fn check(&mut self, at: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Logged { set, id, .. } if self.watched.contains(&set) => {
                self.logged.insert((set, id.op), at);
            }
            Fact::Opened { set, epoch, .. } => {
                self.opened.insert(set, epoch);
                let commits = self.unopened.extract_if(.., |it| it.set == set);
                self.commits.extend(commits.map(|it| (it, at)));
            }
            Fact::Answered { set, answer: Reply::Events { events, .. }, .. } => {
                self.watched.insert(set);
                events.iter().try_for_each(|event| self.check_age(at, set, event))?;
            }
            _ => {}
        }
        Ok(())
    }

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let Commit { at, set, revision, .. } = *commit;
        if self.logged.remove(&(set, revision.op)).is_some() {
            let latest = truth.configurations.get(&set).map(|it| &it.epoch);
            if self.opened.get(&set) == latest {
                self.commits.insert(SetRevision { set, revision }, at);
            } else {
                self.unopened.push(SetRevision { set, revision });
            }
        }
        Ok(())
    }
}

impl ChangesDated {
    /// A follower of `set` handles a `Prepare` that its primary sent at `sent`.
    pub fn on_prepare(&mut self, set: KeySet, mut sent: Time, now: Time) {
        if now.since(sent) > DELAY_MIN {
            let delays = self.delays.entry(set).or_default();
            while let Some((start, _)) = delays.pop_if(|(_, end)| *end >= sent) {
                sent = sent.min(start);
            }
            delays.push((sent, now));
        }
    }

    fn check_age(&self, now: Time, set: KeySet, event: &ChangeEvent) -> Result<(), String> {
        let ChangeEvent { revision, age_ms, .. } = *event;
        let Some(&committed) = self.commits.get(&SetRevision { set, revision }) else {
            return Ok(());
        };
        let delays = self.delays.get(&set).into_iter().flatten().rev();
        let delays = delays.take_while(|(_, end)| *end > committed);
        let delayed: u64 = delays.map(|&(start, end)| end.since(start.max(committed)).0).sum();
        let least = now.since(committed + Span(delayed)).scaled(1_000_000 - DRIFT_PPM, 1_000_000);
        if Span::from_millis(age_ms.into()) + TOLERANCE < least {
            let actual = now.since(committed).as_millis();
            return Err(format!("{revision:?} of {set} is {actual} ms old, not {age_ms} ms"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an age that is too small is found, unless a delayed message explains it.
    //! Method: one commit, and events by hand a second later.

    use super::super::tests::{change, revision};
    use super::*;

    #[test]
    fn a_late_date_is_found() {
        let (set, revision, at) = (KeySet(0), revision(1), |ms| Time(0) + Span::from_millis(ms));
        let mut dated = ChangesDated::default();
        dated.commits.insert(SetRevision { set, revision }, at(0));
        let event = |age_ms| ChangeEvent { age_ms, ..change(1, "a", "x") };
        assert_eq!(dated.check_age(at(1_000), set, &event(990)), Ok(()));
        assert!(dated.check_age(at(1_000), set, &event(500)).is_err());
        dated.on_prepare(set, at(100), at(600));
        assert_eq!(dated.check_age(at(1_000), set, &event(500)), Ok(()));
    }
}
