//! The value of the key `lease/NAME`: the lease's id, its TTL and its keys.
//!
//! ```text
//!   current format                     format of earlier versions
//!   lease ID TTL_MS                    TTL_MS
//!   LOSS_EPOCH.OP KEY                  KEY
//!   ...                                ...
//! ```
//!
//! Keys are written as `text::shown`. A record keeps its format for life: clients of earlier
//! versions may still renew it, and they change the keys' revisions without recording them. They
//! cannot parse the current format, and so leave those leases alone.

use std::collections::BTreeMap;
use std::time::Duration;

use tandem_protocol::text;
use tandem_protocol::types::{Key, LossEpoch, Op, Revision};

/// The bytes of a line in addition to its key: a newline, a revision and a space. Revisions are
/// padded to this width, because a full server would refuse a renewal that makes the record longer.
const LINE_BYTES: usize = "\n4294967295.18446744073709551615 ".len();

/// The maximum length of the first line.
const HEADER_BYTES_MAX: usize = 64;

/// Distinguishes a lease from earlier and later leases of the same name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct ClientSideLeaseId(pub(super) u128);

/// The evidence that a key still belongs to the lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub(super) enum KeyOwnershipProof {
    /// The key has a TTL. Earlier versions recorded nothing better.
    Legacy,
    /// The key has this revision, which a put or a renewal of the lease gave it.
    Revision(Revision),
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct ClientSideLeaseRecord {
    /// None in the format of earlier versions.
    pub(super) id: Option<ClientSideLeaseId>,
    pub(super) ttl: Duration,
    keys: BTreeMap<Key, KeyOwnershipProof>,
    /// The length of the encoding, with the longest possible first line.
    bytes_max: usize,
}

