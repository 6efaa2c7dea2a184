//! The cluster's problems, each with its remedy.
//!
//! Every alert in `tools/monitoring/alerts.yml` that the active metaserver can observe has a
//! problem here, with the gist of its section in `docs/runbook.md`. Commands are enclosed in
//! backticks.

#[cfg(test)]
mod banner_tests;
mod integrity;
mod kind;
mod namespaces;
mod reachability;
#[cfg(test)]
mod remedy_tests;
mod servers;
mod sidecars;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tandem_metaserver::rebuild::format_key_sets;
use tandem_protocol::message::{
    ClockOwner, ClockSkew, Installation, MetaserverState, Overview, SetLoss, SlowDisk,
};
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::status::ServerState;
use tandem_protocol::types::{KeySet, ServerId};
use tandem_protocol::view::SetState;

pub use self::kind::ProblemKind;
use super::counted;
use crate::safety::ETCD_REMEDY;
use crate::status::hosts::{
    DownHost, active_metaserver_name, metaserver_name, remote_host, server_name, start_metaserver,
};
use crate::status::{
    CLOCK_SKEW_REMEDY, CertificateStatusReport, DeploymentRisk, EMPTY_DISK_ADVICE, KeySetCondition,
    READ_ONLY_REMEDY, STATE_LOST, STATE_LOST_REMEDY, ToleratedFailures, awaited_servers,
    expiry_warning, is_in_etcd, is_state_lost, is_under_replicated, last_backup, obstacles,
    read_only_sets, slow_disks, unavailable_sets,
};

const DAY_SECONDS: i64 = 86_400;

/// The threshold of the alert `TandemBackupOld`.
const BACKUP_AGE_MAX_SECONDS: i64 = 2 * DAY_SECONDS;

/// A longer list of key sets is replaced by their number.
const LISTED_SETS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum ProblemSeverity {
    /// Nothing has failed, but the deployment has a weakness.
    Risk,
    Warning,
    /// Requests fail, data was lost, or failover is impossible.
    Critical,
}

impl ProblemSeverity {
    pub fn name(self) -> &'static str {
        match self {
            ProblemSeverity::Risk => "risk",
            ProblemSeverity::Warning => "warning",
            ProblemSeverity::Critical => "critical",
        }
    }
}

#[derive(Debug)]
pub struct Problem {
    pub kind: ProblemKind,
    /// Identifies the problem while its text changes.
    pub id: String,
    pub severity: ProblemSeverity,
    pub summary: String,
    /// Text from outside the console, such as an error message.
    pub detail: Option<String>,
    pub remedy: String,
    /// A process is down that nothing depends on. Other problems of its severity come first.
    is_minor: bool,
}

impl Problem {
    fn warning(
        kind: ProblemKind,
        id: impl Into<String>,
        summary: String,
        remedy: impl Into<String>,
    ) -> Problem {
        let (id, severity, remedy) = (id.into(), ProblemSeverity::Warning, remedy.into());
        Problem { kind, id, severity, summary, detail: None, remedy, is_minor: false }
    }

    fn critical(
        kind: ProblemKind,
        id: impl Into<String>,
        summary: String,
        remedy: impl Into<String>,
    ) -> Problem {
        Problem {
            severity: ProblemSeverity::Critical,
            ..Problem::warning(kind, id, summary, remedy)
        }
    }

    fn risk(kind: ProblemKind, id: &str, summary: String, remedy: &str) -> Problem {
        Problem { severity: ProblemSeverity::Risk, ..Problem::warning(kind, id, summary, remedy) }
    }

    /// The summary without its later sentences, such as a countdown.
    pub fn first_sentence(&self) -> &str {
        self.summary.find(". ").map_or(&self.summary, |end| &self.summary[..=end])
    }
}

