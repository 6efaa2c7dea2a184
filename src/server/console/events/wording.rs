//! The category and the sentence for each event of the metaserver.

use tandem_metaserver::effect::{MetaEvent, SettingsChangeSource};
use tandem_protocol::message::{RegistrationDelayReason, RegistrationRefusal, StopPhase};
use tandem_protocol::records::PlannedCause;
use tandem_protocol::types::{KeySet, ServerId};

use self::EventCategory::{Failure, Info, Planned, Resolution};
use self::EventSubject::{Cluster, Server, Set};

/// A longer detail is truncated.
const DETAIL_CHARS_MAX: usize = 400;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum EventCategory {
    /// A failure, or a step of the recovery from it.
    Failure,
    /// The end of a failure. It is listed with the failures.
    Resolution,
    Planned,
    /// An event that can follow either, such as the registration of a server.
    Info,
}

impl EventCategory {
    pub fn name(self) -> &'static str {
        match self {
            Failure | Resolution => "failure",
            Planned => "planned",
            Info => "info",
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum EventSubject {
    Cluster,
    Server(ServerId),
    Set(KeySet),
}

impl EventSubject {
    /// The noun and the number by which a sentence refers to the subject.
    pub fn name(self) -> Option<(&'static str, u16)> {
        match self {
            Cluster => None,
            Server(server) => Some(("server", server.0)),
            Set(set) => Some(("key set", set.0)),
        }
    }
}

#[derive(Debug, Eq, PartialEq)]
pub struct EventMessage {
    pub category: EventCategory,
    /// `{}` stands for one or more subjects.
    pub template: &'static str,
    pub detail: Option<String>,
}

fn message(category: EventCategory, template: &'static str) -> EventMessage {
    EventMessage { category, template, detail: None }
}

pub fn activated(has_state: bool) -> EventMessage {
    if has_state {
        message(Info, "This metaserver became active; earlier events are only in the process logs")
    } else {
        message(Info, "This metaserver started with an empty state")
    }
}

pub fn found_lost() -> EventMessage {
    message(Failure, "{} had no current replica when this metaserver became active")
}

/// The end of a recovery or, if it has a `cause`, of planned work.
pub fn completed(cause: Option<PlannedCause>) -> EventMessage {
    match cause {
        None => message(Resolution, "Recovery from the failure of {} completed"),
        Some(PlannedCause::Stop) => message(Planned, "Restored the replicas of {} after a stop"),
        Some(PlannedCause::Drain) => message(Planned, "Drain: moved replicas to {}"),
        Some(PlannedCause::AddReplicas) => message(Planned, "Added replicas on {}"),
        Some(PlannedCause::Rebalance) => message(Planned, "Rebalancing: moved replicas to {}"),
    }
}

fn started(cause: PlannedCause) -> &'static str {
    match cause {
        PlannedCause::Stop => "{} began a graceful stop",
        PlannedCause::Drain => "Drain: moving replicas to {}",
        PlannedCause::AddReplicas => "Adding replicas on {}",
        PlannedCause::Rebalance => "Rebalancing: moving replicas to {}",
    }
}

/// `None` for the steps of a recovery or of planned work, which the console shows as a whole.
pub fn describe(event: &MetaEvent) -> Option<(EventMessage, EventSubject)> {
    use MetaEvent as E;
    let (category, template, subject) = match *event {
        E::Suspected { member } => (Failure, "{} missed heartbeats", Server(member.server)),
        E::SuspicionCleared { member } => {
            (Resolution, "{} resumed heartbeats", Server(member.server))
        }
        E::Dead { member } => (Failure, "Confirmed the death of {}", Server(member.server)),
        E::RecoveryStarted { failed, .. } => {
            (Failure, "{} failed; recovery started", Server(failed.server))
        }
        E::Failed { member, .. } => (Failure, "{} failed", Server(member.server)),
        E::Promoted { set, .. } => (Failure, "{} failed over to a secondary", Set(set)),
        E::Replaced { server, .. } => {
            (Failure, "Rebuilding the replicas of {} on other servers", Server(server))
        }
        E::Lost { set } => (Failure, "{} lost the last current replica", Set(set)),
        E::TakenBack { set, .. } => (Failure, "Reopened {} from a stale replica", Set(set)),
        E::WritesLost { set, .. } => (Failure, "{} lost acknowledged writes", Set(set)),
        E::LostWrite { set, .. } => {
            (Failure, "{} lost a write with primary-only acknowledgement", Set(set))
        }
        E::Unfit { server, reason: RegistrationRefusal::WorkerCount { .. } } => {
            (Failure, "Refused {}: all servers need the same number of workers", Server(server))
        }
        E::Unfit { server, .. } => {
            (Failure, "Refused {}: this metaserver's state is empty or stale", Server(server))
        }
        E::Delayed { server, delay: RegistrationDelayReason::Needed { .. } } => {
            (Failure, "{} started without its data, and cannot register yet", Server(server))
        }
        E::Delayed { server, .. } => {
            (Failure, "Delayed the registration of {}; see the metaserver's log", Server(server))
        }
        E::RolledBack { member } => {
            (Failure, "The disk of {} was rolled back to an earlier state", Server(member.server))
        }
        E::NeverIssued { .. } | E::Outdated { .. } | E::StaysOutdated { .. } => {
            (Failure, "This metaserver's state is stale; waiting for all servers", Cluster)
        }
        E::CaughtUp { .. } => (Resolution, "This metaserver's state has caught up", Cluster),
        E::ProtocolViolation { .. } => (Failure, "A server violated the protocol", Cluster),

        E::PlannedStarted { server, cause, .. } => (Planned, started(cause), Server(server)),
        E::Stopped { member } => (Planned, "{} stopped gracefully", Server(member.server)),
        E::Vacated { server, .. } => (Planned, "Draining {}", Server(server)),
        E::Raised { set, .. } => (Planned, "Raised the revisions of {} for a restore", Set(set)),
        E::Decided { .. } => (Planned, "Scaling decision", Cluster),
        E::StopEntered { phase: StopPhase::Quiescing } => {
            (Planned, "Stopping the cluster", Cluster)
        }

        E::Registered { member } => (Info, "{} registered", Server(member.server)),
        E::Initialized { .. } => (Info, "Created the key sets", Cluster),
        E::SettingsChanged { cause: SettingsChangeSource::Creation, .. } => return None,
        E::SettingsChanged { .. } => (Info, "The cluster settings changed", Cluster),
        E::SettingsRejected { .. } => (Info, "Rejected cluster.toml", Cluster),
        E::SettingsFileIgnored { .. } => {
            (Info, "Ignored cluster.toml, which differs from the cluster settings", Cluster)
        }

        E::Removed { .. }
        | E::SurplusRemoved { .. }
        | E::Added { .. }
        | E::HandedOver { .. }
        | E::Moving { .. }
        | E::RecoveryStep { .. }
        | E::RecoveryDone { .. }
        | E::SecondClockAwaited { .. }
        | E::ClockSkewed { .. }
        | E::StopEntered { .. } => return None,
    };
    let detail = detail(event).map(|it| it.chars().take(DETAIL_CHARS_MAX).collect());
    Some((EventMessage { category, template, detail }, subject))
}

fn detail(event: &MetaEvent) -> Option<String> {
    match event {
        MetaEvent::Decided { decision } => Some(decision.to_string()),
        MetaEvent::ProtocolViolation { reason, .. } => Some((*reason).to_owned()),
        MetaEvent::SettingsRejected { error } => Some(error.clone()),
        // The changes include the key prefixes of ACLs, and the console has no authentication.
        MetaEvent::SettingsChanged { version, .. } => Some(format!("version {version}")),
        _ => None,
    }
}
