//! The sequential specification of one key: each operation's effect and its allowed responses.

use tandem_protocol::types::Revision;

use crate::operation::{Answer, Expect, Reply, Request, Text};

/// The state of a key, initially absent.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct State {
    pub value: Option<Text>,
    /// The revision of the value; none if it is unknown or the key is absent.
    pub revision: Option<Revision>,
}

impl State {
    fn with_value(value: Text, revision: Option<Revision>) -> State {
        State { value: Some(value), revision }
    }

    /// The state after `request` returned `answer`; none if this state does not allow that answer.
    #[must_use]
    pub fn after(&self, request: &Request, answer: &Answer) -> Option<State> {
        let revision = answer.revision;
        match (request, &answer.reply) {
            (Request::Get, Reply::Value(value)) => (self.value == *value
                && self.matches_revision(answer))
            .then(|| self.with_revision_of(answer)),
            (Request::Put { value }, Reply::Stored) => {
                Some(State::with_value(value.clone(), revision))
            }
            (Request::Delete, Reply::Existed(existed)) => {
                (self.value.is_some() == *existed).then(State::default)
            }
            (Request::Cas { expect, value }, Reply::Swapped(true)) => {
                let held = self.satisfies(expect) != Some(false);
                held.then(|| State {
                    value: value.clone(),
                    revision: revision.filter(|_| value.is_some()),
                })
            }
            (Request::Cas { expect, .. }, Reply::Swapped(false)) => {
                let failed = self.satisfies(expect) != Some(true);
                (failed && self.matches_revision(answer)).then(|| self.with_revision_of(answer))
            }
            (Request::Incr { by }, Reply::Number(Some(number))) => {
                let sum = self.number().and_then(|old| old.checked_add(*by));
                let value = Text::from(number.to_string());
                (sum == Some(*number)).then(|| State::with_value(value, revision))
            }
            (Request::Incr { by }, Reply::Number(None)) => {
                let sum = self.number().and_then(|old| old.checked_add(*by));
                sum.is_none().then(|| self.clone())
            }
            _ => None,
        }
    }

    /// The state after `request` took effect, with any answer; none if it changes nothing. The
    /// revision of the new value is unknown.
    #[must_use]
    pub fn changed_by(&self, request: &Request) -> Option<State> {
        match request {
            Request::Get => None,
            Request::Put { value } => Some(State::with_value(value.clone(), None)),
            Request::Delete => self.value.is_some().then(State::default),
            Request::Cas { expect, value } => {
                let held = self.satisfies(expect) != Some(false);
                held.then(|| State { value: value.clone(), revision: None })
            }
            Request::Incr { by } => {
                let sum = self.number()?.checked_add(*by)?;
                Some(State::with_value(Text::from(sum.to_string()), None))
            }
        }
    }

    /// Whether the key matches the expectation of a `cas`; none if that depends on an unknown
    /// revision.
    fn satisfies(&self, expect: &Expect) -> Option<bool> {
        match expect {
            Expect::Absent => Some(self.value.is_none()),
            Expect::Value(value) => Some(self.value.as_ref() == Some(value)),
            Expect::Revision(_) if self.value.is_none() => Some(false),
            Expect::Revision(revision) => self.revision.map(|known| known == *revision),
        }
    }

    /// Whether the answer's revision can belong to the current value. A store that reports
    /// positions also reports revisions, so no revision means an absent key.
    fn matches_revision(&self, answer: &Answer) -> bool {
        match (answer.revision, self.revision) {
            (Some(named), Some(known)) => self.value.is_some() && named == known,
            (Some(_), None) => self.value.is_some(),
            (None, _) => answer.position.is_none() || self.value.is_none(),
        }
    }

    /// The same state, with the revision from the answer.
    fn with_revision_of(&self, answer: &Answer) -> State {
        State { value: self.value.clone(), revision: self.revision.or(answer.revision) }
    }

    fn number(&self) -> Option<i64> {
        match &self.value {
            None => Some(0),
            Some(value) => value.parse().ok(),
        }
    }
}
