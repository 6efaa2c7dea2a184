//! Compatibility with peers of older versions. No other module knows their encodings.
//!
//! A client without `FEATURE_COMMANDS` speaks the types of version 0.1.0 (`released`). Those types
//! are frozen, so version 0.1.1 encoded its new features in their existing fields:
//!
//! | Typed message | Old encoding |
//! |---|---|
//! | `Command::Update` | `Cas` with the update in `expect`, and `expiry_ms` = 1 |
//! | `Command::GetWithTtl`, `Stat` | `Get` with `expiry_ms` = 2 or 3 |
//! | `Command::Transaction` | `Cas` with the updates in `value`, and `expiry_ms` = 4 |
//! | `Command::Watch` | `Scan` with the position in `after`, and `expiry_ms` = 5 |
//! | `keys_only` | `bytes_max` = `KEYS_ALONE` |
//! | `ReadConsistency::Follower` | the staleness in `expiry_ms`, and `seen` in `origin.base` |
//! | `Reply::FoundWithTtl`, `Stat` | `Page` of one record, with the TTL in its key |
//! | `Reply::Events` | records with age, TTL and type after the key |
//! | `Reply::Unchanged`, `Records` | `Absent`, `Page` |
//! | `ack_level` of `Reply::Written` | bit 39 of the request ID |
//! | three refusals | a size limit of 0 |
//! | a reply about a collection, other than a list of keys | the refusal `Unsupported` |
//!
//! *Downgrading* converts a typed message for an old peer, and *upgrading* converts what an old
//! peer sent. Both preserve a write's origin, and deduplication records hold only a position and a
//! `Written`. A retry is therefore deduplicated even if its attempts use different encodings.
//!
//! | File | Content |
//! |---|---|
//! | `released.rs`, `released_meta.rs` | the frozen types, which the client library also exports |
//! | `released_api.rs` | released methods that take those types, and other frozen types |
//! | `frames.rs` | their frames, `Kind::Request` and `Kind::Answer` |
//! | `requests.rs`, `replies.rs` | conversions on the data path |
//! | `control.rs` | conversions on the other links, and the feature that each message needs |
//! | `newer_refusals.rs` | newer refusals inside the errors of the client library |
//! | `backups.rs` | the requests of older backups, which are refused |

mod backups;
mod control;
mod frames;
mod newer_refusals;
pub mod released;
pub mod released_api;
mod released_meta;
mod replies;
mod requests;

pub use backups::check_backup_command;
pub use control::{
    answer_for, for_metaserver, is_for_peer, is_known_request, upgrade_cluster_request,
    upgrade_peer,
};
pub use frames::{
    answer_pieces, decode_answer, decode_request, encode_answer, encode_request, is_large_answer,
    is_large_request, request_pieces,
};
pub use newer_refusals::{NewerRefusal, mark_refusal};
pub use replies::{
    EARLY_BY_RULE, answer_id, downgrade_refusal, downgrade_reply, reply_before_format_3,
    reply_without_continued_ops, reply_without_progress, split_answer_id, upgrade_answer,
    upgrade_refusal,
};
pub use requests::{
    KEYS_ALONE, downgrade_request, request_for_server, upgrade_operation, upgrade_request,
};
