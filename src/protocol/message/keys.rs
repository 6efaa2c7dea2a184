//! The `[[keys]]` rules, which make the writes of all clients to a prefix primary-only (rule 20).

use serde::{Deserialize, Serialize};

use super::Command;
use crate::keyspace::has_prefix;
use crate::mutants::{Mutant, planted};
use crate::types::{Epoch, Key, KeySet};

/// The entries of `[[keys]]`. A prefix has `None` if its writes wait for every replica.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeyRules(pub Vec<(Key, Option<OnPending>)>);

/// The handling of a write to a key whose previous write is not replicated yet.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum OnPending {
    /// The write is acknowledged once every replica has it.
    Wait,
    Refuse,
}

/// The primary-only writes of one epoch that a failover has lost. Only writes whose status a client
/// has queried are counted.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct LostWrites {
    pub set: KeySet,
    pub epoch: Epoch,
    pub count: u64,
}

impl KeyRules {
    /// Returns the rule of the longest matching prefix, if it acknowledges `command` at the
    /// primary.
    ///
    /// Clients of every version build transactions, locks and leases from conditional writes, so no
    /// rule applies to those.
    #[must_use]
    #[inline]
    pub fn primary_only_rule(&self, command: &Command) -> Option<OnPending> {
        if self.0.is_empty() || !command.allows_primary_ack() {
            return None;
        }
        if command.is_conditional() && !planted(Mutant::PrimaryOnlyTransaction) {
            return None;
        }
        let key = command.key()?;
        self.0.iter().filter(|it| has_prefix(key, &it.0)).max_by_key(|it| it.0.len())?.1
    }
}

#[cfg(test)]
mod tests {
    //! Goal: no rule of the shared keyspace weakens the writes of a namespace (rule 83).
    //! Method: the rule for all keys, and the same put in both keyspaces.

    use super::*;
    use crate::keyspace::{Keyspace, NamespaceId, NamespacePrefix};

    #[test]
    fn the_empty_prefix_covers_no_namespace() {
        let rules = KeyRules(vec![(Key::new(), Some(OnPending::Wait))]);
        let applies = |keyspace: Keyspace| {
            let put = Command::Put { key: keyspace.qualify(&"key".into()), value: "value".into() };
            rules.primary_only_rule(&put).is_some()
        };
        let namespace = Keyspace::Namespace(NamespacePrefix::new(NamespaceId([1; 6]), None));
        assert_eq!([Keyspace::Shared, namespace].map(applies), [true, false]);
    }
}
