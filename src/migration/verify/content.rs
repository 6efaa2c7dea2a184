//! A summary of one key that is the same for Redis and Tandem, whatever their encodings.
//!
//! It omits what Redis does not replicate: the times and delivery counts of a consumer group, its
//! counter of read entries, its consumers without pending entries, and the pending entries that
//! were deleted from the stream.

use std::collections::BTreeMap;
use std::hash::Hash;

use tandem_backup::{
    BackupError, ClusterClock, CollectionView, Downloaded, FIELD_CLOCK_TOLERANCE_MS, download,
};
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

/// Redis limits the deadlines of fields, so those in the distant future count as equal.
const DISTANT_DEADLINE_MS: i64 = (FIELD_DEADLINE_MAX / 2).cast_signed();

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum KeyContent {
    Absent,
    Present(KeySummary),
    /// A phrase such as "has the module type ReJSON-RL".
    Unreadable(String),
}

/// Its deadlines are times of this machine's clock.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KeySummary {
    kind: ValueKind,
    /// The bytes of a string, or the elements of a collection.
    length: u64,
    elements: u128,
    groups: u128,
    deadline_ms: Option<i64>,
    /// The deadlines of the fields that have a TTL, by their shares of `elements`.
    field_deadlines: BTreeMap<u128, i64>,
}

impl KeyContent {
    /// From the reply to `DUMP` of a server whose clock is `ahead_ms` ahead of this machine's.
    pub fn of_payload(
        payload: Option<&[u8]>,
        deadline_ms: Option<i64>,
        ahead_ms: i64,
    ) -> KeyContent {
        match payload.filter(|it| !payload::is_empty_collection(it)).map(payload::decode) {
            None => KeyContent::Absent,
            Some(Ok(DecodedValue::String(value))) => KeyContent::of_string(&value, deadline_ms),
            Some(Ok(DecodedValue::Collection(it))) => {
                KeyContent::of_collection(it.view(), deadline_ms, ahead_ms)
            }
            Some(Err(PayloadError::Unsupported(cause))) => KeyContent::Unreadable(cause),
            Some(Err(PayloadError::TooLarge)) => KeyContent::Unreadable("exceeds 1 GiB".to_owned()),
            Some(Err(_)) => KeyContent::Unreadable("is invalid, or has an unknown type".to_owned()),
        }
    }