/// All problems, the most severe first. `now` is the Unix time in seconds.
pub fn find(overview: &Overview, now: i64) -> Vec<Problem> {
    if is_state_lost(overview) {
        // Every other problem would be derived from the empty state.
        let summary = format!("The cluster's state is lost: {STATE_LOST}.");
        return vec![Problem::critical(
            ProblemKind::StateLost,
            "state-lost",
            summary,
            STATE_LOST_REMEDY,
        )];
    }
    let hosts = DownHost::find(overview);
    let mut found = Vec::new();
    found.extend(unavailable(overview));
    found.extend(read_only(overview));
    found.extend(lost_key_sets(overview));
    found.extend(lost_writes(&overview.losses));
    found.extend(integrity::find(overview, now));
    found.extend(metaserver_space(overview));
    found.extend(namespaces::find(overview));
    found.extend(servers::find(overview, &hosts));
    found.extend(reachability::find(overview));
    found.extend(overview.slow_disks.iter().map(|disk| slow_disk(overview, disk)));
    found.extend(sidecars::find(overview, &hosts));
    found.extend(blocked_transactions(overview));
    found.extend(standbys(overview, &hosts));
    found.extend(certificates(overview, now));
    found.extend(overview.clock_skews.iter().filter_map(clock_skew));
    found.extend(settings(overview));
    found.extend(old_backup(overview, now));
    found.extend(DeploymentRisk::find(overview).into_iter().map(risk));
    // These two have no known cause, and appear only if no other problem explains them.
    if !found.iter().any(|it| explains_missing_replicas(it.kind)) {
        found.extend(under_replicated(overview));
    }
    let is_full = KeySetCondition::of_all(overview).contains(&KeySetCondition::Full);
    if !is_full && !found.iter().any(|it| explains_no_tolerance(it.kind)) {
        found.extend(no_failure_tolerated(overview));
    }
    found.sort_by_key(|it| (Reverse(it.severity), it.is_minor, it.kind));
    found
}

fn explains_missing_replicas(kind: ProblemKind) -> bool {
    matches!(
        kind,
        ProblemKind::NotInitialized
            | ProblemKind::KeySetsLost
            | ProblemKind::KeySetsUnavailable
            | ProblemKind::KeySetsReadOnly
            | ProblemKind::HostDown
            | ProblemKind::ServerDown
            | ProblemKind::RepairBlocked
            | ProblemKind::Rebuilding
            | ProblemKind::UnderReplicated
    )
}

fn explains_no_tolerance(kind: ProblemKind) -> bool {
    explains_missing_replicas(kind)
        || matches!(
            kind,
            ProblemKind::MetaserverMissing | ProblemKind::StandbysUnknown | ProblemKind::Placement
        )
}

fn under_replicated(overview: &Overview) -> Option<Problem> {
    let sets = overview.status.sets.iter().filter(|it| is_under_replicated(overview, it));
    let sets = Vec::from_iter(sets.map(|it| it.set));
    let summary = format!("Replicas of {} are missing.", listed(&sets));
    let remedy = "Do not stop a server. If no rebuild starts, check the metaserver's log.";
    let kind = ProblemKind::UnderReplicated;
    (!sets.is_empty()).then(|| Problem::warning(kind, "under-replicated", summary, remedy))
}

fn no_failure_tolerated(overview: &Overview) -> Option<Problem> {
    let summary = "The failure of one host would stop writes or failover.".to_owned();
    let remedy = "Keep more `replicas` than `min_write_copies`, and run three metaservers.";
    let problem = Problem::risk(ProblemKind::NoFailureTolerated, "tolerance", summary, remedy);
    (ToleratedFailures::of(overview)?.hosts == 0).then_some(problem)
}

fn risk(DeploymentRisk { name, summary, remedy }: DeploymentRisk) -> Problem {
    let kind = match name {
        "no-backup" => ProblemKind::NoBackup,
        "channel-databases-differ" => ProblemKind::ChannelMismatch,
        _ => ProblemKind::Placement,
    };
    Problem::risk(kind, name, summary, remedy)
}

fn listed(sets: &[KeySet]) -> String {
    if sets.len() > LISTED_SETS_MAX {
        counted(sets.len(), "key set")
    } else {
        format_key_sets(sets)
    }
}

