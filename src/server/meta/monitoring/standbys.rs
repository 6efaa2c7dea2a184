//! Tracks which metaservers run, for `status` and the metrics.
//!
//! One thread registers this process in etcd while it is a standby. After a takeover, the same
//! thread reads the other standbys' registrations, so that no request waits for etcd. With the
//! majority store, its driver supplies the same information.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tandem_config::{AddressBook, ClusterConfig, Party, ReloadableConfig};
use tandem_metaserver::majority::can_vote;
use tandem_os::clock;
use tandem_protocol::majority::{ElectionRole, VoterProcess, VoterReport, Voters};
use tandem_protocol::message::{
    CertificateValidity, MajorityStatus, MetaserverState, MetaserverStatus, ProcessLocation,
};
use tandem_protocol::time::{Span, Time};

use crate::etcd::{StandbyRegistration, StandbyRegistry};
use crate::mutex::lock;

/// The interval between renewals of the registration, and between reads of the registry.
const INTERVAL: Duration = Duration::from_secs(1);

/// The standbys' state is unknown once the last successful read is this old.
const STALE_AFTER: Span = Span::from_millis(5_000);

/// The pause after etcd has refused to report its alarms.
const ALARM_BACKOFF: Span = Span::from_millis(30_000);

/// The metaservers of this cluster. Clones share the state.
#[derive(Clone, Default)]
pub struct StandbyTracker {
    /// `None` if the metaserver's state is in a file, which allows no standby.
    known: Option<Arc<Mutex<StandbyTrackerState>>>,
    /// Set instead of `known`.
    sole_location: Option<ProcessLocation>,
    /// Set with `known`.
    book: Option<Arc<AddressBook>>,
}

/// Keeps this process registered as a standby until it is dropped.
pub struct StandbyGuard {
    _registered: Option<mpsc::Sender<()>>,
}

struct StandbyTrackerState {
    own: StandbyRegistration,
    /// The addresses in `cluster.toml`, by metaserver ID.
    listed: BTreeMap<u16, String>,
    /// The last successful read of the registry, and its time.
    registered: Option<(Vec<StandbyRegistration>, Time)>,
    is_etcd_full: bool,
    /// The last renewal of this process's registration succeeded.
    is_standing_by: bool,
    majority: Option<MajorityStatus>,
    /// The zones in `cluster.toml`.
    zones: BTreeMap<u16, String>,
    /// What the reachable metaservers of the majority store report.
    reported: BTreeMap<u16, VoterProcess>,
    /// The host from which this standby hears the active metaserver of the majority store.
    active_host: Option<IpAddr>,
    /// The reachable metaserver of the majority store that reports to be active.
    active_id: Option<u16>,
}

impl StandbyTracker {
    /// Registers this process as the standby `id`.
    pub fn start(
        config: &ClusterConfig,
        id: Option<u16>,
    ) -> io::Result<(StandbyTracker, StandbyGuard)> {
        if !may_stand_by(config) {
            let ProcessLocation { host, zone } = config.location().clone();
            let zone = config.metaserver_zones().get(&1).cloned().or(zone);
            let sole_location = Some(ProcessLocation { host, zone });
            let tracker = StandbyTracker { known: None, sole_location, book: None };
            return Ok((tracker, StandbyGuard { _registered: None }));
        }
        let listed = listed(config);
        let id = id.filter(|it| listed.contains_key(it)).unwrap_or(1);
        let own = StandbyRegistration { id, process: std::process::id() };
        let known = Arc::new(Mutex::new(StandbyTrackerState {
            own: own.clone(),
            listed,
            registered: None,
            is_etcd_full: false,
            is_standing_by: false,
            majority: config.is_meta_by_majority().then(MajorityStatus::default),
            zones: config.metaserver_zones().clone(),
            reported: BTreeMap::new(),
            active_host: None,
            active_id: None,
        }));
        let book = Some(Arc::new(AddressBook::new(config)));
        let tracker = StandbyTracker { known: Some(known.clone()), sole_location: None, book };
        let Some(etcd) = config.etcd().filter(|_| config.is_meta_in_etcd()) else {
            return Ok((tracker, StandbyGuard { _registered: None }));
        };
        let (registered, takeover) = mpsc::channel();
        let shared = known;
        let config = config.clone();
        let etcd = etcd.clone();
        thread::Builder::new().name("standbys".to_owned()).spawn(move || {
            // Opening the rows reports unusable certificate files.
            let mut registry = loop {
                match StandbyRegistry::new(&config, &etcd) {
                    Ok(registry) => break registry,
                    Err(_) => thread::sleep(INTERVAL),
                }
            };
            stay_registered(&mut registry, &own, &takeover, &shared);
            registry.withdraw();
            follow(&registry, &config, &shared);
        })?;
        Ok((tracker, StandbyGuard { _registered: Some(registered) }))
    }

