//! The keys that a backup or an export lacks, because no replica has them (rule 76).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tandem_protocol::damage::KeyRange;
use tandem_protocol::placement::Partitioner;
use tandem_protocol::text;
use tandem_protocol::types::{Key, KeySet};

use crate::manifest::BackupManifest;
use crate::text::counted;
use crate::{BackupError, Frontend};

/// Keys are escaped as in the output of the command line.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Omission {
    /// Any keys with `after < key <= through` in one key set. `None` is an open end.
    Range { key_set: u16, after: Option<String>, through: Option<String> },
    /// A collection or a long string that lacks pages.
    Key(String),
}

impl Omission {
    #[must_use]
    pub fn range(set: KeySet, keys: &KeyRange) -> Omission {
        let end = |key: &Option<Key>| key.as_deref().map(|key| text::escaped(key).to_string());
        Omission::Range { key_set: set.0, after: end(&keys.after), through: end(&keys.through) }
    }

    pub(crate) fn key(key: &[u8]) -> Omission {
        Omission::Key(text::escaped(key).to_string())
    }
}

impl fmt::Display for Omission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Omission::Key(key) => write!(f, "the key {key}, whose value is damaged"),
            Omission::Range { key_set, after, through } => {
                write!(f, "the damaged keys of key set {key_set}")?;
                after.iter().try_for_each(|key| write!(f, " after {key}"))?;
                through.iter().try_for_each(|key| write!(f, " up to {key}"))
            }
        }
    }
}

/// The keys that one backup omits, as a filter for the keys of another backup.
pub(crate) struct OmittedKeys {
    partitioner: Partitioner,
    ranges: BTreeMap<KeySet, Vec<KeyRange>>,
    keys: BTreeSet<Key>,
}

impl OmittedKeys {
    /// Fails if the backup in `directory` is complete.
    pub(crate) fn of_backup(directory: &Path) -> Result<OmittedKeys, BackupError> {
        let manifest = BackupManifest::load(directory)?;
        if manifest.omitted.is_empty() {
            return Err(BackupError::local(format!(
                "{} omits no keys; --omitted-by needs a backup that was taken while the keys were \
                 damaged, before they were discarded",
                directory.display()
            )));
        }
        OmittedKeys::new(manifest.spread(), &manifest.omitted)
            .map_err(|cause| BackupError::damaged_file(directory, &format!("has an {cause}")))
    }

    fn new(partitioner: Partitioner, omitted: &[Omission]) -> Result<OmittedKeys, String> {
        let parse = |key: &str| text::unescaped(key.as_bytes()).map(|it| Key::from(it.to_vec()));
        let (mut ranges, mut keys) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
        for omission in omitted {
            match omission {
                Omission::Key(key) => drop(keys.insert(parse(key)?)),
                Omission::Range { key_set, after, through } => {
                    let after = after.as_deref().map(parse).transpose()?;
                    let through = through.as_deref().map(parse).transpose()?;
                    ranges.entry(KeySet(*key_set)).or_default().push(KeyRange { after, through });
                }
            }
        }
        Ok(OmittedKeys { partitioner, ranges, keys })
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let ranges = self.ranges.get(&self.partitioner.key_set(key));
        self.keys.contains(key) || ranges.into_iter().flatten().any(|range| range.contains(key))
    }
}

/// Names each omission in a warning, and fails if there is any. `what` is "backup" or "export".
pub fn require_complete(
    what: &str,
    omitted: &[Omission],
    frontend: &dyn Frontend,
) -> Result<(), BackupError> {
    omitted.iter().for_each(|omission| frontend.warn(&format!("the {what} omits {omission}")));
    if omitted.is_empty() { Ok(()) } else { Err(BackupError::damaged(summary(what, omitted))) }
}

pub(crate) fn summary(what: &str, omitted: &[Omission]) -> String {
    format!(
        "the {what} is incomplete: it omits {}, which no replica could read. It has all other keys",
        counts(omitted)
    )
}

/// Like `require_complete`, before an export has written anything. `reason` says why this export
/// cannot omit keys, and what to do instead.
pub(crate) fn forbid(
    omitted: &[Omission],
    reason: &str,
    frontend: &dyn Frontend,
) -> Result<(), BackupError> {
    require_complete("export", omitted, frontend).map_err(|failure| {
        let counts = counts(omitted);
        failure.reworded(|_| {
            format!("nothing was exported, because no replica could read {counts}, and {reason}")
        })
    })
}

fn counts(omitted: &[Omission]) -> String {
    let keys = omitted.iter().filter(|it| matches!(it, Omission::Key(_))).count();
    let counts = [(omitted.len() - keys, "key range"), (keys, "large value")];
    let present = counts.into_iter().filter(|(count, _)| *count > 0);
    Vec::from_iter(present.map(|(count, noun)| counted(count, noun))).join(" and ")
}

#[cfg(test)]
mod tests {
    //! Goal: the omissions of a backup select exactly the keys that it lacks.
    //! Method: a range with binary ends in one of two key sets, and a single key.

    use super::*;

    #[test]
    fn a_range_selects_only_the_keys_of_its_key_set() {
        let (partitioner, key) = (Partitioner::from(2), |byte: u8| Key::from(vec![0xff, byte]));
        let range = KeyRange { after: Some(key(10)), through: Some(key(100)) };
        let omitted = [Omission::range(KeySet(1), &range), Omission::key(&key(200))];
        let keys = OmittedKeys::new(partitioner, &omitted).expect("the keys are valid");
        for byte in 0..=u8::MAX {
            let is_in_range =
                (11..=100).contains(&byte) && partitioner.key_set(&key(byte)) == KeySet(1);
            assert_eq!(keys.contains(&key(byte)), is_in_range || byte == 200, "{byte}");
        }
    }
}
