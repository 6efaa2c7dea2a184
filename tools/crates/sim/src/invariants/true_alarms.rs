//! The metaserver reports lost writes only if there are any. No run here loses any: a fault that
//! does is beyond every budget, and `acknowledged-kept` finds the loss.

use tandem_protocol::time::Time;

use super::Invariant;
use crate::truth::{Fact, Truth};

/// See the head of this file.
#[derive(Clone, Debug, Default, Hash)]
pub struct TrueAlarms;

impl Invariant for TrueAlarms {
    const NAME: &'static str = "true-alarms";

    fn judge(&mut self, _: Time, fact: &Fact<'_>, _: &Truth) -> Result<(), String> {
        match *fact {
            Fact::LossTold { set } => {
                Err(format!("the metaserver says that acknowledged writes of {set} are gone"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an alarm is found.
    //! Method: one.

    use tandem_protocol::types::KeySet;

    use super::super::tests::run;
    use super::*;

    #[test]
    fn an_alarm_is_found() {
        assert!(run::<TrueAlarms>(&[Fact::LossTold { set: KeySet(0) }]).is_err());
    }
}
