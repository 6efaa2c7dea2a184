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
mod activity;
mod batch;
pub(crate) mod bounded;
mod causes;
mod command;
mod control;
mod details;
mod elastic;
mod format;
mod hello;
mod keys;
mod lease;
mod location;
mod long_command;
mod meta;
mod metaservers;
mod namespaces;
mod obstacles;
mod outcome;
mod overview;
mod peer;
mod process;
mod repair;
mod reply;
mod request;
mod reservation;
mod revocation;
mod script;
mod scrub;
mod settings;
mod sidecars;
mod slow_disks;
mod state_report;
mod transaction_report;
mod two_phase;
mod update;

pub use access::{Access, DEFAULT_CLIENT, Grant};
pub use activity::{
    ActivityInterval, ActivityReport, HISTORY_INTERVAL, HISTORY_INTERVALS, HISTORY_LENGTH,
    LATENCY_BUCKET_MIN, LATENCY_BUCKETS, RequestCounts,
};
pub use batch::{
    BATCH_STEPS_MAX, Batch, Condition, KeyMetadata, Requirement, STEP_EVENTS_MAX, STEP_PAGES_MAX,
    Step, StepAction, StepResult,
};
pub use causes::{CausesReport, PlannedWork};
pub use command::{Command, Expect, KeyFootprint};
pub use control::{
    DiskIdentity, KeySetSeal, LogEnd, ProbeReport, ReconfigurationId, ReconfigurationKind,
    ReconfigurationRefusal, Registration, RegistrationDelayReason, RegistrationRefusal,
    ReplicaActivity, ReplicaHeartbeat, SizeLimits, StaleReplica, ToMeta, ToServer,
};
pub use details::{ClusterDetails, Deployment, Installation, ServerActivity, ServerDetails};
pub use elastic::{
    ElasticAction, ElasticDecision, ElasticReport, ElasticRequest, KeySetLoad, Membership, Move,
    MoveCommand, ReplicaMove, ScalingReason,
};
pub use format::{FormatBlocker, FormatStatus};
pub use hello::{
    FEATURE_AUTOMATIC_FORMAT, FEATURE_BOUNDED_WAITS, FEATURE_CHANNEL_DATABASES, FEATURE_COMMANDS,
    FEATURE_DAMAGED_LOGS, FEATURE_DISCOVERY, FEATURE_DISKS, FEATURE_FIELD_TTLS, FEATURE_FORMAT_2,
    FEATURE_FORMAT_3, FEATURE_KEY_RULES, FEATURE_LARGE_TRANSACTIONS, FEATURE_NAMESPACES,
    FEATURE_OBSTACLES, FEATURE_PROCESS_REPORTS, FEATURE_REPAIR, FEATURE_RESUMABLE_RESYNCS,
    FEATURE_SCRUB, FEATURE_SLOW_DISKS, FEATURES, FEATURES_OF_0_2_0, Hello, HelloAck, LinkPurpose,
};
pub use keys::{KeyRules, LostWrites, OnPending};
pub use lease::{LeaseAction, LeaseCommand, LeaseInfo, LeaseKind, LeaseState};
pub use location::ProcessLocation;
pub use long_command::LongCommand;
#[doc(hidden)]
pub use meta::WriteStatus as Fate;
pub use meta::{
    CertificateValidity, ClusterAnswer, ClusterRefusal, ClusterRequest, ClusterRequestTarget,
    CredentialsReport, KeyTtls, MetaserverSpace, ProcessExit, ReceiverRefusal, ReplicaShortage,
    ReplicationChange, SetLoss, ShortageAction, StopPhase, StopReport, StopState, WriteStatus,
};
pub use metaservers::{MajorityStatus, MetaserverState, MetaserverStatus};
pub use namespaces::{
    KeySetSizes, NamespaceActivity, NamespaceAnswer, NamespaceFullness, NamespacePassword,
    NamespaceReport, NamespaceRequest, NamespaceSize, NamespaceStatus, RemovedKeys,
};
pub use obstacles::{BlockedKeySets, Obstacle};
pub use outcome::{Outcome, OutcomeRelease, RELEASED_OUTCOMES_MAX, RecordedOutcome};
pub use overview::{Overview, UnknownSection};
pub use peer::{
    DedupRecord, DedupSnapshot, LeaseRequest, PeerMessage, ResyncBase, ResyncFlowState,
};
pub use process::{CLOCK_SKEW_MS_MAX, ClockOwner, ClockSkew, ProcessNonce, ProcessReport};
pub use repair::{RangeContent, RangeDetail, RangeReply, RangeRequest, RepairMessage, RowDigest};
pub use reply::{ChangeEvent, Refusal, Rejection, Reply};
pub use request::{AckLevel, ReadConsistency, Request};
pub use reservation::{Reservation, ReservationUse};
pub use revocation::{CertificateId, CertificateIdError, Revocations, RevokedCertificate};
pub use script::{
    CopiedRow, DeclineReason, FromExecutor, KeyCopy, SCRIPT_KEYS_MAX, ScriptCall, ScriptResult,
    ScriptStart, ScriptStep, StepBoundary, StepResults, ToExecutor,
};
pub use scrub::{
    DamagedReplica, FinishedScrub, IntegrityReport, RepairTotals, ScrubId, ScrubRequest,
};
pub use settings::{SettingsReport, SettingsRequest, SettingsStatus};
pub use sidecars::{
    ChannelMismatch, PROFILE_ITEMS_MAX, PROFILE_TEXT_BYTES_MAX, Profiling, SIDECAR_REPORT_INTERVAL,
    SUBSCRIBER_POLL_TIME, SidecarAnswer, SidecarId, SidecarProfile, SidecarReport, SidecarRequest,
    SidecarStatus, SlowCommand, SubscriberCount, SubscribersCursor, SubscriptionKind,
    UNREACHABLE_SERVERS_MAX, UnreachableServer, WorkerAddress,
};
pub use slow_disks::SlowDisk;
pub use state_report::{ReplicaStateReport, StoredKeySetReport, WorkerStateReport};
pub use transaction_report::TransactionReport;
pub use two_phase::{
    BatchCommand, BatchRole, Decision, RESOLUTIONS_MAX, Resolution, ResolveCommand, SetRevision,
    TransactionId, TransactionNonce,
};
#[doc(hidden)]
pub use update::Ttl as Lifetime;
pub use update::{
    Action, CurrentValue, KeyUpdate, Only, TRANSACTION_KEYS_MAX, Ttl, Update, UpdateOutcome, When,
    canonical_integer,
};
