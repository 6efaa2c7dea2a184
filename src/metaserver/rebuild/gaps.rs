//! The reasons why the state cannot be rebuilt, with messages that name the remedy.

use std::fmt;

use tandem_protocol::types::{ClusterId, KeySet, Member, ServerId};

/// One reason why the rebuild is unsafe. `sets` are the affected key sets.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum RebuildBlocker {
    /// No server that responded knows a configuration. Servers that have restarted since may have
    /// everything on their disks.
    Nothing { silent: Vec<ServerId>, restarted_empty: Vec<ServerId> },
    /// The servers belong to different clusters.
    Clusters { clusters: Vec<(ClusterId, Vec<ServerId>)> },
    /// The servers disagree on the number of key sets.
    KeySets { counts: Vec<(usize, Vec<ServerId>)> },
    /// `cluster.toml` and the servers' disks disagree on the number of key sets.
    KeySetsConfigured { said: usize, found: usize },
    /// The replication factor in `cluster.toml` is lower than that of every key set.
    Copies { said: u16, fewest: usize },
    /// The server, or one of its workers, did not respond.
    Silent { server: ServerId, sets: Vec<KeySet> },
    /// The member's process has exited, and the new process has no data.
    RestartedEmpty { member: Member, sets: Vec<KeySet> },
    /// The member's process has exited, and the new process has the data of another incarnation.
    OtherData { member: Member, found: Member, sets: Vec<KeySet> },
    /// Another incarnation of the member's server responded.
    Replaced { member: Member, by: Member, sets: Vec<KeySet> },
    /// The member responded, but other servers know that it was declared dead or superseded.
    DeclaredDead { member: Member, sets: Vec<KeySet> },
    /// The member does not hold a complete replica.
    NoCopy { member: Member, sets: Vec<KeySet> },
    /// No server knows a configuration of these key sets.
    Unknown { sets: Vec<KeySet> },
    /// The servers' reports kept changing.
    Unsettled,
}

impl RebuildBlocker {
    /// A stable name for machine-readable output.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            RebuildBlocker::Nothing { .. } => "nothing",
            RebuildBlocker::Clusters { .. } => "clusters",
            RebuildBlocker::KeySets { .. } => "key-sets",
            RebuildBlocker::KeySetsConfigured { .. } => "key-sets-said",
            RebuildBlocker::Copies { .. } => "copies",
            RebuildBlocker::Silent { .. } => "silent",
            RebuildBlocker::RestartedEmpty { .. } => "started-anew",
            RebuildBlocker::OtherData { .. } => "other-memory",
            RebuildBlocker::Replaced { .. } => "replaced",
            RebuildBlocker::DeclaredDead { .. } => "called-dead",
            RebuildBlocker::NoCopy { .. } => "no-copy",
            RebuildBlocker::Unknown { .. } => "unknown",
            RebuildBlocker::Unsettled => "unsettled",
        }
    }

    /// The affected server, if there is exactly one.
    #[must_use]
    pub fn server(&self) -> Option<ServerId> {
        match self {
            RebuildBlocker::Silent { server, .. } => Some(*server),
            RebuildBlocker::RestartedEmpty { member, .. }
            | RebuildBlocker::OtherData { member, .. }
            | RebuildBlocker::Replaced { member, .. }
            | RebuildBlocker::DeclaredDead { member, .. }
            | RebuildBlocker::NoCopy { member, .. } => Some(member.server),
            RebuildBlocker::Nothing { .. }
            | RebuildBlocker::Clusters { .. }
            | RebuildBlocker::KeySets { .. }
            | RebuildBlocker::KeySetsConfigured { .. }
            | RebuildBlocker::Copies { .. }
            | RebuildBlocker::Unknown { .. }
            | RebuildBlocker::Unsettled => None,
        }
    }

    /// The affected key sets. Empty if all are affected.
    #[must_use]
    pub fn sets(&self) -> &[KeySet] {
        match self {
            RebuildBlocker::Silent { sets, .. }
            | RebuildBlocker::RestartedEmpty { sets, .. }
            | RebuildBlocker::OtherData { sets, .. }
            | RebuildBlocker::Replaced { sets, .. }
            | RebuildBlocker::DeclaredDead { sets, .. }
            | RebuildBlocker::NoCopy { sets, .. }
            | RebuildBlocker::Unknown { sets } => sets,
            RebuildBlocker::Nothing { .. }
            | RebuildBlocker::Clusters { .. }
            | RebuildBlocker::KeySets { .. }
            | RebuildBlocker::KeySetsConfigured { .. }
            | RebuildBlocker::Copies { .. }
            | RebuildBlocker::Unsettled => &[],
        }
    }

    /// Whether a retry may succeed without intervention.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            RebuildBlocker::Silent { .. } | RebuildBlocker::Unsettled => true,
            RebuildBlocker::Nothing { silent, .. } => !silent.is_empty(),
            RebuildBlocker::Clusters { .. }
            | RebuildBlocker::KeySets { .. }
            | RebuildBlocker::KeySetsConfigured { .. }
            | RebuildBlocker::Copies { .. }
            | RebuildBlocker::RestartedEmpty { .. }
            | RebuildBlocker::OtherData { .. }
            | RebuildBlocker::Replaced { .. }
            | RebuildBlocker::DeclaredDead { .. }
            | RebuildBlocker::NoCopy { .. }
            | RebuildBlocker::Unknown { .. } => false,
        }
    }

    fn sets_mut(&mut self) -> Option<&mut Vec<KeySet>> {
        match self {
            RebuildBlocker::Silent { sets, .. }
            | RebuildBlocker::RestartedEmpty { sets, .. }
            | RebuildBlocker::OtherData { sets, .. }
            | RebuildBlocker::Replaced { sets, .. }
            | RebuildBlocker::DeclaredDead { sets, .. }
            | RebuildBlocker::NoCopy { sets, .. }
            | RebuildBlocker::Unknown { sets } => Some(sets),
            RebuildBlocker::Nothing { .. }
            | RebuildBlocker::Clusters { .. }
            | RebuildBlocker::KeySets { .. }
            | RebuildBlocker::KeySetsConfigured { .. }
            | RebuildBlocker::Copies { .. }
            | RebuildBlocker::Unsettled => None,
        }
    }

    /// Whether both are the same reason, possibly for different key sets.
    fn is_same_reason(&self, other: &RebuildBlocker) -> bool {
        let bare = |it: &RebuildBlocker| {
            let mut it = it.clone();
            it.sets_mut().into_iter().for_each(Vec::clear);
            it
        };
        bare(self) == bare(other)
    }
}

