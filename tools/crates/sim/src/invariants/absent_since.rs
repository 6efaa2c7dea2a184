//! An update on `Only::AbsentSince` succeeds only if no write has changed the key since then.

use tandem_protocol::message::{Outcome, Reply};
use tandem_protocol::time::Time;

use super::Invariant;
use crate::oracle::semantics::absence_conditions;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct AbsentSince;

impl Invariant for AbsentSince {
    const NAME: &'static str = "absent-since";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Fact::Answered { set, request, answer, .. } = *fact else { return Ok(()) };
        // The condition was evaluated on the state before this op.
        let end = match answer {
            Reply::Written { position, .. } => (position.loss_epoch, position.op),
            Reply::Unchanged { position } => (position.loss_epoch, position.op.next()),
            Reply::Executed { position, outcome: Outcome::Results(_) | Outcome::Staged { .. } } => {
                let is_logged = request.command.is_write();
                (position.loss_epoch, if is_logged { position.op } else { position.op.next() })
            }
            _ => return Ok(()),
        };
        let Some(committed) = truth.committed.get(&set) else { return Ok(()) };
        for (key, since) in absence_conditions(&request.command) {
            let later = committed.range((since.loss_epoch, since.op.next())..);
            let mut between = later.take_while(|(at, _)| **at < end);
            if let Some((at, _)) = between.find(|(_, entry)| entry.change_of(&key).is_some()) {
                return Err(format!(
                    "{key:?} passed as absent since {since:?}, but {at:?} wrote it"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a condition that overlooks a write is found.
    //! Method: a write at op 1, and conditions from before and after it.

    use tandem_protocol::message::{Action, Command, Only, Update};
    use tandem_protocol::types::{Key, Value};

    use super::super::tests::*;
    use super::*;

    #[test]
    fn an_overlooked_write_is_found() {
        let entry = entry(1, 1, "a", "x");
        let passes = |since| {
            let update = Update { only: Only::AbsentSince(revision(since)), action: Action::Check };
            let request = &request(Command::update(Key::from("a"), update, Value::new()), None);
            let answer = &Reply::Unchanged { position: position(1, 2) };
            run::<AbsentSince>(&[applied(1, &entry), answered(1, request, answer)]).is_ok()
        };
        assert_eq!((passes(0), passes(1)), (false, true));
    }
}