impl ClientSideLeaseRecord {
    pub(super) fn new(id: Option<ClientSideLeaseId>, ttl: Duration) -> ClientSideLeaseRecord {
        let ttl = Duration::from_millis(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        ClientSideLeaseRecord { id, ttl, keys: BTreeMap::new(), bytes_max: HEADER_BYTES_MAX }
    }

    /// None if the value is not a lease.
    pub(super) fn parse(value: &[u8]) -> Option<ClientSideLeaseRecord> {
        let mut lines = std::str::from_utf8(value).ok()?.split('\n');
        let header = lines.next()?;
        let (id, ttl) = match header.strip_prefix("lease ") {
            Some(rest) => {
                let (id, ttl) = rest.split_once(' ')?;
                (Some(ClientSideLeaseId(u128::from_str_radix(id, 16).ok()?)), ttl)
            }
            None => (None, header),
        };
        let mut record = ClientSideLeaseRecord::new(id, Duration::from_millis(ttl.parse().ok()?));
        for line in lines {
            let (claim, key) = match id {
                Some(_) => {
                    let (revision, key) = line.split_once(' ')?;
                    let (loss_epoch, op) = revision.split_once('.')?;
                    let loss_epoch = LossEpoch(loss_epoch.parse().ok()?);
                    let op = Op(op.parse().ok()?);
                    (KeyOwnershipProof::Revision(Revision { loss_epoch, op }), key)
                }
                None => (KeyOwnershipProof::Legacy, line),
            };
            record.insert(text::unescaped(key.as_bytes()).ok()?.into_owned().into(), claim);
        }
        Some(record)
    }

    pub(super) fn encode(&self) -> String {
        let ttl = self.ttl.as_millis();
        let header = self.id.map_or(ttl.to_string(), |id| format!("lease {:032x} {ttl}", id.0));
        self.keys.iter().fold(header, |text, (key, &claim)| text + &line(key, claim))
    }

    /// Whether both records describe the same lease. Legacy leases can differ only in their TTLs.
    pub(super) fn is_same_lease(&self, other: &ClientSideLeaseRecord) -> bool {
        (self.id, self.ttl) == (other.id, other.ttl)
    }

    pub(super) fn keys(&self) -> &BTreeMap<Key, KeyOwnershipProof> {
        &self.keys
    }

    /// The claim to a key that this lease has written at `revision`.
    pub(super) fn claim_at(&self, revision: Revision) -> KeyOwnershipProof {
        self.id.map_or(KeyOwnershipProof::Legacy, |_| KeyOwnershipProof::Revision(revision))
    }

    /// Whether the record fits into `bytes_max` with `key`.
    pub(super) fn has_room_for(&self, key: &Key, bytes_max: usize) -> bool {
        self.keys.contains_key(key) || self.bytes_max + self.line_bytes(key) <= bytes_max
    }

    /// Adds a claim. The newer of two claims to a key wins, so merging is commutative.
    pub(super) fn insert(&mut self, key: Key, claim: KeyOwnershipProof) {
        if let Some(known) = self.keys.get_mut(&key) {
            *known = claim.max(*known);
        } else {
            self.bytes_max += self.line_bytes(&key);
            self.keys.insert(key, claim);
        }
    }

    /// Removes a claim that has turned out to be void, unless the key has a newer one.
    pub(super) fn remove(&mut self, key: &Key, claim: KeyOwnershipProof) {
        if self.keys.get(key).is_some_and(|&known| known <= claim) {
            self.keys.remove(key);
            self.bytes_max -= self.line_bytes(key);
        }
    }

    fn line_bytes(&self, key: &Key) -> usize {
        text::escaped(key).to_string().len() + self.id.map_or(1, |_| LINE_BYTES)
    }
}

/// The text that adds a claim when it is appended to a record.
pub(super) fn line(key: &Key, claim: KeyOwnershipProof) -> String {
    match claim {
        KeyOwnershipProof::Legacy => format!("\n{}", text::escaped(key)),
        KeyOwnershipProof::Revision(it) => {
            format!("\n{:010}.{:020} {}", it.loss_epoch.0, it.op.0, text::escaped(key))
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: both formats are read and written exactly, and claims merge in any order.
    //! Method: records written by hand.

    use super::*;

    fn at(op: u64) -> KeyOwnershipProof {
        KeyOwnershipProof::Revision(Revision { loss_epoch: LossEpoch(1), op: Op(op) })
    }

    #[test]
    fn both_formats_are_kept_as_they_are() {
        let current = "lease 000000000000000000000000000000ff 30000\n\
                       0000000001.00000000000000000007 a key\n\
                       0000000001.00000000000000000009 $'b\\n\\xff'";
        for (text, claim) in
            [(current, at(7)), ("30000\na key\n$'b\\n\\xff'", KeyOwnershipProof::Legacy)]
        {
            let record = ClientSideLeaseRecord::parse(text.as_bytes()).expect("a lease");
            assert_eq!(record.ttl, Duration::from_secs(30));
            assert_eq!(record.keys().get(&b"a key"[..]), Some(&claim));
            assert!(record.keys().contains_key(&b"b\n\xff"[..]));
            assert_eq!(record.encode(), text);
        }
        for other in ["", "hello", "lease x 1", "lease 1 1\nkey", "lease 1 1\n1 key"] {
            assert_eq!(ClientSideLeaseRecord::parse(other.as_bytes()), None, "{other:?}");
        }
    }

    #[test]
    fn the_newest_claim_wins() {
        let empty = ClientSideLeaseRecord::new(Some(ClientSideLeaseId(1)), Duration::from_secs(1));
        let (mut record, key) = (empty.clone(), Key::from("k"));
        record.insert(key.clone(), at(5));
        record.insert(key.clone(), at(3));
        record.remove(&key, at(4));
        assert_eq!(record.keys().get(&key), Some(&at(5)));
        record.remove(&key, at(5));
        assert_eq!(record, empty);
    }

    #[test]
    fn a_full_record_has_room_for_the_longest_revisions() {
        let longest = Revision { loss_epoch: LossEpoch(u32::MAX), op: Op(u64::MAX) };
        let mut record =
            ClientSideLeaseRecord::new(Some(ClientSideLeaseId(u128::MAX)), Duration::MAX);
        for key in (0..1_000).map(|it| Key::from(format!("key {it}"))) {
            if record.has_room_for(&key, 1_000) {
                record.insert(key, KeyOwnershipProof::Revision(longest));
            }
        }
        assert!((950..=1_000).contains(&record.encode().len()), "{}", record.encode().len());
    }
}
