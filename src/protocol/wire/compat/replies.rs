//! Converts replies to and from their old encoding.
//!
//! Several replies share the encoding `Answer::Page` or `Answer::Absent`, so upgrading an answer
//! requires the command that it responds to.

use bytes::Bytes;

use super::released::{self, Answer};
use crate::database::is_functions_key;
use crate::message::{
    AckLevel, ChangeEvent, Command, FEATURE_KEY_RULES, Outcome, Refusal, Reply, StepResult,
};
use crate::row::{ScannedKey, ValueKind};
use crate::types::{Position, Record, Revision, Value};

/// In the ID of an answer: only the primary has acknowledged the write. Clients with
/// `FEATURE_KEY_RULES` never set this bit in a request.
pub const EARLY_BY_RULE: u64 = 1 << 39;

// The last byte of the key of a record that carries a `ChangeEvent`.
const DELETED: u8 = 0;
const STORED: u8 = 1;
const STORED_WITH_TTL: u8 = 2;

/// Returns the ID under which a client with `features` gets `reply` to its request `id`.
#[must_use]
pub fn answer_id(id: u64, reply: &Reply, features: u64) -> u64 {
    let is_primary_only = matches!(reply, Reply::Written { ack_level: AckLevel::Primary, .. });
    if is_primary_only && features & FEATURE_KEY_RULES != 0 { id | EARLY_BY_RULE } else { id }
}

/// The inverse of `answer_id`: returns the request's ID and the acknowledgement level.
#[must_use]
pub fn split_answer_id(id: u64) -> (u64, AckLevel) {
    let ack_level = if id & EARLY_BY_RULE == 0 { AckLevel::Every } else { AckLevel::Primary };
    (id & !EARLY_BY_RULE, ack_level)
}

/// The form of `reply` for a client without `FEATURE_FORMAT_3`, if that differs. Such a client
/// cannot read a paged value, and gets no long message (rule 63) and no functions.
#[must_use]
pub fn reply_before_format_3(reply: &Reply) -> Option<Reply> {
    // Its `FLUSHDB` would delete the functions. A page that is not the last needs a key to resume.
    if let &Reply::Page { position, ref records, more, keys_only } = reply
        && records.iter().any(|it| is_functions_key(&it.key))
    {
        let records =
            Vec::from_iter(records.iter().filter(|it| !is_functions_key(&it.key)).cloned());
        if !more || !records.is_empty() {
            return Some(Reply::Page { position, records, more, keys_only });
        }
    }
    let is_paged = match reply {
        Reply::Page { records, .. } => records.iter().any(|it| it.kind.needs_format_3()),
        Reply::Events { position, events, .. }
            if events.iter().any(|it| it.kind == ValueKind::MessagePart) =>
        {
            let events = events.iter().filter(|it| !it.kind.needs_format_3()).cloned().collect();
            return Some(Reply::events(*position, events));
        }
        Reply::Events { events, .. } => events.iter().any(|it| it.kind.needs_format_3()),
        Reply::Executed { outcome: Outcome::Results(results), .. } => results.iter().any(
            |it| matches!(it, StepResult::Found(_, metadata) if metadata.kind.needs_format_3()),
        ),
        _ => false,
    };
    is_paged.then_some(Reply::Refused(Refusal::Unsupported))
}

/// The form of `reply` for a client without `FEATURE_LARGE_TRANSACTIONS`, if that differs.
#[must_use]
pub fn reply_without_continued_ops(reply: &Reply) -> Option<Reply> {
    let Reply::Events { position, events, continued } = reply else { return None };
    (!continued.is_empty()).then(|| Reply::events(*position, events.clone()))
}

/// The form of `reply` for a client without `FEATURE_BOUNDED_WAITS`, if that differs.
#[must_use]
#[inline]
pub fn reply_without_progress(reply: &Reply) -> Option<Reply> {
    let &Reply::Executed { position, outcome: Outcome::Alive { .. } } = reply else { return None };
    Some(Reply::Executed { position, outcome: Outcome::Pending })
}