fn unavailable(overview: &Overview) -> Option<Problem> {
    let sets = &overview.status.sets;
    if sets.iter().all(|it| it.state == SetState::Unborn) {
        let remedy = "Start the servers. The metaserver creates the key sets when they register.";
        return Some(Problem::warning(
            ProblemKind::NotInitialized,
            "unborn",
            "The cluster is not initialized.".into(),
            remedy,
        ));
    }
    let closed = unavailable_sets(overview).filter(|it| it.state != SetState::Lost);
    let closed: Vec<KeySet> = closed.map(|it| it.set).collect();
    // A server that is running can still be awaited, if its disk has lost writes.
    let is_up =
        |id| overview.status.servers.iter().any(|it| it.id == id && it.state == ServerState::Up);
    let mut awaited = awaited_servers(overview);
    awaited.retain(|&server, _| !is_up(server));
    let remedy = if awaited.is_empty() {
        "Wait for the failover. If it does not complete, check that the servers can reach each \
         other and the metaserver."
            .to_owned()
    } else {
        let is_any_enough = BTreeSet::from_iter(awaited.values()).len() == 1;
        let names = Vec::from_iter(awaited.keys().map(|&server| server_name(overview, server)));
        let names = names.join(if is_any_enough { " or " } else { " and server " });
        format!("Start server {names} with its state directory intact. {EMPTY_DISK_ADVICE}")
    };
    let summary = format!("No primary serves {}.", listed(&closed));
    (!closed.is_empty())
        .then(|| Problem::critical(ProblemKind::KeySetsUnavailable, "unavailable", summary, remedy))
}

fn read_only(overview: &Overview) -> Option<Problem> {
    let sets = read_only_sets(overview);
    let summary = format!("Writes to {} are rejected: too few replicas are left.", listed(&sets));
    let remedy = format!("Restore {READ_ONLY_REMEDY}.");
    (!sets.is_empty())
        .then(|| Problem::critical(ProblemKind::KeySetsReadOnly, "read-only", summary, remedy))
}

fn lost_key_sets(overview: &Overview) -> Option<Problem> {
    let lost = || overview.losses.iter().filter(|it| it.lost);
    let marked = overview.status.sets.iter().filter(|it| it.state == SetState::Lost);
    let sets = BTreeSet::from_iter(lost().map(|it| it.set).chain(marked.map(|it| it.set)));
    let sets = Vec::from_iter(sets);
    let remedy = match most_recent_replicas(&Vec::from_iter(lost())) {
        Some((server, selection)) => format!(
            "Server {} has the most recent stale replica. To see its age, run `tandem admin \
             recover {selection} --from {}`. `tandem status` lists all stale replicas.",
            server_name(overview, server),
            server.0
        ),
        None if !obstacles::restoring(overview).is_empty() => {
            "Wait until a stale replica has been restored.".to_owned()
        }
        None => "Start a server that has a replica on disk, or discard the data with `tandem \
                 admin revive`."
            .to_owned(),
    };
    let summary = format!("No current replica of {} is left.", listed(&sets));
    (!sets.is_empty()).then(|| Problem::critical(ProblemKind::KeySetsLost, "lost", summary, remedy))
}

/// A server, and the argument of `admin recover` that selects only key sets of which no other
/// server has a more recent replica.
fn most_recent_replicas(lost: &[&SetLoss]) -> Option<(ServerId, String)> {
    let mut most_recent: BTreeMap<ServerId, Vec<KeySet>> = BTreeMap::new();
    let mut outdated = BTreeSet::new();
    for loss in lost {
        let latest = loss.copies.iter().map(|(_, it)| (it.end.epoch, it.end.op)).max();
        for (server, replica) in &loss.copies {
            if Some((replica.end.epoch, replica.end.op)) == latest {
                most_recent.entry(*server).or_default().push(loss.set);
            } else {
                outdated.insert(*server);
            }
        }
    }
    let (server, sets) = most_recent
        .into_iter()
        .min_by_key(|(server, sets)| (outdated.contains(server), Reverse(sets.len())))?;
    let selection =
        if outdated.contains(&server) { sets.first()?.0.to_string() } else { "--all".to_owned() };
    Some((server, selection))
}

