//! Clients and administrators to the metaserver.

use serde::{Deserialize, Serialize};

use super::{ElasticReport, ElasticRequest, LostWrites, Membership, Move, OldCopy, Overview};
use super::{SettingsReport, SettingsRequest};
use crate::records::Gone;
use crate::settings::SettingsError;
use crate::space::Space;
use crate::time::Span;
use crate::types::{Key, KeySet, LossEpoch, Member, Op, Position, Revision, ServerId, ViewVersion};
use crate::view::View;

/// Client or administrator to the metaserver; `View` also to any server.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ClusterRequest {
    /// The newest view.
    View,
    /// Servers, key sets and recoveries. Metaserver only.
    Status,
    /// Reopens lost sets under a new loss epoch, empty. Administrators only.
    Revive { sets: Vec<KeySet> },
    /// Declares an incarnation dead on the administrator's word. Administrators only.
    Fence { member: Member },
    /// How full the servers are that measure it. Metaserver only.
    Space,
    /// Ends every server as it is, and then the metaserver; asked again, it tells how far that
    /// is. Where servers keep nothing it needs consent. Administrators only.
    StopCluster { accept_loss: bool },
    /// How full the disk of the metaserver's own state is. Metaserver only.
    OwnSpace,
    /// How long the credentials of the metaserver and of the servers are good. Metaserver only.
    Credentials,
    /// `Fence`, also of a member that is heard. Administrators only.
    FenceAlive { member: Member },
    /// What is lost, and who holds an old copy of it. Metaserver only.
    Losses,
    /// Reopens a lost set with the old copy that `from` holds; asked again, it tells whether that
    /// is done. Administrators only.
    TakeBack { set: KeySet, from: ServerId },
    /// Says no more of these sets that acknowledged writes are gone. Administrators only.
    AcceptLoss { sets: Vec<KeySet> },
    /// Which copies are missing, and what happens next. Metaserver only.
    Shortages,
    /// Has others take the places of a server that is away, without waiting any longer.
    /// Administrators only.
    Replace { server: ServerId },
    /// How servers ended that the metaserver started and that have not come back. Metaserver only.
    Endings,
    /// How long each server may be silent before it is suspected. Metaserver only.
    Patience,
    /// Which keys of `set` expire. Its primary only.
    Lifetimes { set: KeySet },
    /// Moves all key sets from a server, or lets it hold some again; asked again, it tells how many
    /// are left. Administrators only.
    Drain { server: ServerId, drained: bool },
    /// Changes how many copies of each key set there are; asked again, it tells how many key sets
    /// are left to change. Administrators only.
    SetCopies { copies: u16 },
    /// Makes a server that has a copy of `set` its primary; asked again, it tells whether that is
    /// left to do. Administrators only.
    ChoosePrimary { set: KeySet, server: ServerId },
    /// What became of a write to `set` that was answered early. Its primary only.
    Fate { set: KeySet, write: Position },
    /// There is a backup of this time, in seconds since 1970. Administrators only.
    BackedUp { at: u64 },
    /// Has a server start over, if this is its latest incarnation. Administrators only.
    Restart { member: Member },
    /// Asks which process of the metaserver this is. If it is `run`, it starts over.
    /// Administrators only.
    RestartSelf { run: Option<u64> },
    /// Metaserver only.
    Elastic(ElasticRequest),
    /// Moves key sets below the loss epoch `floor` up to it, with their data (rule 31). Repeat the
    /// request until the answer is `Moving { left: 0 }`. Administrators only.
    RaiseRevisions { floor: LossEpoch },
    /// A long poll: answered with the view once a key set has lost its primary in a version later
    /// than `after`. Servers only.
    AwaitFailover { after: ViewVersion },
    /// Everything that `status` shows, in one reply. Metaserver only.
    Overview,
    /// Administrators only.
    Settings(SettingsRequest),
    /// The primary-only writes that failovers have lost. Metaserver only.
    LostWrites,
    /// Removes, forbids or allows a server. Repeat the request until the answer is
    /// `Moving { left: 0 }`. Administrators only.
    SetMembership { server: ServerId, membership: Membership },
    /// Checks that the peer is alive. The answer is `Noted`.
    Ping,
}

/// The process that serves a `ClusterRequest`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Target {
    /// The metaserver or any server.
    Any,
    Metaserver,
    /// Any server.
    Server,
    /// The primary of this key set.
    Primary(KeySet),
}

impl ClusterRequest {
    /// Returns the process that serves the request. Other processes refuse it.
    #[must_use]
    pub fn target(&self) -> Target {
        match *self {
            ClusterRequest::View | ClusterRequest::Ping => Target::Any,
            ClusterRequest::AwaitFailover { .. } => Target::Server,
            ClusterRequest::Lifetimes { set } | ClusterRequest::Fate { set, .. } => {
                Target::Primary(set)
            }
            _ => Target::Metaserver,
        }
    }

