//! The Redis sidecars of the cluster, as they report themselves (rule 73).
//!
//! This state is only in memory, and no decision depends on it. After a failover, the sidecars
//! report again. Whatever names a key or a channel is filtered by `[access]`.

mod channels;
mod reachability;
mod subscribers;

use std::collections::BTreeMap;

use tandem_protocol::database::Database;
use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{
    Access, ChannelMismatch, ClusterAnswer, ClusterRefusal, Grant, NamespaceActivity,
    PROFILE_TEXT_BYTES_MAX, Profiling, SidecarAnswer, SidecarId, SidecarProfile, SidecarReport,
    SidecarRequest, SubscribersCursor, UnreachableServer, WorkerAddress,
};
use tandem_protocol::time::{Span, Time};

use self::subscribers::{OwnSubscribers, SubscriberTable};

/// After this silence, a sidecar's subscribers no longer count. After the second, it is forgotten.
const SILENCE_MAX: Span = Span::from_millis(7_000);
const FORGET_AFTER: Span = Span::from_millis(60_000);
const SWEEP_INTERVAL: Span = Span::from_millis(500);

/// The time in which all running sidecars report to a new metaserver, and send their counts.
const WARM_UP: Span = Span::from_millis(3_000);

pub const SIDECARS_MAX: usize = 10_000;
const LABEL_CHARS_MAX: usize = 128;

const BUSY: ClusterAnswer = ClusterAnswer::Refused(ClusterRefusal::Busy);

pub struct SidecarTable {
    /// `None` until the cluster settings are known.
    access: Option<Access>,
    /// By the holder of the certificate, so that no client can report for another.
    sidecars: BTreeMap<(String, SidecarId), ReportedSidecar>,
    subscribers: SubscriberTable,
    last_registration: u64,
    first_request_at: Option<Time>,
    swept_at: Time,
    profiled_until: Time,
}

pub struct ReportedSidecar {
    pub report: SidecarReport,
    pub profile: SidecarProfile,
    pub namespace_profiles: Vec<(NamespacePrefix, SidecarProfile)>,
    unreachable: Vec<WorkerAddress>,
    namespaces: Vec<(NamespacePrefix, NamespaceActivity)>,
    /// `None` until the sidecar has sent it, which 0.2.0 never does.
    channel_database: Option<Database>,
    reported_at: Time,
    /// `None` once the sidecar is silent.
    registration: Option<u64>,
    subscribers: OwnSubscribers,
}

impl ReportedSidecar {
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.registration.is_none()
    }

    /// The report with the traffic of the namespaces, which the default user reports.
    #[must_use]
    pub fn total_report(&self) -> SidecarReport {
        let mut report = self.report.clone();
        for (_, activity) in &self.namespaces {
            report.connections = report.connections.saturating_add(activity.connections);
            report.commands_per_second =
                report.commands_per_second.saturating_add(activity.commands_per_second);
            report.errors_per_minute =
                report.errors_per_minute.saturating_add(activity.errors_per_minute);
        }
        report
    }
}

/// A client or an administrator.
#[derive(Clone)]
pub struct SidecarCaller {
    pub holder: String,
    /// `None` for an administrator.
    pub client: Option<String>,
}

impl SidecarTable {
    /// Registrations and cursors count from `random`, so that no other process has used them.
    #[must_use]
    pub fn new(random: u64) -> SidecarTable {
        SidecarTable {
            access: None,
            sidecars: BTreeMap::new(),
            subscribers: SubscriberTable::new(random),
            last_registration: random,
            first_request_at: None,
            swept_at: Time::default(),
            profiled_until: Time::default(),
        }
    }

    pub fn on_access(&mut self, access: &Access) {
        if self.access.as_ref() != Some(access) {
            self.access = Some(access.clone());
            self.subscribers.start_generation();
        }
    }

    /// The sum over all sidecars that are not silent.
    #[must_use]
    pub fn namespace_activity(&self) -> BTreeMap<NamespacePrefix, NamespaceActivity> {
        let mut sums = BTreeMap::<_, NamespaceActivity>::new();
        let running = self.sidecars.values().filter(|sidecar| !sidecar.is_silent());
        for &(prefix, activity) in running.flat_map(|sidecar| &sidecar.namespaces) {
            let sum = sums.entry(prefix).or_default();
            *sum = sum.plus(activity);
        }
        sums
    }