/// Converts a reply for a client without `FEATURE_COMMANDS`. Such a client would take a collection
/// for a string, so it gets a refusal instead.
#[must_use]
#[inline]
pub fn downgrade_reply(reply: Reply) -> Answer {
    if reply.collection_kind().is_some() {
        return Answer::Refused(released::Refusal::Unsupported);
    }
    let page = |position, records| Answer::Page { position, records, more: false };
    match reply {
        Reply::Found { position, revision, value } => Answer::Found { position, revision, value },
        Reply::FoundWithTtl { position, revision, value, ttl_ms, .. } => {
            page(position, vec![ttl_record(revision, value, ttl_ms)])
        }
        Reply::Stat { position, revision, length, ttl_ms, .. } => {
            page(position, vec![ttl_record(revision, number_bytes(length), ttl_ms)])
        }
        Reply::Absent { position } | Reply::Unchanged { position } => Answer::Absent { position },
        Reply::Written { position, written, .. } => Answer::Written { position, written },
        Reply::Records { position, records } => page(position, records),
        Reply::Mismatch { position, found } => Answer::Mismatch { position, found },
        Reply::Rejected { position, reason } => Answer::Rejected { position, reason },
        Reply::Page { position, records, more, .. } => {
            let records = records.into_iter().map(ScannedKey::into_record).collect();
            Answer::Page { position, records, more }
        }
        Reply::Changes { position, ends, records, deleted } => {
            Answer::Changes { position, ends, records, deleted }
        }
        Reply::Events { position, events, .. } => {
            page(position, events.into_iter().map(downgrade_event).collect())
        }
        // No command in the old encoding has these replies.
        Reply::Executed { .. }
        | Reply::Rows { .. }
        | Reply::Skipped { .. }
        | Reply::Count { .. } => Answer::Refused(released::Refusal::Unsupported),
        Reply::Refused(refusal) => Answer::Refused(downgrade_refusal(refusal)),
        Reply::Forgotten { position } => Answer::Forgotten { position },
        Reply::Moved { configuration } => Answer::Moved { configuration },
    }
}

/// Converts the answer of a server without `FEATURE_COMMANDS`. `command` is `None` if its call has
/// already ended. `ack_level` comes from `split_answer_id`.
///
/// A page that does not decode for its command stays a `Reply::Page`, which `Command::accepts` then
/// rejects.
#[must_use]
pub fn upgrade_answer(answer: Answer, command: Option<&Command>, ack_level: AckLevel) -> Reply {
    match answer {
        Answer::Found { position, revision, value } => Reply::Found { position, revision, value },
        Answer::Absent { position } => match command {
            Some(Command::Update(_) | Command::Transaction { .. }) => Reply::Unchanged { position },
            _ => Reply::Absent { position },
        },
        Answer::Written { position, written } => Reply::Written { position, written, ack_level },
        Answer::Mismatch { position, found } => Reply::Mismatch { position, found },
        Answer::Rejected { position, reason } => Reply::Rejected { position, reason },
        Answer::Page { position, mut records, more } => {
            let keys_only = matches!(command, Some(Command::Scan { keys_only: true, .. }));
            if keys_only {
                // Version 0.1.0 sends the values too.
                records.iter_mut().for_each(|record| record.value = Value::new());
            }
            let carried = command.and_then(|command| upgrade_page(command, position, &records));
            carried.unwrap_or_else(|| {
                let records = records.into_iter().map(ScannedKey::from).collect();
                Reply::Page { position, records, more, keys_only }
            })
        }
        Answer::Refused(refusal) => Reply::Refused(upgrade_refusal(refusal)),
        Answer::Forgotten { position } => Reply::Forgotten { position },
        Answer::Moved { configuration } => Reply::Moved { configuration },
        Answer::Changes { position, ends, records, deleted } => {
            Reply::Changes { position, ends, records, deleted }
        }
    }
}

/// Returns the reply that a page carries for a command other than a scan.
fn upgrade_page(command: &Command, position: Position, records: &[Record]) -> Option<Reply> {
    let ttl_of = |record: &Record| match &record.key[..] {
        [] => Some(None),
        bytes => number_of(bytes).map(Some),
    };
    Some(match (command, records) {
        (Command::GetWithTtl { .. }, [record]) => {
            let (revision, value) = (record.revision, record.value.clone());
            Reply::FoundWithTtl { position, revision, value, ttl_ms: ttl_of(record)?, lease: None }
        }
        (Command::Stat { .. }, [record]) => {
            let (revision, length) = (record.revision, number_of(&record.value)?);
            Reply::Stat {
                position,
                revision,
                length,
                ttl_ms: ttl_of(record)?,
                lease: None,
                kind: ValueKind::String,
            }
        }
        (Command::Transaction { .. }, _) => Reply::Records { position, records: records.to_vec() },
        (Command::Watch { .. }, _) => Reply::events(position, upgrade_events(records)?),
        _ => return None,
    })
}

/// The record's key is the remaining TTL, or empty if the key has none.
fn ttl_record(revision: Revision, value: Value, ttl_ms: Option<u64>) -> Record {
    Record { key: ttl_ms.map(number_bytes).unwrap_or_default(), value, revision }
}

fn number_bytes(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_le_bytes())
}

fn number_of(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_le_bytes)
}

/// The record's key is the event's key, its TTL if it has one, its age, and its type.
pub(super) fn downgrade_event(event: ChangeEvent) -> Record {
    let ChangeEvent { key, value, revision, age_ms, ttl_ms, .. } = event;
    let mut bytes = Vec::with_capacity(key.len() + 13);
    bytes.extend_from_slice(&key);
    let kind = match (&value, ttl_ms) {
        (None, _) => DELETED,
        (Some(_), None) => STORED,
        (Some(_), Some(ttl_ms)) => {
            bytes.extend_from_slice(&ttl_ms.to_le_bytes());
            STORED_WITH_TTL
        }
    };
    bytes.extend_from_slice(&age_ms.to_le_bytes());
    bytes.push(kind);
    Record { key: bytes.into(), value: value.unwrap_or_default(), revision }
}

