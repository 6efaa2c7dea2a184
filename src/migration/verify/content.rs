//! A summary of one key that is the same for Redis and Tandem, whatever their encodings.
//!
//! It omits what Redis does not replicate: the times and delivery counts of a consumer group, its
//! counter of read entries, its consumers without pending entries, and the pending entries that
//! were deleted from the stream.

use std::hash::Hash;

use tandem_backup::{BackupError, CollectionView, Downloaded, download};
use tandem_client::{ErrorKind, Session};
use tandem_protocol::collections::ValueKind;
use tandem_protocol::types::Key;
use tandem_rdb::element::Element;
use tandem_rdb::list::list_elements;
use tandem_rdb::payload::{self, DecodedValue, PayloadError};
use tandem_rdb::writer::FIELD_DEADLINE_MAX;
use tandem_redis::hyperloglog_registers;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

/// A TTL in Tandem starts at its commit, which a failover can delay.
const TTL_TOLERANCE_MS: i64 = 5_000;

/// Only the difference between the clocks lets a key expire earlier in Tandem.
const EARLY_EXPIRY_MS: i64 = 200;

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum KeyContent {
    Absent,
    Present(KeySummary),
    /// A phrase such as "has the module type ReJSON-RL".
    Unreadable(String),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct KeySummary {
    kind: ValueKind,
    /// The bytes of a string, or the elements of a collection.
    length: u64,
    elements: u128,
    groups: u128,
    deadline_ms: Option<i64>,
}

impl KeyContent {
    /// From the reply to `DUMP`.
    pub fn of_payload(payload: Option<&[u8]>, deadline_ms: Option<i64>) -> KeyContent {
        match payload.map(payload::decode) {
            None => KeyContent::Absent,
            Some(Ok(DecodedValue::String(value))) => KeyContent::of_string(&value, deadline_ms),
            Some(Ok(DecodedValue::Collection(it))) => {
                KeyContent::of_collection(it.view(), deadline_ms)
            }
            Some(Err(PayloadError::Unsupported(cause))) => KeyContent::Unreadable(cause),
            Some(Err(PayloadError::TooLarge)) => KeyContent::Unreadable("exceeds 1 GiB".to_owned()),
            Some(Err(_)) => KeyContent::Unreadable("is invalid, or has an unknown type".to_owned()),
        }
    }

    pub async fn read(session: &Session, key: &Key) -> Result<KeyContent, BackupError> {
        let deadline =
            |ttl_ms: u128| crate::wall_ms().saturating_add(ttl_ms.try_into().unwrap_or(i64::MAX));
        match session.get_with_ttl(key.clone()).await {
            Ok(read) => {
                let deadline_ms = read.expires_in.map(|ttl| deadline(ttl.as_millis()));
                let string = read.item.map(|item| KeyContent::of_string(&item.value, deadline_ms));
                return Ok(string.unwrap_or(KeyContent::Absent));
            }
            Err(error) if error.kind() == ErrorKind::WrongType => {}
            Err(error) => return Err(error.into()),
        }
        Ok(match download(session, key).await? {
            Downloaded::Collection(collection, version) => KeyContent::of_collection(
                collection.view(),
                version.ttl_ms.map(|it| deadline(it.into())),
            ),
            Downloaded::Absent => KeyContent::Absent,
            Downloaded::String(..) | Downloaded::Changed => {
                KeyContent::Unreadable("is changing".to_owned())
            }
        })
    }

    /// Whether the two are equal, apart from their expiry times.
    pub fn has_contents_of(&self, other: &KeyContent) -> bool {
        match (self, other) {
            (KeyContent::Present(own), KeyContent::Present(other)) => {
                KeySummary { deadline_ms: other.deadline_ms, ..*own } == *other
            }
            _ => self == other,
        }
    }

    /// How Tandem's content differs from this one of the source, as a phrase about the key.
    pub fn difference(&self, tandem: &KeyContent, now_ms: i64) -> Option<String> {
        use KeyContent::{Absent, Present, Unreadable};
        let expires_within =
            |key: &KeySummary, ms| key.deadline_ms.is_some_and(|at| at < now_ms + ms);
        let (source, tandem) = match (self, tandem) {
            (Unreadable(cause), _) => {
                return Some(format!("cannot be compared: it {cause} on the source"));
            }
            (_, Unreadable(cause)) => {
                return Some(format!("cannot be compared: it {cause} in Tandem"));
            }
            (Absent, Absent) => return None,
            (Present(key), Absent) if expires_within(key, EARLY_EXPIRY_MS) => return None,
            (Absent, Present(key)) if expires_within(key, TTL_TOLERANCE_MS) => return None,
            (Present(_), Absent) => return Some("is missing in Tandem".to_owned()),
            (Absent, Present(_)) => return Some("exists only in Tandem".to_owned()),
            (Present(source), Present(tandem)) => (source, tandem),
        };
        let both = |what: &str, describe: &dyn Fn(&KeySummary) -> String| {
            let [source, tandem] = [source, tandem].map(describe);
            Some(format!("has {what} {source} on the source, and {tandem} in Tandem"))
        };
        let has_same_ttl = match (source.deadline_ms, tandem.deadline_ms) {
            (Some(one), Some(other)) => one.abs_diff(other) <= TTL_TOLERANCE_MS.unsigned_abs(),
            (one, other) => one == other,
        };
        let ttl = |at: i64| format!("{} s", at.saturating_sub(now_ms) / 1_000);
        match () {
            () if source.kind != tandem.kind => both("the type", &|key| key.kind.name().to_owned()),
            () if source.length != tandem.length => {
                both("the length", &|key| key.length.to_string())
            }
            () if source.elements != tandem.elements => Some("has other contents".to_owned()),
            () if source.groups != tandem.groups => Some("has other consumer groups".to_owned()),
            () if !has_same_ttl => {
                both("the TTL", &|key| key.deadline_ms.map_or("none".to_owned(), ttl))
            }
            () => None,
        }
    }

    fn of_string(value: &[u8], deadline_ms: Option<i64>) -> KeyContent {
        let registers = hyperloglog_registers(value);
        let value = registers.as_deref().unwrap_or(value);
        let kind = ValueKind::String;
        let length = value.len() as u64;
        let elements = xxh3_128(value);
        KeyContent::Present(KeySummary { kind, length, elements, groups: 0, deadline_ms })
    }

    /// The digests are sums, so that only a list depends on the order of its elements.
    fn of_collection(view: Option<CollectionView<'_>>, deadline_ms: Option<i64>) -> KeyContent {
        let Some(view) = view else { return KeyContent::Absent };
        let mut key =
            KeySummary { kind: view.kind, length: 0, elements: 0, groups: 0, deadline_ms };
        let (mut group, mut consumer) = Default::default();
        let mut ids = Vec::new();
        let expired_through = (crate::wall_ms() + EARLY_EXPIRY_MS).unsigned_abs();
        let listed = list_elements(&view, &mut |element| {
            let rank = if key.kind == ValueKind::List { key.length } else { 0 };
            let (digest, counts, hash) = match element {
                Element::Item(item) => (&mut key.elements, 1, digest_of((rank, item))),
                Element::Field(field, value) => (&mut key.elements, 1, digest_of((field, value))),
                // A source keeps an expired field until it gets to it.
                Element::ExpiringField(.., deadline) if deadline <= expired_through => {
                    return Ok(());
                }
                Element::ExpiringField(field, value, deadline) => {
                    let deadline = deadline.min(FIELD_DEADLINE_MAX);
                    (&mut key.elements, 1, digest_of((field, value, deadline)))
                }
                // Adding zero turns -0 into 0.
                Element::Scored(member, score) => {
                    (&mut key.elements, 1, digest_of((member, (score + 0.0).to_bits())))
                }
                Element::Entry { id, fields } => {
                    ids.push(id);
                    (&mut key.elements, 1, digest_of((id, fields)))
                }
                Element::Position { last_id, .. } => (&mut key.elements, 0, digest_of(last_id)),
                Element::Group { name, last_id, .. } => {
                    group = name;
                    (&mut key.groups, 0, digest_of((&group, last_id)))
                }
                Element::Consumer { name, .. } => {
                    consumer = name;
                    return Ok(());
                }
                Element::Pending { id, .. } if ids.binary_search(&id).is_err() => return Ok(()),
                Element::Pending { id, .. } => {
                    (&mut key.groups, 0, digest_of((&group, &consumer, id)))
                }
            };
            *digest = digest.wrapping_add(hash);
            key.length += counts;
            Ok(())
        });
        match listed {
            Err(_) => KeyContent::Unreadable("is corrupt".to_owned()),
            Ok(()) if key.kind == ValueKind::Hash && key.length == 0 => KeyContent::Absent,
            Ok(()) => KeyContent::Present(key),
        }
    }
}

fn digest_of(value: impl Hash) -> u128 {
    let mut hasher = Xxh3Default::new();
    value.hash(&mut hasher);
    hasher.digest128()
}
