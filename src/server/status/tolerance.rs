//! How many hosts or zones can fail at the same time, and the risks of a deployment.
//!
//! A failure is tolerated if every key set still accepts writes after it, and a metaserver can
//! still become active. Only running processes count, so the numbers fall during an outage. The
//! health of etcd is not known here.

use std::collections::BTreeMap;

use tandem_protocol::message::{ChannelMismatch, MetaserverState, Overview, ProcessLocation};
use tandem_protocol::types::ServerId;

use super::{KeySetCondition, ServerSummary, last_backup, metaservers};

/// The number of simultaneous failures that the cluster tolerates now.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ToleratedFailures {
    pub hosts: usize,
    /// `None` if no process has a zone.
    pub zones: Option<usize>,
}

/// A weakness of the deployment, which causes no failed request yet.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DeploymentRisk {
    /// One of `DeploymentRisk::NAMES`.
    pub name: &'static str,
    pub summary: String,
    /// Commands are enclosed in backticks.
    pub remedy: &'static str,
}

/// Processes that fail together. A process without a zone shares it only with those on its host,
/// and one without a known host shares that with none.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
enum FailureDomain<'a> {
    Named(&'a str),
    HostWithoutZone(&'a str),
    Process(usize),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DomainKind {
    Host,
    Zone,
}

/// Running processes, of which some number must survive.
struct ProcessGroup {
    locations: Vec<ProcessLocation>,
    needed: usize,
}

impl ProcessGroup {
    /// The number of processes in each domain, in descending order.
    fn sizes(&self, kind: DomainKind) -> Vec<usize> {
        let mut sizes: BTreeMap<FailureDomain, usize> = BTreeMap::new();
        for (index, location) in self.locations.iter().enumerate() {
            let domain = match (kind, location.host.as_deref(), location.zone.as_deref()) {
                (DomainKind::Host, Some(name), _) | (DomainKind::Zone, _, Some(name)) => {
                    FailureDomain::Named(name)
                }
                (DomainKind::Zone, Some(host), None) => FailureDomain::HostWithoutZone(host),
                (_, None, _) => FailureDomain::Process(index),
            };
            *sizes.entry(domain).or_default() += 1;
        }
        let mut sizes = Vec::from_iter(sizes.into_values());
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        sizes
    }

    /// The worst case is the failure of the largest domains.
    fn tolerated(&self, kind: DomainKind) -> usize {
        let mut left = self.locations.len();
        let survives = |size: &usize| {
            left -= size;
            left >= self.needed
        };
        self.sizes(kind).into_iter().take_while(survives).count()
    }

    /// Whether the loss of one domain is fatal only because it has several of the processes.
    fn is_concentrated(&self, kind: DomainKind) -> bool {
        self.locations.len() > self.needed && self.tolerated(kind) == 0
    }
}

/// The replicas of each key set, and the metaservers.
struct ClusterGroups {
    key_sets: Vec<ProcessGroup>,
    metaservers: ProcessGroup,
}

impl ClusterGroups {
    /// `None` if the overview lacks the locations, or the cluster has no key sets yet.
    fn of(overview: &Overview) -> Option<ClusterGroups> {
        let cluster = overview.cluster_details.as_ref()?;
        if overview.metaserver_locations.is_empty() || overview.status.sets.is_empty() {
            return None;
        }
        let servers = running_servers(overview);
        let needed = usize::from(cluster.min_write_copies).max(1);
        let key_sets = overview.status.sets.iter().map(|set| {
            let members = set.configuration.iter().flat_map(|it| it.members());
            let locations = members.filter_map(|member| servers.get(&member.server)).cloned();
            ProcessGroup { locations: locations.collect(), needed }
        });
        Some(ClusterGroups {
            key_sets: key_sets.collect(),
            metaservers: metaserver_group(overview),
        })
    }

    fn all(&self) -> impl Iterator<Item = &ProcessGroup> {
        self.key_sets.iter().chain([&self.metaservers])
    }

    fn has_zones(&self) -> bool {
        self.all().flat_map(|group| &group.locations).any(|location| location.zone.is_some())
    }

    fn tolerated(&self, kind: DomainKind) -> usize {
        self.all().map(|group| group.tolerated(kind)).min().unwrap_or(0)
    }
}

/// The host that `server` has reported.
pub fn server_host(overview: &Overview, server: ServerId) -> Option<&str> {
    overview.server_hosts.iter().find(|(id, _)| *id == server).map(|(_, host)| host.as_str())
}

pub fn metaserver_location(overview: &Overview, metaserver: u16) -> ProcessLocation {
    let found = overview.metaserver_locations.iter().find(|(id, _)| *id == metaserver);
    found.map(|(_, location)| location.clone()).unwrap_or_default()
}

fn running_servers(overview: &Overview) -> BTreeMap<ServerId, ProcessLocation> {
    let servers = overview.status.servers.iter().map(|it| (it.id, ServerSummary::of(overview, it)));
    let locate = |(id, server): (ServerId, ServerSummary)| {
        // The server may not have reported its host to this metaserver yet.
        let address = || Some(server.address()?.ip().to_string());
        let host = server_host(overview, id).map(str::to_owned).or_else(address);
        (id, ProcessLocation { host, zone: server.zone().map(str::to_owned) })
    };
    servers.filter(|(_, server)| server.health.is_running()).map(locate).collect()
}

/// Witnesses are a minority, so every majority has a metaserver that can become active.
fn metaserver_group(overview: &Overview) -> ProcessGroup {
    let voters = overview.majority.as_ref().map(|majority| &majority.voters);
    let counts = |id, state| match state {
        MetaserverState::Active => true,
        MetaserverState::Standby => voters.is_none_or(|voters| voters.contains(&id)),
        MetaserverState::Missing | MetaserverState::Unknown => false,
    };
    let running = metaservers(overview).iter().filter(|it| counts(it.id, it.state));
    ProcessGroup {
        locations: running.map(|it| metaserver_location(overview, it.id)).collect(),
        needed: voters.map_or(1, |voters| voters.len() / 2 + 1),
    }
}

impl ToleratedFailures {
    /// `None` if the numbers are unknown.
    #[must_use]
    pub fn of(overview: &Overview) -> Option<ToleratedFailures> {
        let groups = ClusterGroups::of(overview)?;
        // A full key set rejects writes even before a failure.
        let is_full = KeySetCondition::of_all(overview).contains(&KeySetCondition::Full);
        let tolerated = |kind| if is_full { 0 } else { groups.tolerated(kind) };
        Some(ToleratedFailures {
            hosts: tolerated(DomainKind::Host),
            zones: groups.has_zones().then(|| tolerated(DomainKind::Zone)),
        })
    }
}

impl DeploymentRisk {
    pub const NAMES: [&str; 8] = [
        "single-metaserver",
        "metaservers-share-host",
        "metaservers-share-zone",
        "single-replica",
        "replicas-share-host",
        "replicas-share-zone",
        "no-backup",
        "channel-databases-differ",
    ];

    /// The risks of the cluster. A shared zone is not listed in addition to a shared host.
    #[must_use]
    pub fn find(overview: &Overview) -> Vec<DeploymentRisk> {
        let Some(groups) = ClusterGroups::of(overview) else { return Vec::new() };
        let shared = |group: &ProcessGroup| {
            [DomainKind::Host, DomainKind::Zone].into_iter().find(|&it| group.is_concentrated(it))
        };
        let sets_sharing =
            |kind| groups.key_sets.iter().filter(|it| shared(it) == Some(kind)).count();
        let by_host = sets_sharing(DomainKind::Host);
        let by_zone = sets_sharing(DomainKind::Zone);
        let sets = groups.key_sets.len();
        let checks = [
            (
                metaservers(overview).len() == 1,
                "There is only one metaserver, and no failover while it is down.".to_owned(),
                "Run three metaservers on different hosts, with `store = \"majority\"`.",
            ),
            (
                shared(&groups.metaservers) == Some(DomainKind::Host),
                "One host has so many metaservers that its loss would stop failover.".to_owned(),
                "Run each metaserver on its own host.",
            ),
            (
                shared(&groups.metaservers) == Some(DomainKind::Zone),
                "One zone has so many metaservers that its loss would stop failover.".to_owned(),
                "Spread the metaservers over three zones. The third can have only a witness.",
            ),
            (
                overview.cluster_details.as_ref().is_some_and(|cluster| cluster.replicas == 1),
                "Each key set has only one replica.".to_owned(),
                if overview.cluster_details.as_ref().is_some_and(|it| it.is_everywhere) {
                    "Add a server, or undrain one."
                } else {
                    "With at least two servers, run `tandem admin set replicas=2`."
                },
            ),
            (
                by_host > 0,
                format!("The replicas of {by_host} of {sets} key sets share a host."),
                "Run servers on several hosts, and give the servers of one host the same `zone`.",
            ),
            (
                by_zone > 0,
                format!("The replicas of {by_zone} of {sets} key sets share a zone."),
                "Start or add a server with free space in another zone.",
            ),
            (
                last_backup(overview).is_none(),
                "The cluster has no backup.".to_owned(),
                "Run `tandem admin archive DIR` as a service, or `tandem admin backup` regularly.",
            ),
            (
                !overview.channel_mismatches.is_empty(),
                overview.channel_mismatches.first().map(describe_mismatch).unwrap_or_default(),
                "Give them the same `--resp-channel-database`, or separate client certificates.",
            ),
        ];
        let found = DeploymentRisk::NAMES.into_iter().zip(checks).filter(|(_, check)| check.0);
        found.map(|(name, (_, summary, remedy))| DeploymentRisk { name, summary, remedy }).collect()
    }
}

/// The host names come from clients, so they are escaped.
fn describe_mismatch(ChannelMismatch { identity, hosts }: &ChannelMismatch) -> String {
    let uses =
        hosts.iter().map(|(database, host)| format!("{database} on {}", host.escape_debug()));
    format!(
        "Sidecars of {identity} miss each other's messages, because their channel databases \
         differ: {}.",
        Vec::from_iter(uses).join(", ")
    )
}

#[cfg(test)]
mod tests {
    //! Goal: the number of tolerated failures is that of the worst case.
    //! Method: compare it with the removal of every subset of domains, in all small layouts.

    use super::*;

    #[test]
    fn the_count_matches_an_exhaustive_search() {
        for (layout, needed) in (0..4_usize.pow(5)).flat_map(|it| (1..=3).map(move |n| (it, n))) {
            // Each of five processes is on one of three hosts, or is down.
            let hosts = (0..5).map(|process| layout >> (2 * process) & 3).filter(|&host| host < 3);
            let hosts = Vec::from_iter(hosts);
            let is_fatal =
                |lost: &u32| hosts.iter().filter(|&&host| lost >> host & 1 == 0).count() < needed;
            let fewest = (0..8).filter(is_fatal).map(u32::count_ones).min().expect("all can fail");
            let locate =
                |host: &usize| ProcessLocation { host: Some(host.to_string()), zone: None };
            let group = ProcessGroup { locations: hosts.iter().map(locate).collect(), needed };
            for kind in [DomainKind::Host, DomainKind::Zone] {
                assert_eq!(group.tolerated(kind), fewest.saturating_sub(1) as usize, "{hosts:?}");
            }
        }
    }
}
