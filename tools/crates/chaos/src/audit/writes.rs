//! The writes of a run as their clients observed them, in one form for all kinds of operations.

use tandem_history::{Completion, History, Operation, Reply, Request, Text};
use tandem_protocol::placement;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Revision};

use crate::load::{LONG_TTL_MS, value_bytes};

/// A write that was acknowledged, or whose outcome is unknown. Its changes are atomic.
#[derive(Clone, Debug)]
pub struct Write {
    pub set: KeySet,
    pub invoked: Time,
    pub changes: Vec<Change>,
    /// None if the outcome is unknown.
    pub acknowledgement: Option<Acknowledgement>,
}

#[derive(Clone, Copy, Debug)]
pub struct Acknowledgement {
    pub received: Time,
    pub revision: Revision,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Change {
    pub key: Text,
    pub effect: Effect,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Effect {
    /// A large value is represented by its name, as in the history.
    Put {
        value: Text,
        ttl_ms: Option<u64>,
    },
    Delete,
    /// An increment whose result is unknown.
    Add(i64),
}

impl Effect {
    /// Stores `value` without a TTL.
    pub fn put(value: &str) -> Effect {
        Effect::Put { value: Text::from(value), ttl_ms: None }
    }

    /// The stored value, if it is known.
    pub fn value(&self) -> Option<&Text> {
        match self {
            Effect::Put { value, .. } => Some(value),
            Effect::Delete | Effect::Add(_) => None,
        }
    }

    /// Whether the effect stores a value whose TTL can expire during the run.
    pub fn may_expire(&self) -> bool {
        matches!(self, Effect::Put { ttl_ms: Some(ttl_ms), .. } if *ttl_ms < LONG_TTL_MS)
    }
}

impl Write {
    pub fn is_committed_transaction(&self) -> bool {
        self.changes.len() > 1 && self.acknowledgement.is_some()
    }

    /// The size of its keys and values.
    pub fn bytes(&self) -> usize {
        let bytes = |it: &Change| {
            it.key.len() + it.effect.value().map_or(0, |name| value_bytes(&it.key, name))
        };
        self.changes.iter().map(bytes).sum()
    }
}

/// The operations of `history` that changed a key, or may have.
pub fn of_history(history: &History, key_sets: u16) -> impl Iterator<Item = Write> {
    history.operations.iter().filter_map(move |it| of_operation(it, key_sets))
}

fn of_operation(operation: &Operation, key_sets: u16) -> Option<Write> {
    let Operation { key, request, lifetime_ms, invoke_ns, completion, .. } = operation;
    let mut effect = match request {
        Request::Get => return None,
        Request::Put { value } | Request::Cas { value: Some(value), .. } => {
            Effect::Put { value: value.clone(), ttl_ms: *lifetime_ms }
        }
        Request::Delete | Request::Cas { value: None, .. } => Effect::Delete,
        Request::Incr { by } => Effect::Add(*by),
    };
    let acknowledgement = match completion {
        Completion::Ok { return_ns, answer } if answer.has_effect() => {
            if let Reply::Number(Some(number)) = answer.reply {
                effect = Effect::put(&number.to_string());
            }
            let revision = answer.revision.expect("the load records the revision of every write");
            Some(Acknowledgement { received: Time(*return_ns), revision })
        }
        Completion::Ok { .. } | Completion::Fail { .. } => return None,
        Completion::Unknown => None,
    };
    Some(Write {
        set: placement::key_set(key.as_bytes(), key_sets),
        invoked: Time(*invoke_ns),
        changes: vec![Change { key: key.clone(), effect }],
        acknowledgement,
    })
}
