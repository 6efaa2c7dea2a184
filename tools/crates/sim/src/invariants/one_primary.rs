//! One primary per epoch: only the primary of the durable configuration opens in an epoch, and only
//! that member serves linearizable reads in it.

use std::collections::BTreeMap;

use tandem_protocol::message::Reply;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, KeySet};

use super::Invariant;
use crate::Process;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct OnePrimary {
    opened: BTreeMap<(KeySet, Epoch), Process>,
}

impl Invariant for OnePrimary {
    const NAME: &'static str = "one-primary";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        let (process, set, epoch) = match *fact {
            Fact::Opened { process, set, epoch } => (process, set, epoch),
            Fact::PrimaryAcked { process, set, position, .. } => (process, set, position.epoch),
            // Any replica may serve a follower read.
            Fact::Answered { request, .. } if request.consistency.is_follower() => return Ok(()),
            Fact::Answered { process, set, answer, .. } => match answer {
                Reply::Found { position, .. }
                | Reply::Absent { position }
                | Reply::Mismatch { position, .. }
                | Reply::Rejected { position, .. }
                | Reply::FoundWithTtl { position, .. }
                | Reply::Stat { position, .. }
                | Reply::Unchanged { position }
                | Reply::Records { position, .. }
                | Reply::Events { position, .. }
                | Reply::Page { position, .. }
                | Reply::Rows { position, .. }
                | Reply::Skipped { position, .. }
                | Reply::Count { position, .. }
                | Reply::Changes { position, .. } => (process, set, position.epoch),
                Reply::Written { .. }
                | Reply::Executed { .. }
                | Reply::Refused(_)
                | Reply::Forgotten { .. }
                | Reply::Moved { .. } => return Ok(()),
            },
            _ => return Ok(()),
        };
        let named = truth.history.get(&(set, epoch)).map(|it| it.primary);
        let member = truth.members.get(&process).copied();
        if named.is_none() || named != member {
            return Err(format!("{member:?} acts in {epoch} of {set}, whose primary is {named:?}"));
        }
        let first = *self.opened.entry((set, epoch)).or_insert(process);
        if first != process {
            return Err(format!("{first:?} and {process:?} both act in {epoch} of {set}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a reply from a member that is not the epoch's primary is found.
    //! Method: two members, both answer a read in epoch 1.

    use super::super::tests::*;
    use super::*;

    #[test]
    fn a_second_primary_is_found() {
        let (one, two) = (member(1, 1), member(2, 2));
        let configuration = configuration(1, one, &[two]);
        let set = KeySet(0);
        let request = request(get("a"), None);
        let answer = absent(1, 0);
        let facts = [
            Fact::Registered { process: Process(1), member: one },
            Fact::Registered { process: Process(2), member: two },
            Fact::Configured { set, configuration: &configuration },
            answered(1, &request, &answer),
            answered(2, &request, &answer),
        ];
        assert_eq!(run::<OnePrimary>(&facts[..4]), Ok(()));
        assert!(run::<OnePrimary>(&facts).is_err());
    }
}