    pub fn set_listed(&self, config: &ClusterConfig) {
        self.known.iter().for_each(|known| lock(known).set_listed(config));
    }

    /// Takes the state of the majority store: this metaserver's voters, and the reports of all
    /// reachable metaservers.
    pub fn set_voters(&self, voters: Option<&Voters>, reports: &[VoterReport]) {
        let Some(mut known) = self.known.as_deref().map(lock) else { return };
        let is_ready = |report: &&VoterReport| is_up_to_date(report, voters, reports);
        let ready =
            Vec::from_iter(reports.iter().filter(is_ready).map(|report| StandbyRegistration {
                id: report.from.0,
                process: report.process.id,
            }));
        known.is_standing_by = ready.iter().any(|standby| standby.id == known.own.id);
        let witnesses = reports.iter().filter(|report| report.process.is_witness);
        known.majority = Some(MajorityStatus {
            voters: voters.iter().flat_map(|it| it.current.keys()).map(|id| id.0).collect(),
            witnesses: witnesses.map(|report| report.from.0).collect(),
        });
        let active = reports.iter().find(|report| report.role == ElectionRole::Active);
        known.active_id = active.map(|report| report.from.0);
        known.registered = Some((ready, clock::now()));
        known.reported = reports.iter().map(|it| (it.from.0, it.process.clone())).collect();
    }

    pub fn set_active_host(&self, host: Option<IpAddr>) {
        self.known.iter().for_each(|known| lock(known).active_host = host);
    }

    /// The address of the active metaserver in `cluster.toml`. A standby of etcd does not know it.
    pub fn active_address(&self) -> Option<String> {
        let known = lock(self.known.as_deref()?);
        known.listed.get(&known.active_id?).cloned()
    }

    /// Where clients find the metaservers (rule 82). Empty if there is only one.
    pub fn client_addresses(&self) -> Vec<String> {
        let Some((known, book)) = self.known.as_deref().zip(self.book.as_deref()) else {
            return Vec::new();
        };
        let listed = book.find_all(Party::MetaForClients);
        let [first, _, ..] = listed.as_slice() else { return Vec::new() };
        // This file may not list the active metaserver's host yet. Hosts usually have equal ports.
        let heard = lock(known).active_host.map(|host| SocketAddr::new(host, first.port()).into());
        let unlisted = heard.filter(|address| !listed.contains(address));
        listed.iter().chain(&unlisted).map(ToString::to_string).collect()
    }

    /// The certificates of the other metaservers. Standbys of etcd report none.
    pub fn certificates(&self) -> Vec<(u16, CertificateValidity)> {
        let Some(known) = self.known.as_deref().map(lock) else { return Vec::new() };
        let others = known.reported.iter().filter(|(id, _)| **id != known.own.id);
        others.filter_map(|(&id, process)| Some((id, process.certificate?))).collect()
    }