    /// Makes the sidecars report their keys and slow commands until `end`.
    pub fn profile_until(&mut self, end: Time) {
        self.profiled_until = end;
    }

    /// A long poll for the subscribers waits while it has this cursor.
    #[must_use]
    pub fn cursor(&self) -> SubscribersCursor {
        self.subscribers.cursor()
    }

    /// Each sidecar with the holder of its certificate.
    pub fn sidecars(&self) -> impl Iterator<Item = (&str, &ReportedSidecar)> {
        self.sidecars.iter().map(|((holder, _), sidecar)| (holder.as_str(), sidecar))
    }

    /// The servers that sidecars cannot reach, by ID. Silent sidecars do not count.
    #[must_use]
    pub fn unreachable_servers(&self) -> Vec<UnreachableServer> {
        let running = self.sidecars.values().filter(|sidecar| !sidecar.is_silent());
        reachability::by_server(running.map(|it| (&it.report, it.unreachable.as_slice())))
    }

    /// By identity. Silent sidecars do not count.
    #[must_use]
    pub fn channel_mismatches(&self) -> Vec<ChannelMismatch> {
        let running = self.sidecars().filter(|(_, sidecar)| !sidecar.is_silent());
        channels::mismatches(running.filter_map(|(holder, sidecar)| {
            Some((holder, sidecar.channel_database?, sidecar.report.host.as_str()))
        }))
    }

    /// `None` until the settings are known, and `Some(None)` for an unrestricted caller.
    #[must_use]
    pub fn grant_of(&self, caller: &SidecarCaller) -> Option<Option<Grant>> {
        let access = self.access.as_ref()?;
        Some(caller.client.as_ref().and_then(|client| access.of(client)))
    }

    /// Answers at once. The driver delays long polls, issues the console's tokens itself, and fills
    /// in the sizes of namespaces.
    pub fn answer(
        &mut self,
        now: Time,
        caller: &SidecarCaller,
        request: SidecarRequest,
        is_logged_in: impl Fn(NamespacePrefix) -> bool + Copy,
    ) -> ClusterAnswer {
        let Some(grant) = self.grant_of(caller) else { return BUSY };
        let holder = caller.holder.clone();
        let is_readable = |count: &_| subscribers::is_readable(count, grant.as_ref(), is_logged_in);
        let is_warming_up = now < *self.first_request_at.get_or_insert(now) + WARM_UP;
        let answer = match request {
            SidecarRequest::Report { id, report, profile } => {
                let profile = readable_part(*profile, grant.as_ref());
                let Some(registration) = self.on_report(now, &holder, id, *report, profile) else {
                    return BUSY;
                };
                let client = caller.client.clone().unwrap_or_default();
                let profiling = self.profiling_of(now, &holder, id);
                SidecarAnswer::Reported { registration, client, grant, profiling }
            }
            SidecarRequest::Subscribers { id, mut counts } => {
                counts.retain(is_readable);
                if let Some(sidecar) = self.sidecars.get_mut(&(holder, id)) {
                    self.subscribers.update(&mut sidecar.subscribers, counts);
                }
                return ClusterAnswer::Noted;
            }
            // The counts that the caller has from another metaserver are better than partial sums.
            SidecarRequest::AwaitSubscribers { after, .. }
                if is_warming_up && self.subscribers.is_foreign(after) =>
            {
                return BUSY;
            }
            SidecarRequest::AwaitSubscribers { id, after } => {
                let own = self.sidecars.get(&(holder, id)).map(|sidecar| &sidecar.subscribers);
                self.subscribers.changes(after, own, is_readable)
            }
            SidecarRequest::Leave { id } => {
                if let Some(mut sidecar) = self.sidecars.remove(&(holder, id)) {
                    self.subscribers.remove_all(&mut sidecar.subscribers);
                }
                return ClusterAnswer::Noted;
            }
            SidecarRequest::Unreachable { id, workers } => {
                if let Some(sidecar) = self.sidecars.get_mut(&(holder, id)) {
                    sidecar.unreachable = workers;
                }
                return ClusterAnswer::Noted;
            }
            SidecarRequest::ChannelDatabase { id, database } => {
                if let Some(sidecar) = self.sidecars.get_mut(&(holder, id)) {
                    sidecar.channel_database = Some(database);
                }
                return ClusterAnswer::Noted;
            }
            SidecarRequest::Namespaces { id, mut activity, mut profiles } => {
                let profiling = self.profiling_of(now, &holder, id);
                profiles.retain(|(prefix, _)| is_logged_in(*prefix));
                let Some(sidecar) = self.sidecars.get_mut(&(holder, id)) else { return BUSY };
                let Some(registration) = sidecar.registration else { return BUSY };
                activity.retain(|(prefix, _)| is_logged_in(*prefix));
                let sizes =
                    activity.iter().map(|(prefix, _)| (*prefix, Default::default())).collect();
                (sidecar.namespaces, sidecar.namespace_profiles) = (activity, profiles);
                SidecarAnswer::Namespaces { registration, profiling, sizes }
            }
            SidecarRequest::ConsoleToken => return BUSY,
        };
        ClusterAnswer::Sidecar(Box::new(answer))
    }