    pub async fn read(
        session: &Session,
        clock: &ClusterClock,
        key: &Key,
    ) -> Result<KeyContent, BackupError> {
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
            Downloaded::Collection(collection, version) => {
                let deadline_ms = version.ttl_ms.map(|it| deadline(it.into()));
                if collection.view().is_some_and(|it| it.earliest_field_deadline().is_some()) {
                    clock.refresh(session, key).await?;
                }
                KeyContent::of_collection(collection.view(), deadline_ms, clock.ahead_ms())
            }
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
                let contents = |key: &KeySummary| (key.kind, key.length, key.elements, key.groups);
                contents(own) == contents(other)
            }
            _ => self == other,
        }
    }

    /// A copy without the fields that expire before `limit_ms`, and that `other` has already lost.
    fn without_expired_fields(&self, other: &KeyContent, limit_ms: i64) -> KeyContent {
        let KeyContent::Present(mut key) = self.clone() else { return self.clone() };
        let is_shared = |field: &u128| match other {
            KeyContent::Present(other) => other.field_deadlines.contains_key(field),
            _ => false,
        };
        key.field_deadlines.retain(|field, deadline_ms| {
            let is_kept = *deadline_ms >= limit_ms || is_shared(field);
            if !is_kept {
                key.elements = key.elements.wrapping_sub(*field);
                key.length -= 1;
            }
            is_kept
        });
        match key.kind {
            ValueKind::Hash if key.length == 0 => KeyContent::Absent,
            _ => KeyContent::Present(key),
        }
    }

    /// How Tandem's content differs from this one of the source, as a phrase about the key.
    pub fn difference(&self, tandem: &KeyContent, now_ms: i64) -> Option<String> {
        use KeyContent::{Absent, Present, Unreadable};
        let expires_within =
            |key: &KeySummary, ms| key.deadline_ms.is_some_and(|at| at < now_ms + ms);
        let early_ms = EARLY_EXPIRY_MS + FIELD_CLOCK_TOLERANCE_MS;
        let source = self.without_expired_fields(tandem, now_ms + early_ms);
        let tandem = tandem.without_expired_fields(self, now_ms + TTL_TOLERANCE_MS);
        let (source, tandem) = match (&source, &tandem) {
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
        let has_same_ttl = are_close(source.deadline_ms, tandem.deadline_ms);
        let mut fields = source.field_deadlines.keys().chain(tandem.field_deadlines.keys());
        let has_same_field_ttls = fields.all(|field| {
            let [source, tandem] = [source, tandem].map(|key| key.field_deadlines.get(field));
            are_close(source.copied(), tandem.copied())
        });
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
            () if !has_same_field_ttls => Some("has a field with another TTL".to_owned()),
            () => None,
        }
    }

    fn of_string(value: &[u8], deadline_ms: Option<i64>) -> KeyContent {
        let registers = hyperloglog_registers(value);
        let value = registers.as_deref().unwrap_or(value);
        let kind = ValueKind::String;
        let length = value.len() as u64;
        let elements = xxh3_128(value);
        KeyContent::Present(KeySummary { length, elements, ..KeySummary::empty(kind, deadline_ms) })
    }

    /// The digests are sums, so that only a list depends on the order of its elements.
    fn of_collection(
        view: Option<CollectionView<'_>>,
        deadline_ms: Option<i64>,
        ahead_ms: i64,
    ) -> KeyContent {
        let Some(view) = view else { return KeyContent::Absent };
        let mut key = KeySummary::empty(view.kind, deadline_ms);
        let (mut group, mut consumer) = Default::default();
        let mut ids = Vec::new();
        let listed = list_elements(&view, &mut |element| {
            let rank = if key.kind == ValueKind::List { key.length } else { 0 };
            let (digest, counts, hash) = match element {
                Element::Item(item) => (&mut key.elements, 1, digest_of((rank, item))),
                Element::Field(field, value) => (&mut key.elements, 1, digest_of((field, value))),
                Element::ExpiringField(field, value, deadline) => {
                    let hash = digest_of((field, value));
                    let local =
                        i64::try_from(deadline).unwrap_or(i64::MAX).saturating_sub(ahead_ms);
                    key.field_deadlines.insert(hash, local.min(DISTANT_DEADLINE_MS));
                    (&mut key.elements, 1, hash)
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
            Ok(()) => KeyContent::Present(key),
        }
    }
}

impl KeySummary {
    fn empty(kind: ValueKind, deadline_ms: Option<i64>) -> KeySummary {
        let field_deadlines = BTreeMap::new();
        KeySummary { kind, length: 0, elements: 0, groups: 0, deadline_ms, field_deadlines }
    }
}

fn are_close(one_ms: Option<i64>, other_ms: Option<i64>) -> bool {
    match (one_ms, other_ms) {
        (Some(one), Some(other)) => one.abs_diff(other) <= TTL_TOLERANCE_MS.unsigned_abs(),
        (one, other) => one == other,
    }
}

fn digest_of(value: impl Hash) -> u128 {
    let mut hasher = Xxh3Default::new();
    value.hash(&mut hasher);
    hasher.digest128()
}

#[cfg(test)]
mod tests {
    //! Goal: the TTL of a field is compared as that of a key is, whatever the clocks say.
    //! Method: hashes with one such field, from two servers whose clocks are wrong.

    use tandem_rdb::builder::CollectionBuilder;

    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;

    /// The value and the TTL of the field, unless it is absent.
    type Field = Option<(&'static str, Option<i64>)>;

    fn hash(field: Field, ahead_ms: i64) -> KeyContent {
        let mut builder = CollectionBuilder::new(ValueKind::Hash, usize::MAX);
        builder.push(Element::Field("other".into(), "value".into())).expect("it is valid");
        if let Some((value, ttl_ms)) = field {
            let deadline_ms = ttl_ms.map(|ttl_ms| (NOW_MS + ahead_ms + ttl_ms).unsigned_abs());
            let element = Element::field("field".into(), value.into(), deadline_ms);
            builder.push(element).expect("it is valid");
        }
        KeyContent::of_collection(builder.finish().expect("it is valid").view(), None, ahead_ms)
    }

    #[test]
    fn fields_have_the_tolerance_of_keys() {
        let field = |ttl_ms| Some(("a", Some(ttl_ms)));
        for (source, tandem, is_equal) in [
            (field(60_000), field(64_000), true),
            (field(60_000), field(66_000), false),
            (field(60_000), Some(("b", Some(60_000))), false),
            (field(60_000), Some(("a", None)), false),
            (field(100), Some(("a", None)), false),
            (field(60_000), None, false),
            (field(-100), None, true),
            (None, field(4_000), true),
            (None, field(6_000), false),
        ] {
            let difference = hash(source, -900_000).difference(&hash(tandem, 300_000), NOW_MS);
            assert_eq!(difference.is_none(), is_equal, "{source:?}, {tandem:?}: {difference:?}");
        }
    }
}