    /// The location of each metaserver. A standby of etcd reports none, so its address stands for
    /// its host.
    pub fn locations(&self) -> Vec<(u16, ProcessLocation)> {
        let Some(known) = self.known.as_deref().map(lock) else {
            return self.sole_location.iter().map(|location| (1, location.clone())).collect();
        };
        let locate = |MetaserverStatus { id, address, .. }| {
            let ProcessLocation { host, zone } =
                known.reported.get(&id).map(|it| it.location.normalized()).unwrap_or_default();
            let host = host.or_else(|| Some(address?.rsplit_once(':')?.0.to_owned()));
            (id, ProcessLocation { host, zone: known.zones.get(&id).cloned().or(zone) })
        };
        known.report(clock::now()).into_iter().map(locate).collect()
    }

    /// A reachable metaserver of the majority store that lacks `feature`.
    pub fn voter_without(&self, feature: u64) -> Option<u16> {
        let known = lock(self.known.as_ref()?);
        known.reported.iter().find(|(_, it)| it.features & feature == 0).map(|(id, _)| *id)
    }

    /// `None` unless `store = "majority"`.
    pub fn majority(&self) -> Option<MajorityStatus> {
        lock(self.known.as_ref()?).majority.clone()
    }

    /// Whether this process has registered as a standby, and could therefore take over.
    pub fn is_standing_by(&self) -> bool {
        self.known.as_ref().is_some_and(|it| lock(it).is_standing_by)
    }

    /// Whether etcd reports its NOSPACE alarm. An idle metaserver has no write that could fail.
    pub fn is_etcd_full(&self) -> bool {
        self.known.as_ref().is_some_and(|it| lock(it).is_etcd_full)
    }

    /// All metaservers, ordered by ID. Only the active metaserver may call this.
    pub fn report(&self) -> Vec<MetaserverStatus> {
        self.known.as_ref().map(|it| lock(it).report(clock::now())).unwrap_or_default()
    }
}

impl StandbyTrackerState {
    fn set_listed(&mut self, config: &ClusterConfig) {
        (self.listed, self.zones) = (listed(config), config.metaserver_zones().clone());
    }

    fn report(&self, now: Time) -> Vec<MetaserverStatus> {
        let status = |id, state, process| {
            let address = self.listed.get(&id).cloned();
            MetaserverStatus { id, address, state, process }
        };
        let (registered, others) = match &self.registered {
            Some((all, at)) if now.since(*at) < STALE_AFTER => (&all[..], MetaserverState::Missing),
            _ => (&[][..], MetaserverState::Unknown),
        };
        let mut all = vec![status(self.own.id, MetaserverState::Active, Some(self.own.process))];
        // A registration under this metaserver's ID is left over from before the takeover.
        for standby in registered.iter().filter(|it| it.id != self.own.id) {
            all.push(status(standby.id, MetaserverState::Standby, Some(standby.process)));
        }
        let voters = self.majority.iter().flat_map(|majority| &majority.voters);
        for &id in self.listed.keys().chain(voters) {
            if all.iter().all(|it| it.id != id) {
                all.push(status(id, others, None));
            }
        }
        all.sort_by_key(|it| it.id);
        all
    }
}

/// Whether the sender of `report` is a voter that follows the active metaserver among `reports`.
pub fn is_up_to_date(
    report: &VoterReport,
    voters: Option<&Voters>,
    reports: &[VoterReport],
) -> bool {
    let active = reports.iter().find(|report| report.role == ElectionRole::Active);
    // Until the first snapshot exists, nothing more can be expected of a standby.
    can_vote(report)
        && voters.is_none_or(|voters| {
            voters.current.get(&report.from) == Some(&report.vote.disk)
                && active.is_some_and(|active| active.vote.promise == report.vote.stamp.term)
        })
}

/// This process, if its state is in a file and it is therefore the only metaserver.
pub fn sole_metaserver(config: &ClusterConfig) -> Option<MetaserverStatus> {
    (!may_stand_by(config)).then(|| MetaserverStatus {
        id: 1,
        address: listed(config).remove(&1),
        state: MetaserverState::Active,
        process: Some(std::process::id()),
    })
}

