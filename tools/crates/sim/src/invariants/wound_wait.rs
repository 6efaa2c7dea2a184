//! The commit of a transaction with a reservation yields only to an older transaction that has
//! asked for one of the keys that it writes (rule 62). So the oldest transaction never fails for a
//! reservation.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Outcome, Reply, Reservation, ReservationUse};
use tandem_protocol::time::Time;
use tandem_protocol::types::Key;

use super::Invariant;
use crate::oracle::uploads::Uploads;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default)]
pub struct WoundWait {
    /// The oldest transaction that has ever asked for each key.
    oldest: BTreeMap<Key, Reservation>,
    uploads: Uploads,
}

impl Invariant for WoundWait {
    const NAME: &'static str = "wound-wait";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Received { set, command } => {
                self.uploads.add(set, command);
                if let Command::Batch(read) = command
                    && let Some((reservation, ReservationUse::Extend)) = read.batch.reservation()
                {
                    for key in read.batch.keys() {
                        let oldest = self.oldest.entry(key.clone()).or_insert(reservation);
                        *oldest = reservation.min(*oldest);
                    }
                }
            }
            Fact::Answered {
                set,
                request,
                answer: Reply::Executed { outcome: Outcome::ConditionFailed { index: 0 }, .. },
                ..
            } if let Some(batch) = self.uploads.whole_batch(set, &request.command)
                && let Some((own, _)) = batch.reservation() =>
            {
                let mut written = batch.steps.iter().filter(|step| step.writes_key());
                if !written.any(|step| self.oldest.get(&step.key).is_some_and(|it| *it < own)) {
                    return Err(format!("{batch:?} yields, but no older transaction has its keys"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a commit that yields to a younger transaction is found.
    //! Method: one transaction reserves a key, and the write of another fails.

    use tandem_protocol::message::{
        Action, Batch, BatchCommand, BatchRole, Condition, Only, Requirement, Step,
        TransactionNonce, Update,
    };
    use tandem_protocol::types::KeySet;

    use super::super::tests::*;
    use super::*;

    fn command(since_us: u64, usage: ReservationUse, step: Step) -> Command {
        let reservation = Reservation {
            since_us,
            nonce: TransactionNonce(since_us.into()),
            is_first_attempt: false,
        };
        let requires = Requirement::Reserved(reservation, usage);
        let batch =
            Batch { conditions: vec![Condition { key: "a".into(), requires }], steps: vec![step] };
        Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
    }

    #[test]
    fn yielding_to_a_younger_transaction_is_found() {
        let yields_to = |since_us| {
            let delete = Update { only: Only::Always, action: Action::Delete };
            let write =
                command(5, ReservationUse::End, Step::update("a".into(), delete, "".into()));
            let outcome = Outcome::ConditionFailed { index: 0 };
            let answer = &Reply::Executed { position: position(1, 1), outcome };
            let read = command(since_us, ReservationUse::Extend, Step::get("a".into()));
            run::<WoundWait>(&[
                Fact::Received { set: KeySet(0), command: &read },
                answered(1, &request(write, None), answer),
            ])
        };
        assert_eq!(yields_to(4), Ok(()));
        assert!(yields_to(6).is_err());
    }
}