fn lost_writes(losses: &[SetLoss]) -> Option<Problem> {
    let sets: Vec<KeySet> = losses.iter().filter(|it| it.gone.is_some()).map(|it| it.set).collect();
    let summary = format!("Acknowledged writes to {} were lost.", listed(&sets));
    let remedy = "`tandem status` lists the lost range. Restore the data if you can, then run \
                  `tandem admin accept-loss --all`.";
    (!sets.is_empty())
        .then(|| Problem::critical(ProblemKind::WritesLost, "lost-writes", summary, remedy))
}

fn metaserver_space(overview: &Overview) -> Option<Problem> {
    let own = overview.metaserver_space.as_ref()?;
    let (id, directory) = ("metaserver-space", &own.directory);
    let name = active_metaserver_name(overview);
    let name = name.map_or("the metaserver".to_owned(), |name| format!("metaserver {name}"));
    let remedy = format!("Free space on the file system of {directory}, outside that directory.");
    match (own.waits, is_in_etcd(overview)) {
        (true, true) => Some(Problem::critical(
            ProblemKind::MetaserverSpace,
            id,
            "etcd is full, so no key set can fail over.".to_owned(),
            format!("Do not stop any server. First {ETCD_REMEDY}."),
        )),
        (true, false) => Some(Problem::critical(
            ProblemKind::MetaserverSpace,
            id,
            format!("The disk of {name} is full, so no key set can fail over."),
            format!("Do not stop any server. {remedy}"),
        )),
        (false, false) if own.space.level != SpaceLevel::Ok => Some(Problem::warning(
            ProblemKind::MetaserverSpace,
            id,
            format!("The disk of {name} is {}% full.", own.space.per_mille() / 10),
            remedy,
        )),
        (false, _) => None,
    }
}

fn blocked_transactions(overview: &Overview) -> Option<Problem> {
    let sets: Vec<KeySet> = overview.transactions.as_ref()?.blocked.keys().copied().collect();
    let summary = format!("Keys are locked by transactions that wait for {}.", listed(&sets));
    let remedy = "Make the key sets available. The locks are then released automatically.";
    (!sets.is_empty()).then(|| {
        Problem::warning(ProblemKind::TransactionsBlocked, "transactions", summary, remedy)
    })
}

/// The metaservers of `hosts` have no problem of their own.
fn standbys(overview: &Overview, hosts: &[DownHost]) -> Vec<Problem> {
    let with = |state| overview.metaservers.iter().filter(move |it| it.state == state);
    let is_alone = |id| hosts.iter().all(|host| !host.metaservers.contains(&id));
    let missing = with(MetaserverState::Missing).filter(|it| is_alone(it.id)).map(|it| {
        let id = it.id;
        let start = start_metaserver(overview, id, it.address.as_deref());
        let name = metaserver_name(overview, it);
        if overview.majority.is_some() {
            let summary =
                format!("Metaserver {name} is unreachable or not up to date, and cannot vote.");
            let host = it.address.as_deref().and_then(remote_host);
            let host = host.filter(|_| overview.deployment.installation == Installation::Setup);
            let replace = host.map(|host| {
                format!(" If the host is lost, run `tandem setup --replace {host}=NEW_HOST`.")
            });
            let replace = replace.unwrap_or_default();
            let remedy = format!(
                "{start}, or check its log. If its disk is lost, start it with an empty state \
                 directory.{replace}"
            );
            return Problem::warning(
                ProblemKind::MetaserverMissing,
                format!("metaserver-{id}"),
                summary,
                remedy,
            );
        }
        let summary = format!("Metaserver {name} is not registered in etcd, and cannot take over.");
        let remedy = format!(
            "{start}, or check its log for etcd errors. If it is permanently gone, delete it \
             from cluster.toml."
        );
        Problem::warning(
            ProblemKind::MetaserverMissing,
            format!("metaserver-{id}"),
            summary,
            remedy,
        )
    });
    let unknown = with(MetaserverState::Unknown).next().map(|_| {
        let summary = "The active metaserver cannot read the standbys from etcd.".to_owned();
        Problem::warning(
            ProblemKind::StandbysUnknown,
            "etcd",
            summary,
            "Check etcd's health, and the metaserver's log.",
        )
    });
    missing.chain(unknown).collect()
}