    /// Returns the sidecar's registration, or `None` if there are too many sidecars.
    fn on_report(
        &mut self,
        now: Time,
        holder: &str,
        id: SidecarId,
        mut report: SidecarReport,
        profile: SidecarProfile,
    ) -> Option<u64> {
        let key = (holder.to_owned(), id);
        let known = self.sidecars.remove(&key);
        if self.sidecars.len() >= SIDECARS_MAX {
            return None;
        }
        let SidecarReport { host, address, user, version, .. } = &mut report;
        for label in [host, address, user, version] {
            *label = label.chars().take(LABEL_CHARS_MAX).collect();
        }
        let is_same = |other: &SidecarReport| {
            (&other.host, &other.address, &other.user)
                == (&report.host, &report.address, &report.user)
        };
        // A restarted sidecar replaces its previous process, once that is silent.
        let is_replaced = |_: &_, it: &mut ReportedSidecar| it.is_silent() && is_same(&it.report);
        self.sidecars.extract_if(keys_of(holder), is_replaced).for_each(drop);

        let registration = known.as_ref().and_then(|it| it.registration).unwrap_or_else(|| {
            self.last_registration = self.last_registration.wrapping_add(1);
            self.last_registration
        });
        let channel_database = known.as_ref().and_then(|sidecar| sidecar.channel_database);
        let (subscribers, unreachable, namespaces, namespace_profiles) = known
            .map(|it| (it.subscribers, it.unreachable, it.namespaces, it.namespace_profiles))
            .unwrap_or_default();
        let sidecar = ReportedSidecar {
            report,
            profile,
            namespace_profiles,
            unreachable,
            namespaces,
            channel_database,
            reported_at: now,
            registration: Some(registration),
            subscribers,
        };
        self.sidecars.insert(key, sidecar);
        Some(registration)
    }

    /// One sidecar of each holder searches for large keys.
    fn profiling_of(&self, now: Time, holder: &str, id: SidecarId) -> Profiling {
        if now >= self.profiled_until {
            return Profiling::Off;
        }
        match self.sidecars.range(keys_of(holder)).find(|(_, sidecar)| !sidecar.is_silent()) {
            Some(((_, first), _)) if *first == id => Profiling::CommandsAndKeys,
            _ => Profiling::Commands,
        }
    }

    /// Expires the sidecars that no longer report. Call it before any other method.
    pub fn on_time(&mut self, now: Time) {
        if now.since(self.swept_at) < SWEEP_INTERVAL {
            return;
        }
        self.swept_at = now;
        // The last sidecars stay listed, so that the status still shows that none is running.
        let is_silent = |it: &ReportedSidecar| now.since(it.reported_at) >= SILENCE_MAX;
        let keeps_all = self.sidecars.len() < SIDECARS_MAX && self.sidecars.values().all(is_silent);
        self.sidecars.retain(|_, sidecar| {
            let silence = now.since(sidecar.reported_at);
            if silence >= SILENCE_MAX {
                sidecar.registration = None;
                sidecar.profile = SidecarProfile::default();
                sidecar.namespace_profiles.clear();
                self.subscribers.remove_all(&mut sidecar.subscribers);
            }
            silence < FORGET_AFTER || keeps_all
        });
    }
}