/// The remedy for a server whose data is missing.
fn remedy(server: ServerId) -> String {
    format!(
        "start the server with its most recent state directory. If that directory is permanently \
         lost, add `--without {}` to `tandem --role meta rebuild`; these key sets are then LOST \
         until `tandem admin recover` restores them from stale replicas on other servers",
        server.0
    )
}

impl fmt::Display for RebuildBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let affected = format_key_sets(self.sets());
        match self {
            RebuildBlocker::Nothing { silent, restarted_empty: anew } => {
                write_nothing(f, silent, anew)
            }
            RebuildBlocker::Clusters { clusters } => {
                f.write_str("the servers belong to different clusters:")?;
                for (cluster, ids) in clusters {
                    write!(f, " {} to {cluster};", servers(ids))?;
                }
                f.write_str(
                    " stop the servers that do not belong to this cluster, then retry. Servers \
                     that have lost their disks may have formed a new cluster, and can be the \
                     majority: delete no state directory",
                )
            }
            RebuildBlocker::KeySets { counts } => {
                f.write_str("the servers disagree on the number of key sets:")?;
                for (count, ids) in counts {
                    write!(f, " {count} on {};", servers(ids))?;
                }
                f.write_str(" stop the servers that do not belong to this cluster, then retry")
            }
            RebuildBlocker::KeySetsConfigured { said, found } => write!(
                f,
                "cluster.toml has key_sets = {said}, but the servers report {found}: set the value \
                 that the cluster was created with"
            ),
            RebuildBlocker::Copies { said, fewest } => write!(
                f,
                "cluster.toml has replicas = {said}, but every key set has at least {fewest} \
                 replicas: set the value that the cluster was created with"
            ),
            RebuildBlocker::Silent { server, sets } => write_silent(f, *server, sets),
            RebuildBlocker::RestartedEmpty { member, .. } => write!(
                f,
                "server {} was started without the data of {member}, which is needed for \
                 {affected}: {}",
                member.server.0,
                remedy(member.server)
            ),
            RebuildBlocker::OtherData { member, found, .. } => write!(
                f,
                "server {} was started with the data of {found}, but the data of {member} is \
                 needed for {affected}: {}",
                member.server.0,
                remedy(member.server)
            ),
            RebuildBlocker::Replaced { member, by, .. } => write!(
                f,
                "the data of {member} is needed for {affected}, but server {} has since restarted \
                 as {by}: {}",
                member.server.0,
                remedy(member.server)
            ),
            RebuildBlocker::DeclaredDead { member, .. } => write!(
                f,
                "{member} is needed for {affected} and is responding, but was declared dead: \
                 restart server {}, then retry",
                member.server.0
            ),
            RebuildBlocker::NoCopy { member, .. } => write!(
                f,
                "{member} is needed for {affected}, but has no complete replica: {}",
                remedy(member.server)
            ),
            RebuildBlocker::Unknown { .. } => write!(
                f,
                "no server reported the replicas of {affected}: start all servers with their most \
                 recent state directories, then retry"
            ),
            RebuildBlocker::Unsettled => {
                f.write_str("the cluster membership kept changing during the rebuild: retry")
            }
        }
    }
}