fn stay_registered(
    registry: &mut StandbyRegistry,
    own: &StandbyRegistration,
    takeover: &mpsc::Receiver<()>,
    known: &Mutex<StandbyTrackerState>,
) {
    let mut is_failing = false;
    loop {
        let outcome = registry.renew(own);
        if let Some(error) = outcome.as_ref().err().filter(|_| !is_failing) {
            tracing::warn!("cannot register as a standby: {error}; retrying");
        }
        is_failing = outcome.is_err();
        lock(known).is_standing_by = !is_failing;
        if takeover.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

/// Follows the registry, etcd's alarm and the `[[standby]]` sections until the process exits.
fn follow(registry: &StandbyRegistry, config: &ClusterConfig, known: &Mutex<StandbyTrackerState>) {
    let mut file = ReloadableConfig::new(config);
    // `config` dates from the start of the process, so the first round always reloads.
    let mut is_first = true;
    let mut is_failing = false;
    let mut alarm_due = clock::now();
    loop {
        // An invalid file changes nothing. `file_watcher` reports it.
        if (std::mem::take(&mut is_first) || file.has_changed()) && file.reload().is_ok() {
            lock(known).set_listed(file.config());
        }
        let outcome = registry.list();
        if let Some(error) = outcome.as_ref().err().filter(|_| !is_failing) {
            tracing::warn!("cannot list the standbys in etcd: {error}; retrying");
        }
        is_failing = outcome.is_err();
        if let Ok(registered) = outcome {
            lock(known).registered = Some((registered, clock::now()));
            if clock::now() >= alarm_due {
                let is_full = registry.is_etcd_full().unwrap_or_else(|error| {
                    tracing::debug!("cannot read etcd's alarms: {error}");
                    alarm_due = clock::now() + ALARM_BACKOFF;
                    false
                });
                lock(known).is_etcd_full = is_full;
            }
        }
        thread::sleep(INTERVAL);
    }
}

/// Whether the store allows several metaservers.
pub fn may_stand_by(config: &ClusterConfig) -> bool {
    config.is_meta_in_etcd() || config.is_meta_by_majority()
}

/// The addresses of the metaservers in `cluster.toml`.
pub fn listed(config: &ClusterConfig) -> BTreeMap<u16, String> {
    let standbys = config.standbys().iter().map(|it| (it.id, &it.addresses));
    let all = standbys.chain([(1, &config.addresses().meta)]);
    all.map(|(id, addresses)| (id, addresses.advertise.to_string())).collect()
}

#[cfg(test)]
mod tests {
    //! Goal: each metaserver is reported once, and an outdated read is not presented as current.
    //! Method: one read of the registry, reported at two times.

    use super::*;
    use MetaserverState::{Active, Missing, Standby, Unknown};

    #[test]
    fn standbys_are_unknown_while_the_registry_cannot_be_read() {
        let running = |id| StandbyRegistration { id, process: 7 };
        let read_at = Time(0);
        let known = StandbyTrackerState {
            own: running(2),
            listed: [1, 2, 3].map(|id| (id, format!("meta-{id}:4700"))).into(),
            registered: Some((vec![running(2), running(3), running(4)], read_at)),
            is_etcd_full: false,
            is_standing_by: false,
            majority: None,
            zones: BTreeMap::new(),
            reported: BTreeMap::new(),
            active_host: None,
            active_id: None,
        };
        let states = |now| known.report(now).iter().map(|it| (it.id, it.state)).collect::<Vec<_>>();
        assert_eq!(states(read_at), [(1, Missing), (2, Active), (3, Standby), (4, Standby)]);
        assert_eq!(states(read_at + STALE_AFTER), [(1, Unknown), (2, Active), (3, Unknown)]);
    }
}
