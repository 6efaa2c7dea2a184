//! Correct processes never report each other for a protocol violation.

use tandem_protocol::time::Time;

use super::Invariant;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct WellBehaved;

impl Invariant for WellBehaved {
    const NAME: &'static str = "well-behaved";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Accused { process, reason } => {
                Err(format!("{process:?} closed a link to an honest peer: {reason}"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a reported protocol violation is detected.
    //! Method: a single such fact.

    use super::super::tests::run;
    use super::*;
    use crate::Process;

    #[test]
    fn an_accusation_is_found() {
        let accused = Fact::Accused { process: Process(1), reason: "an op came twice" };
        assert!(run::<WellBehaved>(&[accused]).is_err());
    }
}