    /// Returns true if the request requires an administrator's certificate.
    #[must_use]
    pub fn needs_admin(&self) -> bool {
        self.class() != Class::Query
    }

    /// Returns true if a client may resend the request after an attempt with an unknown outcome.
    #[must_use]
    pub fn is_idempotent(&self) -> bool {
        self.class() != Class::AdminOnce
    }

    fn class(&self) -> Class {
        match self {
            ClusterRequest::View
            | ClusterRequest::Ping
            | ClusterRequest::Status
            | ClusterRequest::Overview
            | ClusterRequest::Space
            | ClusterRequest::OwnSpace
            | ClusterRequest::Credentials
            | ClusterRequest::Losses
            | ClusterRequest::LostWrites
            | ClusterRequest::Shortages
            | ClusterRequest::Endings
            | ClusterRequest::Patience
            | ClusterRequest::Lifetimes { .. }
            | ClusterRequest::Fate { .. }
            | ClusterRequest::AwaitFailover { .. }
            | ClusterRequest::Elastic(ElasticRequest::Report) => Class::Query,
            ClusterRequest::StopCluster { .. }
            | ClusterRequest::TakeBack { .. }
            | ClusterRequest::AcceptLoss { .. }
            | ClusterRequest::Replace { .. }
            | ClusterRequest::Drain { .. }
            | ClusterRequest::SetCopies { .. }
            | ClusterRequest::SetMembership { .. }
            | ClusterRequest::ChoosePrimary { .. }
            | ClusterRequest::RaiseRevisions { .. }
            | ClusterRequest::BackedUp { .. }
            | ClusterRequest::Restart { .. }
            | ClusterRequest::RestartSelf { .. }
            | ClusterRequest::Elastic(_)
            | ClusterRequest::Settings(_) => Class::Admin,
            ClusterRequest::Revive { .. }
            | ClusterRequest::Fence { .. }
            | ClusterRequest::FenceAlive { .. } => Class::AdminOnce,
        }
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Class {
    /// Read-only, and open to every client.
    Query,
    /// For administrators. A repetition has no further effect.
    Admin,
    /// For administrators. A repetition may have another effect or result.
    AdminOnce,
}

/// The answer to a `ClusterRequest`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ClusterAnswer {
    View(View),
    Status(Box<crate::status::Status>),
    Revived {
        sets: Vec<KeySet>,
    },
    Fenced,
    Refused(ClusterRefusal),
    Space(Vec<(ServerId, Space)>),
    Stopping(StopReport),
    OwnSpace(OwnSpace),
    Credentials(CredentialsReport),
    /// The sets of which something is lost.
    Losses(Vec<SetLoss>),
    TakingBack {
        done: bool,
    },
    LossAccepted,
    Shortages(Vec<Shortage>),
    Replaced,
    Endings(Vec<Ending>),
    Patience(Vec<(ServerId, Span)>),
    Lifetimes(Lifetimes),
    /// So many key sets are not yet as they should be.
    Moving {
        left: u16,
    },
    Fate(WriteStatus),
    Noted,
    /// This process of the metaserver answers. Each has another number.
    Runs {
        run: u64,
    },
    Elastic(ElasticReport),
    Plan(Vec<Move>),
    LostWrites(Vec<LostWrites>),
    Overview(Box<Overview>),
    Settings(Box<SettingsReport>),
}

/// The replication status of a write that was acknowledged by the primary only.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum WriteStatus {
    /// Every replica has the write.
    Kept,
    /// The primary is up and has the write, but replication is not confirmed yet.
    Pending,
    /// The primary failed before the write was replicated.
    Lost,
    /// The write is too old for its status to be known.
    Unknown,
}

/// The keys of a key set that expire.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Lifetimes {
    /// After all writes up to here, and none of the later ones.
    pub as_of: Revision,
    /// Milliseconds that are left, at least 1, in the order of the keys.
    pub keys: Vec<(Key, u64)>,
}

