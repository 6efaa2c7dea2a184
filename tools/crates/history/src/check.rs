//! Runs the selected checkers over a history.

use crate::expiry;
use crate::history::History;
use crate::operation::Operation;
use crate::verdict::{Checker, Verdict, Verdicts};
use crate::{wgl, witness, zones};

/// Options of a check.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    pub checkers: Vec<Checker>,
    /// The cluster's number of key sets. If set, positions must be totally ordered across all keys
    /// of a key set, which is stronger than linearizability.
    pub key_sets: Option<u16>,
    /// The step budget of the search, per key.
    pub steps_max: u64,
}

/// About a second of search for each key.
pub const STEPS_MAX: u64 = 2_000_000;

impl Default for Options {
    fn default() -> Options {
        Options { checkers: Checker::ALL.to_vec(), key_sets: None, steps_max: STEPS_MAX }
    }
}

/// Checks a history.
#[must_use]
pub fn check(history: &History, options: &Options) -> Verdicts {
    check_with(history, options, |_, _| ())
}

/// Like `check`, and calls `progress` with the current checker and the size of its next key.
#[must_use]
pub fn check_with(
    history: &History,
    options: &Options,
    progress: impl Fn(Checker, usize),
) -> Verdicts {
    let expirations: Vec<Operation> =
        history.operations.iter().filter_map(expiry::expiration_of).collect();
    let mut keys = history.by_key();
    for expiration in &expirations {
        keys.entry(&expiration.key).or_default().push(expiration);
    }
    let verdicts = options
        .checkers
        .iter()
        .map(|&checker| {
            let step = |operations: usize| progress(checker, operations);
            let each = |check_key: &dyn Fn(&[&Operation]) -> crate::KeyResult| {
                keys.values()
                    .map(|operations| {
                        step(operations.len());
                        check_key(operations)
                    })
                    .collect()
            };
            let keys = match checker {
                Checker::Witness => {
                    witness::check_keys(&keys, options.key_sets, options.steps_max, step)
                }
                Checker::Zones => each(&zones::check_key),
                Checker::Wgl => each(&|operations| wgl::check_key(operations, options.steps_max)),
            };
            Verdict { checker, keys }
        })
        .collect();
    Verdicts {
        keys: keys.keys().map(|&key| key.to_owned()).collect(),
        operations: history.operations.len(),
        unknown: history.operations.iter().filter(|it| it.is_ambiguous()).count(),
        verdicts,
    }
}