/// Returns `None` if any record is malformed.
pub(super) fn upgrade_events(records: &[Record]) -> Option<Vec<ChangeEvent>> {
    records.iter().map(upgrade_event).collect()
}

fn upgrade_event(record: &Record) -> Option<ChangeEvent> {
    let (&kind, rest) = record.key.split_last()?;
    let (rest, age_ms) = rest.split_last_chunk()?;
    let (key, ttl_ms) = match kind {
        DELETED | STORED => (rest, None),
        STORED_WITH_TTL => {
            let (key, ttl_ms) = rest.split_last_chunk()?;
            (key, Some(u64::from_le_bytes(*ttl_ms)))
        }
        _ => return None,
    };
    Some(ChangeEvent {
        key: record.key.slice(..key.len()),
        value: (kind != DELETED).then(|| record.value.clone()),
        revision: record.revision,
        age_ms: u32::from_le_bytes(*age_ms),
        ttl_ms,
        lease: None,
        kind: ValueKind::String,
    })
}

/// Converts a refusal to the closest one that the released type can represent.
#[must_use]
pub fn downgrade_refusal(refusal: Refusal) -> released::Refusal {
    use released::Refusal as Old;
    match refusal {
        Refusal::NotPrimary { configuration } => Old::NotPrimary { configuration },
        Refusal::Busy => Old::Busy,
        Refusal::BaseNeeded { base } => Old::BaseNeeded { base },
        Refusal::KeyTooLarge { bytes_max } => Old::KeyTooLarge { bytes_max },
        Refusal::ValueTooLarge { bytes_max } | Refusal::TransactionTooLarge { bytes_max } => {
            Old::ValueTooLarge { bytes_max }
        }
        Refusal::EmptyKey => Old::EmptyKey,
        Refusal::BelowWriteFloor { copies, floor } => Old::BelowWriteFloor { copies, floor },
        Refusal::Lost | Refusal::Damaged { .. } => Old::Lost,
        Refusal::Uninitialized => Old::Unborn,
        Refusal::UnknownSet => Old::UnknownSet,
        Refusal::Unsupported
        | Refusal::WrongKind { .. }
        | Refusal::FormatNotFinalized
        | Refusal::ReservedKey => Old::Unsupported,
        Refusal::Malformed | Refusal::TooManySteps { .. } => Old::Malformed,
        Refusal::TooManyTtls { bytes_max } | Refusal::TooManyLeases { bytes_max } => {
            Old::TooManyExpire { bytes_max }
        }
        Refusal::Full { server } => Old::Full { server },
        Refusal::PermissionDenied | Refusal::CertificateRevoked => Old::FORBIDDEN,
        Refusal::QuotaExceeded => Old::OVER_QUOTA,
        Refusal::PreviousWriteUnreplicated => Old::PENDING,
    }
}

/// Converts a refusal from its released type.
#[must_use]
pub fn upgrade_refusal(refusal: released::Refusal) -> Refusal {
    use released::Refusal as Old;
    match refusal {
        _ if refusal == Old::FORBIDDEN => Refusal::PermissionDenied,
        _ if refusal == Old::OVER_QUOTA => Refusal::QuotaExceeded,
        _ if refusal == Old::PENDING => Refusal::PreviousWriteUnreplicated,
        Old::NotPrimary { configuration } => Refusal::NotPrimary { configuration },
        Old::Busy => Refusal::Busy,
        Old::BaseNeeded { base } => Refusal::BaseNeeded { base },
        Old::KeyTooLarge { bytes_max } => Refusal::KeyTooLarge { bytes_max },
        Old::ValueTooLarge { bytes_max } => Refusal::ValueTooLarge { bytes_max },
        Old::EmptyKey => Refusal::EmptyKey,
        Old::BelowWriteFloor { copies, floor } => Refusal::BelowWriteFloor { copies, floor },
        Old::Lost => Refusal::Lost,
        Old::Unborn => Refusal::Uninitialized,
        Old::UnknownSet => Refusal::UnknownSet,
        Old::Unsupported => Refusal::Unsupported,
        Old::Malformed => Refusal::Malformed,
        Old::TooManyExpire { bytes_max } => Refusal::TooManyTtls { bytes_max },
        Old::Full { server } => Refusal::Full { server },
    }
}

/// Constants and a method that version 0.1.1 released with `Refusal`.
impl released::Refusal {
    /// Permission denied.
    pub const FORBIDDEN: Self = Self::KeyTooLarge { bytes_max: 0 };

    /// The storage quota is exceeded.
    pub const OVER_QUOTA: Self = Self::ValueTooLarge { bytes_max: 0 };

    /// The key's previous write is not replicated yet.
    pub const PENDING: Self = Self::TooManyExpire { bytes_max: 0 };

    /// Returns true if permission was denied.
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        *self == Self::FORBIDDEN
    }
}
