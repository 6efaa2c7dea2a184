//! The metaserver's inputs and effects: the contract between the state machine and its drivers.

use tandem_protocol::message::{
    ClusterAnswer, ClusterRequest, ElasticDecision, LogEnd, RegistrationDelayReason,
    RegistrationRefusal, StopPhase, ToMeta, ToServer,
};
use tandem_protocol::records::{MetaRecord, PlannedCause};
use tandem_protocol::settings::{SettingsDiff, SettingsFile, VersionedSettings};
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{KeySet, LinkId, Member, Op, ServerId, WorkerId};
use tandem_protocol::view::View;

/// An event that the driver delivers to the metaserver.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum MetaInput {
    Tick,
    /// A control link has opened. The certificate authenticates the server of `member`. The
    /// incarnation is the one that the `Hello` claims, and 0 before registration.
    ServerUp {
        link: LinkId,
        member: Member,
        worker: WorkerId,
    },
    ServerDown {
        link: LinkId,
    },
    FromServer {
        link: LinkId,
        message: ToMeta,
    },
    /// A request of a client. `admin` is whether its certificate is an administrator's.
    Request {
        handle: RequestHandle,
        request: ClusterRequest,
        admin: bool,
    },
    /// All records of `Persist` effects up to this number are durable.
    Persisted {
        number: u64,
    },
    /// The disk is full, and `Persist` effects wait for space. `durable` is the disk's content.
    DiskFull {
        durable: Vec<MetaRecord>,
    },
    /// The disk has space again.
    DiskWritable,
    /// The wall clock is now this far ahead of the monotonic clock.
    WallClock {
        ahead_ms: u64,
    },
    /// The content of `cluster.toml`, or why it is unusable: before the first `Tick`, and after
    /// every change.
    SettingsFile(Result<Box<SettingsFile>, String>),
    /// The host of `member` reports that no process listens at the member's address. That is a
    /// reason to suspect the member, and no proof.
    Refused {
        member: Member,
    },
    /// The kernel reports the exit of a process that was spawned or adopted for `server`.
    ProcessExited {
        server: ServerId,
        process: u32,
    },
    /// A process was started for `server`.
    ProcessStarted {
        server: ServerId,
        process: u32,
    },
}

/// An action that the metaserver requests from its driver.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum MetaEffect {
    /// Make these records durable, in one transaction; completes as `Persisted`.
    Persist {
        number: u64,
        records: Vec<MetaRecord>,
    },
    Send {
        link: LinkId,
        message: ToServer,
    },
    /// Like `Send`, but unreliable.
    SendDatagram {
        link: LinkId,
        message: ToServer,
    },
    CloseLink {
        link: LinkId,
        reason: &'static str,
    },
    Reply {
        handle: RequestHandle,
        answer: ClusterAnswer,
    },
    /// Start a process for `server`, which has `spawn = true`.
    Spawn {
        server: ServerId,
    },
    /// The durable view, which the driver serves to clients.
    ViewChanged {
        view: View,
    },
    /// The cluster stop has finished, and the process may exit. The servers in `left` may still
    /// run.
    MayExit {
        left: Vec<ServerId>,
    },
    Log {
        note: MetaEvent,
    },
    /// These cluster settings are durable.
    SettingsChanged {
        settings: Box<VersionedSettings>,
    },
}

/// An event for the log. The driver formats the message.
///
/// - `Unfit`: the metaserver refuses a server whose state is newer than its own, or whose number of
///   workers differs from that of the others.
/// - `RolledBack`: a server's disk and process were rolled back together.
/// - `Outdated`: a server knows a configuration that this metaserver never installed.
/// - `NeverIssued`: a server has an incarnation that this metaserver never issued.
/// - `StaysOutdated`: the gaps that prevent an outdated metaserver from catching up.
/// - `CaughtUp`: the servers from whose reports the new state was built.
/// - `Raised`: a key set continues with its data in a higher loss epoch.
/// - `TakenBack`: a lost key set was reopened from a stale replica.
/// - `Gone`: a key set is served without some of its acknowledged writes.
/// - `Replaced`: the number of key sets in which other servers replace `server`.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum MetaEvent {
    LostWrite {
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
        op: Op,
    },
    Decided {
        decision: ElasticDecision,
    },
    Registered {
        member: Member,
    },
    Suspected {
        member: Member,
    },
    SuspicionCleared {
        member: Member,
    },
    Dead {
        member: Member,
    },
    /// A graceful stop has ended the incarnation.
    Stopped {
        member: Member,
    },
    Promoted {
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
        primary: Member,
    },
    Removed {
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
        member: Member,
    },
    SurplusRemoved {
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
        member: Member,
    },
    Added {
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
        member: Member,
    },
    HandedOver {
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
        to: Member,
    },
    Moving {
        set: KeySet,
        from: ServerId,
        to: ServerId,
    },
    Replaced {
        server: ServerId,
        sets: u16,
    },
    /// `Replaced`, for a server that is drained, unlisted or a spare.
    Vacated {
        server: ServerId,
        sets: u16,
    },
    Lost {
        set: KeySet,
    },
    Raised {
        set: KeySet,
        loss_epoch: tandem_protocol::types::LossEpoch,
    },
    TakenBack {
        set: KeySet,
        from: Member,
        copy: LogEnd,
        committed: Op,
    },
    WritesLost {
        set: KeySet,
        primary: Member,
        gone: tandem_protocol::records::LostOps,
    },
    Initialized {
        sets: u16,
    },
    RecoveryStarted {
        recovery: tandem_protocol::types::RecoveryId,
        failed: Member,
    },
    /// A failure that interrupted planned work, or that leaves nothing to repair.
    Failed {
        recovery: tandem_protocol::types::RecoveryId,
        member: Member,
    },
    PlannedStarted {
        recovery: tandem_protocol::types::RecoveryId,
        server: ServerId,
        cause: PlannedCause,
    },
    RecoveryStep {
        recovery: tandem_protocol::types::RecoveryId,
        step: tandem_protocol::records::RecoveryStep,
    },
    RecoveryDone {
        recovery: tandem_protocol::types::RecoveryId,
    },
    ProtocolViolation {
        link: LinkId,
        reason: &'static str,
    },
    Unfit {
        server: ServerId,
        reason: RegistrationRefusal,
    },
    NeverIssued {
        member: Member,
    },
    StopEntered {
        phase: StopPhase,
    },
    Delayed {
        server: ServerId,
        delay: RegistrationDelayReason,
    },
    /// Registrations wait for at most `limit`, because no second wall clock confirms the time.
    SecondClockAwaited {
        limit: tandem_protocol::time::Span,
    },
    ClockSkewed {
        skew: tandem_protocol::message::ClockSkew,
    },
    RolledBack {
        member: Member,
    },
    Outdated {
        member: Member,
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
    },
    StaysOutdated {
        gaps: Vec<crate::rebuild::RebuildBlocker>,
    },
    CaughtUp {
        servers: Vec<Member>,
    },
    SettingsChanged {
        version: u64,
        cause: SettingsChangeSource,
        changes: SettingsDiff,
    },
    /// `cluster.toml` differs from the settings by `changes`, which are not an edit.
    SettingsFileIgnored {
        changes: SettingsDiff,
    },
    /// `cluster.toml` cannot be applied.
    SettingsRejected {
        error: String,
    },
}

/// The source of a change of the cluster settings.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum SettingsChangeSource {
    File,
    Apply,
    Revoke,
    Namespace,
    /// The first server of a new cluster has registered.
    Creation,
    Finalize,
    /// This server had stored settings that the metaserver's state lacked.
    Server(ServerId),
}
