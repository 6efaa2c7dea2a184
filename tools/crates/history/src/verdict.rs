//! Checker results, per key and per history, and their text form.

use std::collections::BTreeMap;
use std::fmt;

use crate::operation::Operation;

/// A checker.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum Checker {
    /// Uses the positions in the answers.
    Witness,
    /// Uses zones: for keys that are only put and read, with each value put once.
    Zones,
    /// Searches for an order, and ignores the positions.
    Wgl,
}

impl Checker {
    pub const ALL: [Checker; 3] = [Checker::Witness, Checker::Zones, Checker::Wgl];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Checker::Witness => "witness",
            Checker::Zones => "zones",
            Checker::Wgl => "wgl",
        }
    }
}

/// A contradiction, and the operations that show it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Violation {
    pub key: String,
    /// The contradiction, followed by the operations, one on each line.
    pub message: String,
    /// The operations' lines in the file.
    pub operations: Vec<usize>,
}

impl Violation {
    pub(crate) fn of(message: &str, operations: &[&Operation]) -> Violation {
        let key = operations.first().map(|it| it.key.to_string()).unwrap_or_default();
        let (mut text, mut lines) = (message.to_owned(), Vec::new());
        for operation in operations {
            if !lines.contains(&operation.line) {
                text.push_str(&format!("\n    {operation}"));
                lines.push(operation.line);
            }
        }
        Violation { key, message: text, operations: lines }
    }
}

/// The result of one checker for one key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum KeyResult {
    /// The checker found a linearization.
    Accepted,
    Violated(Violation),
    /// The checker exhausted its budget, for the given reason.
    Undecided(String),
    /// The checker does not support this key's operations, for the given reason.
    Unsupported(String),
}

/// The results of one checker for a history.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Verdict {
    pub checker: Checker,
    /// One result for each key, in the same order as the keys.
    pub keys: Vec<KeyResult>,
}

impl Verdict {
    pub fn violations(&self) -> impl Iterator<Item = &Violation> {
        self.keys.iter().filter_map(|it| match it {
            KeyResult::Violated(violation) => Some(violation),
            KeyResult::Accepted | KeyResult::Undecided(_) | KeyResult::Unsupported(_) => None,
        })
    }

    #[must_use]
    pub fn counts(&self) -> ResultCounts {
        let mut counts = ResultCounts::default();
        for result in &self.keys {
            *match result {
                KeyResult::Accepted => &mut counts.accepted,
                KeyResult::Violated(_) => &mut counts.violated,
                KeyResult::Undecided(_) => &mut counts.undecided,
                KeyResult::Unsupported(_) => &mut counts.unsupported,
            } += 1;
        }
        counts
    }
}

/// The number of keys for each result of a checker.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ResultCounts {
    pub accepted: usize,
    pub violated: usize,
    pub undecided: usize,
    pub unsupported: usize,
}

/// The combined result of all checkers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Conclusion {
    /// Every key was accepted by a checker, and none was rejected.
    Linearizable,
    Violated,
    /// For some keys no checker found an order or a contradiction.
    Undecided,
}

/// The results of all checkers for a history.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Verdicts {
    /// The keys, in the order of the checkers' results.
    pub keys: Vec<String>,
    pub operations: usize,
    pub unknown: usize,
    pub verdicts: Vec<Verdict>,
}

impl Verdicts {
    #[must_use]
    pub fn conclusion(&self) -> Conclusion {
        if self.verdicts.iter().any(|it| it.violations().next().is_some()) {
            Conclusion::Violated
        } else if self.undecided_keys().is_empty() {
            Conclusion::Linearizable
        } else {
            Conclusion::Undecided
        }
    }

    /// Keys that no checker accepted, with each checker's result.
    #[must_use]
    pub fn undecided_keys(&self) -> BTreeMap<&str, Vec<(Checker, &str)>> {
        let mut open = BTreeMap::new();
        for (index, key) in self.keys.iter().enumerate() {
            let result = || self.verdicts.iter().map(|it| (it.checker, &it.keys[index]));
            if result().any(|(_, it)| *it == KeyResult::Accepted) {
                continue;
            }
            let reasons = result().filter_map(|(checker, it)| match it {
                KeyResult::Undecided(reason) | KeyResult::Unsupported(reason) => {
                    Some((checker, reason.as_str()))
                }
                KeyResult::Accepted | KeyResult::Violated(_) => None,
            });
            open.insert(key.as_str(), reasons.collect());
        }
        open
    }
}

/// A few lines: each checker, then the first contradictions, then the conclusion.
impl fmt::Display for Verdicts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const PRINTED_MAX: usize = 5;
        for verdict in &self.verdicts {
            let ResultCounts { accepted, violated, undecided, unsupported } = verdict.counts();
            writeln!(
                f,
                "{:<8} {accepted} keys linearizable, {violated} not, {undecided} undecided, \
                 {unsupported} unsupported",
                verdict.checker.name()
            )?;
            for violation in verdict.violations().take(PRINTED_MAX) {
                writeln!(f, "  key {}: {}", violation.key, violation.message)?;
            }
            if violated > PRINTED_MAX {
                writeln!(f, "  and {} more keys", violated - PRINTED_MAX)?;
            }
        }
        let (operations, keys) = (self.operations, self.keys.len());
        let counted = format!("{operations} operations over {keys} keys");
        match self.conclusion() {
            Conclusion::Linearizable => write!(f, "linearizable: {counted}"),
            Conclusion::Violated => write!(f, "NOT linearizable: {counted}"),
            Conclusion::Undecided => {
                let open = self.undecided_keys();
                for (key, reasons) in open.iter().take(PRINTED_MAX) {
                    for (checker, reason) in reasons {
                        writeln!(f, "  key {key}: {}: {reason}", checker.name())?;
                    }
                }
                write!(f, "UNDECIDED for {} keys: {counted}", open.len())
            }
        }
    }
}
