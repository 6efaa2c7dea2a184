//! The metaserver never reports lost writes falsely.
//!
//! No run loses an acknowledged write: such a fault exceeds every budget, and `acknowledged-kept`
//! would detect the loss. So every such report is false.

use tandem_protocol::time::Time;

use super::Invariant;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct TrueAlarms;

impl Invariant for TrueAlarms {
    const NAME: &'static str = "true-alarms";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::LossReported { set } => {
                Err(format!("the metaserver says that acknowledged writes of {set} are gone"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a report of lost writes is a violation.
    //! Method: a single such fact.

    use tandem_protocol::types::KeySet;

    use super::super::tests::run;
    use super::*;

    #[test]
    fn an_alarm_is_found() {
        assert!(run::<TrueAlarms>(&[Fact::LossReported { set: KeySet(0) }]).is_err());
    }
}
