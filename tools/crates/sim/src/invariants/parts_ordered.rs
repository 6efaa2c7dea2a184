//! A key set applies all parts of an intent, in order, or none of them (rule 61).
//!
//! Unlike `atomic`, this also holds after an accepted data loss: some of the parts would change the
//! pages of a collection without its header. `pages-owned` checks that the parts are complete.

use tandem_protocol::system::{PageKey, ResidentKey};

use super::Invariant;
use crate::oracle::GroundTruth;
use crate::oracle::commits::Commit;

#[derive(Clone, Debug, Default)]
pub struct PartsOrdered;

impl Invariant for PartsOrdered {
    const NAME: &'static str = "parts-ordered";

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let Commit { entry, before, .. } = commit;
        if let Some((ResidentKey::IntentPart(nonce, number), _)) = entry.new_intent_row()
            && !before.parts(nonce).map(|(number, _)| number).eq(0..number)
        {
            return Err(format!("adds part {number}, which is not the next one"));
        }
        for key in entry.deleted_intents() {
            let ResidentKey::IntentPart(nonce, number) = key else { continue };
            let numbers = Vec::from_iter(before.parts(nonce).map(|(number, _)| number));
            let Some(part) = before.intents.get(&key) else {
                return Err(format!("deletes part {number}, which is not among {numbers:?}"));
            };
            let pages = part.rows.iter().filter(|row| PageKey::decode(&row.key).is_some());
            let applies_first = numbers[0] == number
                && truth.has_committed(nonce)
                && entry.applies(part)
                && pages.eq(&entry.pages);
            let discards_last = numbers[0] == 0
                && numbers.last() == Some(&number)
                && entry.changes.len() + entry.pages.len() + entry.messages.len() == 0;
            if !applies_first && !discards_last {
                return Err(format!("resolves part {number} of {numbers:?} wrongly: {part:?}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a gap, a wrong order and a partly applied intent are found.
    //! Method: an intent with two parts and a record, followed by two resolutions.

    use super::super::tests::*;
    use super::*;

    #[test]
    fn each_wrong_order_is_found() {
        let rows = [[row("a", "x")], [row("b", "x")]];
        let stage = |number: u32| (0, vec![part(1, number, &rows[number as usize])]);
        let apply = |number: u32| (0, applied_part(1, number, &rows[number as usize]));
        let discard = |number| (0, applied_part(1, number, &[]));
        let run = |first, second| {
            run_commits::<PartsOrdered>(&[stage(0), stage(1), (1, vec![record(1)]), first, second])
        };
        assert_eq!(run(apply(0), apply(1)), Ok(()));
        assert_eq!(run(discard(1), discard(0)), Ok(()));
        assert!(run(apply(1), apply(0)).is_err());
        assert!(run(apply(0), discard(1)).is_err());
        assert!(run(discard(0), discard(1)).is_err());
        assert!(run_commits::<PartsOrdered>(&[stage(1)]).is_err());
    }
}