fn write_nothing(
    f: &mut fmt::Formatter<'_>,
    silent: &[ServerId],
    anew: &[ServerId],
) -> fmt::Result {
    f.write_str("none of the servers that responded has a key set; ")?;
    if !silent.is_empty() {
        return write!(
            f,
            "{} did not respond: make sure that every server is running and can reach the \
             metaserver's address, then retry",
            servers(silent)
        );
    }
    if !anew.is_empty() {
        return write!(
            f,
            "{} started without data after the metaserver was lost. Restart with the most recent \
             state directories; if those are also lost, create a new cluster and restore a backup",
            servers(anew)
        );
    }
    f.write_str(
        "all servers responded, so the cluster never stored any data: stop the servers, move their \
         state directories elsewhere, and restart the metaserver and the servers",
    )
}

fn write_silent(f: &mut fmt::Formatter<'_>, server: ServerId, sets: &[KeySet]) -> fmt::Result {
    write!(f, "server {} did not respond, ", server.0)?;
    if sets.is_empty() {
        return write!(
            f,
            "and may have newer state than the others: make sure that it is running and can reach \
             the metaserver's address. If the server is permanently lost, make sure that its \
             process has exited and add `--without {}`",
            server.0
        );
    }
    write!(
        f,
        "but is needed for {}: if it is running, make sure that it can reach the metaserver's \
         address; otherwise, {}",
        format_key_sets(sets),
        remedy(server)
    )
}

fn servers(ids: &[ServerId]) -> String {
    let numbers: Vec<String> = ids.iter().map(|it| it.0.to_string()).collect();
    match numbers.as_slice() {
        [one] => format!("server {one}"),
        many => format!("servers {}", many.join(", ")),
    }
}

/// Formats key sets for a message, with consecutive ones as a range.
#[must_use]
pub fn format_key_sets(sets: &[KeySet]) -> String {
    let mut runs: Vec<(u16, u16)> = Vec::new();
    for set in sets {
        match runs.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(set.0) => *last = set.0,
            Some(_) | None => runs.push((set.0, set.0)),
        }
    }
    let run = |(first, last): (u16, u16)| match last - first {
        0 => first.to_string(),
        1 => format!("{first}, {last}"),
        _ => format!("{first} to {last}"),
    };
    let ranges: Vec<String> = runs.into_iter().map(run).collect();
    match sets {
        [_] => format!("key set {}", ranges.join(", ")),
        _ => format!("key sets {}", ranges.join(", ")),
    }
}

/// Collects gaps, and merges those that differ only in their key sets.
#[derive(Debug, Default)]
pub(super) struct RebuildBlockers(Vec<RebuildBlocker>);

impl RebuildBlockers {
    pub(super) fn add(&mut self, gap: RebuildBlocker) {
        if !self.0.iter().any(|it| it.is_same_reason(&gap)) {
            self.0.push(gap);
        }
    }

    /// Adds a gap that affects `set`.
    pub(super) fn at(&mut self, gap: RebuildBlocker, set: KeySet) {
        self.add(gap.clone());
        let known = self.0.iter_mut().find(|it| it.is_same_reason(&gap));
        let sets = known.and_then(RebuildBlocker::sets_mut);
        if let Some(sets) = sets.filter(|sets| sets.last() != Some(&set)) {
            sets.push(set);
        }
    }

    pub(super) fn into_result(self) -> Result<(), Vec<RebuildBlocker>> {
        if self.0.is_empty() { Ok(()) } else { Err(self.0) }
    }
}