/// Why a `ClusterRequest` is refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ClusterRefusal {
    /// The certificate is not an administrator's.
    NotAdministrator,
    /// This set is not lost.
    NotLost(KeySet),
    /// No server is registered that could hold it.
    NoServers,
    UnknownMember(Member),
    /// Ask the metaserver.
    NotMetaserver,
    /// The cluster is not created yet.
    Unborn,
    /// Too many ask at once: try again later.
    Busy,
    /// Servers keep nothing: to stop the whole cluster is to lose all that it holds.
    WouldLoseAll,
    /// The whole cluster is being stopped.
    Stopping,
    /// The disk of the metaserver's state is full: nothing changes until there is room.
    DiskFull,
    /// The metaserver's state is older than the cluster: what it says of it is not so.
    Outdated,
    /// This member is heard, and key sets depend on it: to fence it may lose them.
    Alive(Member),
    /// An older version does not know the request. The asking side creates this answer itself.
    Older,
    /// This server is not up, or holds no old copy of the set.
    NoOldCopy {
        set: KeySet,
        server: ServerId,
    },
    /// This server is up, or has no place in any key set.
    NotAway(ServerId),
    /// `cluster.toml` does not list this server.
    UnknownServer(ServerId),
    /// Without this server there are fewer servers than copies.
    Needed(ServerId),
    /// Only so many servers may hold key sets.
    TooFewServers {
        servers: u16,
    },
    /// Key sets with fewer copies than this refuse writes.
    BelowFloor {
        floor: u16,
    },
    /// Every server has every key set: there is no other number of copies.
    Everywhere,
    /// This server has no place in the set.
    NoCopy {
        set: KeySet,
        server: ServerId,
    },
    /// The program in this one's place does not run, or its configuration is invalid.
    NoProgram,
    /// This server cannot be removed yet.
    Holds {
        server: ServerId,
        sets: u16,
    },
    /// This server runs a version that lacks the feature.
    OlderServer(ServerId),
    /// Revisions of this loss epoch would have no fencing tokens.
    LossEpochTooHigh(LossEpoch),
    Settings(SettingsError),
}

/// Copies that a server should have and that are missing.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Shortage {
    pub server: ServerId,
    pub sets: Vec<KeySet>,
    pub next: Next,
}

/// The end of a process that the metaserver started.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Ending {
    pub server: ServerId,
    /// Its number; 0 if none could be started.
    pub process: u32,
    /// How it ended.
    pub status: String,
    /// The last line of its log, if there is one.
    pub words: String,
    /// Where that log is, as the metaserver names it.
    pub log: String,
}

/// What becomes of missing copies.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Next {
    /// The server is up: they are made there.
    Copied,
    /// Others get them if the server is not back within this time.
    Replaced { within: Span },
    /// They wait for the server, or for room: no other that is up could take them.
    NoRoom,
    /// No copy is up: the sets wait for this server, or for another that has them.
    Waited,
}

/// What is lost of a key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SetLoss {
    pub set: KeySet,
    /// All copies that had every acknowledged write are gone.
    pub lost: bool,
    /// The last op that was heard to be committed before; 0 if none was.
    pub committed: Op,
    /// Who holds an old copy of a lost set.
    pub copies: Vec<(ServerId, OldCopy)>,
    /// Acknowledged writes that a set which is served lacks.
    pub gone: Option<Gone>,
}

/// The disk of the metaserver's own state.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct OwnSpace {
    pub space: Space,
    /// The folder of the state, as the metaserver names it.
    pub directory: String,
    /// Decisions wait for room.
    pub waits: bool,
}

/// How far the stop of a whole cluster is.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct StopReport {
    pub phase: StopPhase,
    /// Every server of the metaserver's table, with its last process.
    pub servers: Vec<(ServerId, u32, StopState)>,
}

/// The steps of a cluster's stop.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum StopPhase {
    /// Servers admit nothing more, and finish what is under way.
    Quiescing,
    /// They end.
    Ending,
    /// No server is left to wait for; the metaserver ends too.
    Over,
}

/// A server in a cluster's stop.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum StopState {
    /// Something is under way there, or it was not told yet.
    Busy,
    /// Nothing is under way, and nothing is admitted any more.
    Quiet,
    /// It has ended, or does not run.
    Ended,
    /// It was registered and has no link: it is unknown whether it runs.
    Unreached,
}

/// What people need to know of a process's credentials; times in seconds since 1970.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct CredentialFacts {
    /// Until when others accept its certificate.
    pub ends: i64,
    /// Until when the authority is good that vouches for it; none if that is not known.
    pub authority_ends: Option<i64>,
    /// How many authorities the process trusts; 0 if that is not known.
    pub authorities: u16,
}

impl CredentialFacts {
    /// With fewer days left than this people are warned.
    pub const DAYS_LEFT_MIN: i64 = 30;

    /// The whole days from `now` to `end`; negative once it is over.
    #[must_use]
    pub fn days_left(end: i64, now: i64) -> i64 {
        end.saturating_sub(now).div_euclid(86_400)
    }
}

/// What is known of the credentials of the cluster's processes.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct CredentialsReport {
    pub metaserver: CredentialFacts,
    /// Of the servers that have a link to the metaserver.
    pub servers: Vec<(ServerId, CredentialFacts)>,
}