/// One problem for each remedy, because certificates usually expire together.
fn certificates(overview: &Overview, now: i64) -> Vec<Problem> {
    let Some(expiry) = CertificateStatusReport::of(overview) else { return Vec::new() };
    let expiry = CertificateStatusReport { now, ..expiry };
    let mut days_by_remedy: BTreeMap<&str, Vec<i64>> = BTreeMap::new();
    for (_, validity) in expiry.processes() {
        let (own, authority) = expiry.days(validity);
        if let Some(remedy) = expiry_warning(own, authority) {
            let is_ca_valid = expiry_warning(i64::MAX, authority).is_none();
            let remedy = match overview.deployment.installation {
                Installation::Setup if is_ca_valid => {
                    "Run `tandem setup --renew`, and then every bundle"
                }
                _ => remedy,
            };
            days_by_remedy.entry(remedy).or_default().push(own.min(authority.unwrap_or(own)));
        }
    }
    let problem = |(remedy, days): (&str, Vec<i64>)| {
        let (id, all) = (format!("certificate-{remedy}"), counted(days.len(), "certificate"));
        let remedy = format!("{remedy}. `tandem status` names the processes.");
        match usize::try_from(days.into_iter().min().unwrap_or(0)) {
            Ok(left) => {
                let left = counted(left, "day");
                Problem::warning(
                    ProblemKind::Certificate,
                    id,
                    format!("{all} will expire, starting in {left}."),
                    remedy,
                )
            }
            Err(_) => Problem::critical(
                ProblemKind::Certificate,
                id,
                "A certificate has expired.".to_owned(),
                remedy,
            ),
        }
    };
    days_by_remedy.into_iter().map(problem).collect()
}

fn slow_disk(overview: &Overview, disk: &SlowDisk) -> Problem {
    let is_blocking = slow_disks::blocks_writes(overview, disk.server);
    let new = if is_blocking { Problem::critical } else { Problem::warning };
    let summary = format!("{}.", slow_disks::describe(overview, disk));
    let remedy = slow_disks::remedy(overview, disk);
    new(ProblemKind::SlowDisk, format!("disk-{}", disk.server.0), summary, remedy)
}

fn clock_skew(skew: &ClockSkew) -> Option<Problem> {
    let id = match skew.owner {
        ClockOwner::Server(server) => format!("clock-{}", server.0),
        ClockOwner::ActiveMetaserver => "clock-metaserver".to_owned(),
    };
    let summary = format!("The clocks disagree: {skew}.");
    skew.is_excessive()
        .then(|| Problem::warning(ProblemKind::ClockSkew, id, summary, CLOCK_SKEW_REMEDY))
}

fn settings(overview: &Overview) -> Option<Problem> {
    let status = overview.settings.as_ref()?;
    let version = status.version;
    if status.file_error.is_some() {
        let summary = format!(
            "The metaserver rejected its cluster.toml. Version {version} of the settings stays in \
             effect."
        );
        let remedy = "Correct the file. The metaserver reloads it automatically.";
        let detail = status.file_error.clone();
        return Some(Problem {
            detail,
            ..Problem::warning(ProblemKind::Settings, "settings", summary, remedy)
        });
    }
    let summary = format!(
        "The metaserver's cluster.toml differs from version {version} of the settings, which is \
         in effect."
    );
    let remedy = "List the differences with `tandem admin config diff FILE`. Then run `tandem \
                  admin config apply FILE`, or make the same changes in the file.";
    (status.file_differences > 0)
        .then(|| Problem::warning(ProblemKind::Settings, "settings", summary, remedy))
}

fn old_backup(overview: &Overview, now: i64) -> Option<Problem> {
    let age = now - last_backup(overview)?.unix_timestamp();
    let summary = format!("The last backup is {} days old.", age / DAY_SECONDS);
    let remedy = "Run `tandem admin backup`, or check why the archive is not being written.";
    (age > BACKUP_AGE_MAX_SECONDS)
        .then(|| Problem::warning(ProblemKind::BackupOld, "backup", summary, remedy))
}
