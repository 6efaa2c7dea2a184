//! All protocol messages, grouped by the kind of link that carries them.
//!
//! ```text
//!   server  <-- PeerMessage -->  server       one stream per key set, bulk link, datagrams
//!   server  --- ToMeta ------->  metaserver   control stream, heartbeat datagrams
//!   server  <-- ToServer ------  metaserver
//!   client  --- Request ------>  server       one stream, replies in any order
//!   client  <-- Reply ---------  server
//!   client  - ClusterRequest ->  metaserver or any server (views, status, administration)
//! ```
//!
//! Enums are append-only, because postcard encodes a variant by its index. A new field needs a new
//! variant.

mod access;
mod causes;
mod command;
mod control;
mod elastic;
mod hello;
mod keys;
mod meta;
mod metaservers;
mod overview;
mod peer;
mod reply;
mod request;
mod revocation;
mod settings;
mod state_report;
mod update;

pub use access::{Access, Grant, OTHERS};
pub use causes::{CausesReport, PlannedWork};
pub use command::{Command, Expect, Footprint};
pub use control::{
    Activity, ChangeId, ChangeKind, ChangeRefusal, Delay, Disk, LogEnd, OldCopy, ProbeReport,
    Registration, RegistrationRefusal, Seal, SetReport, SizeLimits, ToMeta, ToServer,
};
pub use elastic::{
    Choice, Decision, ElasticReport, ElasticRequest, Load, Membership, Move, MoveCommand, Pressure,
};
pub use hello::{
    FEATURE_ACCESS, FEATURE_CLOCK, FEATURE_CLOCK_RELAY, FEATURE_COMMANDS, FEATURE_CREDENTIALS,
    FEATURE_DISKS, FEATURE_DRAIN, FEATURE_EARLY, FEATURE_ELASTIC, FEATURE_FAILOVER_POLL,
    FEATURE_HISTORIES, FEATURE_IDLE, FEATURE_KEYS, FEATURE_LIFETIMES, FEATURE_LOSSES,
    FEATURE_MEMBERSHIP, FEATURE_OVERVIEW, FEATURE_PATIENCE, FEATURE_PING, FEATURE_POINTS,
    FEATURE_RAISE, FEATURE_RESTART, FEATURE_SET_SIZES, FEATURE_SETTINGS, FEATURE_SHORTAGES,
    FEATURE_SIZES, FEATURE_STORED_SETS, FEATURE_STRICT_UPDATES, FEATURE_TRANSACTIONS,
    FEATURE_WATCHES, FEATURES, Hello, HelloAck, Purpose,
};
pub use keys::{KeyRules, LostWrites, OnPending};
#[doc(hidden)]
pub use meta::WriteStatus as Fate;
pub use meta::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, CredentialFacts, CredentialsReport, Ending,
    Lifetimes, Next, OwnSpace, SetLoss, Shortage, StopPhase, StopReport, StopState, Target,
    WriteStatus,
};
pub use metaservers::{MetaserverState, MetaserverStatus};
pub use overview::{Overview, UnknownPart};
pub use peer::{DedupRecord, DedupSnapshot, LeaseAsk, PeerMessage};
pub use reply::{ChangeEvent, Refusal, Rejection, Reply};
pub use request::{AckLevel, Consistency, Request};
pub use revocation::{CertificateId, CertificateIdError, Revocations, RevokedCertificate};
pub use settings::{SettingsReport, SettingsRequest, SettingsStatus};
pub use state_report::{ReplicaStateReport, StateReport, StoredSet};
#[doc(hidden)]
pub use update::Ttl as Lifetime;
pub use update::{
    Action, KeyUpdate, Only, Present, TRANSACTION_KEYS_MAX, Ttl, Update, Updated, When,
    canonical_integer,
};
