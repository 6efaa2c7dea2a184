//! The metaserver never reports a crash as a graceful stop (rule 52).
//!
//! A lost message can make a healthy server look failed. So the converse is checked only in worlds
//! whose only faults are crashes: there every failure is a crash, and every incarnation has its
//! outcome before its successor is registered.

use std::collections::BTreeSet;

use tandem_protocol::records::ExitKind;
use tandem_protocol::time::Time;
use tandem_protocol::types::Member;

use super::Invariant;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct TrueCauses {
    only_crashes: bool,
    finished: BTreeSet<Member>,
    /// Incarnations that have ended, and have no durable outcome yet.
    unreported: BTreeSet<Member>,
}

impl Invariant for TrueCauses {
    const NAME: &'static str = "true-causes";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::OnlyCrashes => self.only_crashes = true,
            Fact::Finished { process } => self.finished.extend(truth.members.get(&process)),
            Fact::Died { process } if self.only_crashes => {
                self.unreported.extend(truth.members.get(&process));
            }
            Fact::Registered { member, .. } => {
                if let Some(old) = self.unreported.iter().find(|it| it.server == member.server) {
                    return Err(format!("the end of {old} was never reported"));
                }
            }
            Fact::Reported { member, outcome } => {
                self.unreported.remove(&member);
                let has_finished = self.finished.contains(&member);
                match outcome {
                    ExitKind::Stopped if !has_finished => {
                        return Err(format!("{member} did not finish, and is reported as stopped"));
                    }
                    ExitKind::Failed
                        if self.only_crashes && (has_finished || truth.is_alive(member)) =>
                    {
                        return Err(format!("{member} did not crash, and is reported as failed"));
                    }
                    ExitKind::Stopped | ExitKind::Failed => {}
                }
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a wrong or missing outcome is found.
    //! Method: one server that stops, crashes or keeps running, with each outcome.

    use super::super::tests::{member, run};
    use super::*;
    use crate::Process;

    #[test]
    fn only_the_true_outcome_is_accepted() {
        let (process, old) = (Process(1), member(1, 1));
        let start = [Fact::OnlyCrashes, Fact::Registered { process, member: old }];
        let (finished, died) = (Fact::Finished { process }, Fact::Died { process });
        let [stopped, failed] = [ExitKind::Stopped, ExitKind::Failed]
            .map(|outcome| Fact::Reported { member: old, outcome });
        let successor = Fact::Registered { process: Process(2), member: member(1, 2) };
        for (facts, is_true) in [
            (&[finished, died, stopped, successor][..], true),
            (&[died, failed, successor], true),
            (&[finished, died, failed], false),
            (&[died, stopped], false),
            (&[failed], false),
            (&[died, successor], false),
        ] {
            assert_eq!(run::<TrueCauses>(&[&start, facts].concat()).is_ok(), is_true, "{facts:?}");
        }
    }
}