fn keys_of(holder: &str) -> std::ops::RangeInclusive<(String, SidecarId)> {
    (holder.to_owned(), SidecarId(0))..=(holder.to_owned(), SidecarId(u64::MAX))
}

/// Drops what is too long, and the keys that the sidecar's client may not read.
fn readable_part(mut profile: SidecarProfile, grant: Option<&Grant>) -> SidecarProfile {
    profile.slow_commands.retain(|command| command.text.len() <= PROFILE_TEXT_BYTES_MAX);
    for keys in [&mut profile.hottest, &mut profile.largest] {
        keys.retain(|(key, _)| {
            key.len() <= PROFILE_TEXT_BYTES_MAX && grant.is_none_or(|grant| grant.reads(key))
        });
    }
    profile
}

#[cfg(test)]
mod tests {
    //! Goal: a new metaserver does not replace a sidecar's counts before it has those of the
    //! others. The table shows all traffic of a sidecar, and that the last one has gone silent.
    //! Method: polls with no cursor, with its own cursor and with that of another table; reports.

    use tandem_protocol::keyspace::NamespaceId;

    use super::*;

    #[test]
    fn a_new_table_delays_only_the_polls_of_its_predecessor() {
        let mut table = SidecarTable::new(u64::MAX);
        table.on_access(&Access::default());
        let caller = SidecarCaller { holder: "app".to_owned(), client: None };
        let cursors = [SubscribersCursor::default(), table.cursor(), SidecarTable::new(7).cursor()];
        let mut refusals_at = |now| {
            cursors.map(|after| {
                let request = SidecarRequest::AwaitSubscribers { id: SidecarId(1), after };
                table.answer(now, &caller, request, |_| false) == BUSY
            })
        };
        assert_eq!(refusals_at(Time(0)), [false, false, true]);
        assert_eq!(refusals_at(Time(0) + WARM_UP), [false; 3]);
    }

    fn send(table: &mut SidecarTable, now: Time, request: SidecarRequest) {
        let caller = SidecarCaller { holder: "app".to_owned(), client: None };
        table.on_access(&Access::default());
        table.answer(now, &caller, request, |_| true);
    }

    fn report(table: &mut SidecarTable, now: Time, id: u64) {
        let report = Box::new(SidecarReport { connections: 2, ..SidecarReport::default() });
        let id = SidecarId(id);
        send(table, now, SidecarRequest::Report { id, report, profile: Box::default() });
    }

    #[test]
    fn a_silent_sidecar_is_forgotten_only_once_another_one_reports() {
        let mut table = SidecarTable::new(0);
        let silent = |table: &SidecarTable| {
            Vec::from_iter(table.sidecars().map(|(_, sidecar)| sidecar.is_silent()))
        };
        report(&mut table, Time(0), 1);
        for minutes in 1..=3 {
            table.on_time(Time(0) + FORGET_AFTER.scaled(minutes, 1));
        }
        assert_eq!(silent(&table), [true]);
        let later = Time(0) + FORGET_AFTER.scaled(4, 1);
        report(&mut table, later, 2);
        table.on_time(later + SILENCE_MAX.scaled(1, 2));
        assert_eq!(silent(&table), [false]);
    }

    #[test]
    fn the_total_of_a_sidecar_includes_its_namespaces() {
        let mut table = SidecarTable::new(0);
        report(&mut table, Time(0), 1);
        let used = NamespaceActivity { connections: 3, ..NamespaceActivity::default() };
        let prefix = NamespacePrefix::new(NamespaceId([1; 6]), None);
        let (activity, profiles) = (vec![(prefix, used)], Vec::new());
        send(
            &mut table,
            Time(0),
            SidecarRequest::Namespaces { id: SidecarId(1), activity, profiles },
        );
        let totals = table.sidecars().map(|(_, sidecar)| sidecar.total_report().connections);
        assert_eq!(Vec::from_iter(totals), [5]);
    }
}
