//! Builds the rows of a rebuilt state, once it is known to be safe.

use std::collections::BTreeMap;

use tandem_protocol::records::{
    ClusterRow, DiskRow, LossReservation, LossRow, MetaRecord, ServerRow, SetRow, SettingsRow,
};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::token::LOSS_EPOCH_JUMP;
use tandem_protocol::types::{
    ClusterId, Configuration, Epoch, Incarnation, KeySet, LossEpoch, Member, RecoveryId, ServerId,
    ViewVersion, WorkerId,
};
use tandem_protocol::view::{ServerEntry, SetEntry, SetState};

use super::{JUMP, RebuildRound, RebuiltState, RestartedServer};

/// A key set that needs the data of a missing server, and the member that had the data.
type AbandonedKeySet = (KeySet, Member);

impl RebuildRound {
    /// Reserves loss epochs for a lost or sealed key set. An unknown server may have been asked to
    /// keep its stale replica in one of the next few, and a sealed replica has stored a higher one.
    fn offered(&self, row: &SetRow) -> Option<LossRow> {
        let known = row.configuration.as_ref()?.loss_epoch;
        let stored = self.restarted().filter_map(|it| it.stored(row.set)?.configuration.as_ref());
        let sealed = stored.map(|it| it.loss_epoch).chain(self.seals.get(&row.set).copied());
        let highest = sealed.fold(known, LossEpoch::max);
        if row.state != SetState::Lost && highest == known {
            return None;
        }
        let last = LossEpoch(highest.0.saturating_add(LOSS_EPOCH_JUMP));
        let offered = Some(LossReservation { server: None, loss_epoch: last });
        Some(LossRow { set: row.set, offered, ..LossRow::default() })
    }

    /// All rows, with counters far above the reported ones.
    pub(super) fn rows(&self) -> RebuiltState {
        let given_up = self.given_up();
        let sets = self.set_rows(&given_up);
        let incarnation_last = Incarnation(self.settings.unused(self.incarnation_last().0));
        let count = u16::try_from(sets.len()).unwrap_or(u16::MAX);
        let (copies, floor) = (self.settings.copies, self.settings.min_write_copies);
        let is_below_floor = |row: &&SetRow| {
            let copies = row.configuration.as_ref().map_or(0, |it| it.copies());
            row.state != SetState::Lost && copies < usize::from(floor)
        };
        let below_floor = sets.iter().filter(is_below_floor).map(|row| row.set).collect();
        let lost = sets.iter().filter(|it| it.state == SetState::Lost).map(|it| it.set).collect();
        let mut records = vec![MetaRecord::Cluster(ClusterRow {
            cluster: self.cluster(),
            sets: count,
            replicas: copies,
            incarnation_last,
            recovery_last: RecoveryId(JUMP),
            initialized: true,
            version: self.version(incarnation_last),
        })];
        records.extend(self.server_rows().map(MetaRecord::Server));
        records.extend(self.stored_rows(&given_up).map(MetaRecord::Server));
        records.extend(self.disk_rows(&given_up).map(MetaRecord::Disk));
        records.extend(sets.iter().filter_map(|row| self.offered(row)).map(MetaRecord::Loss));
        records.extend(sets.into_iter().map(MetaRecord::Set));
        if let Some(settings) = self.stored_settings.get(&self.cluster()) {
            records.push(MetaRecord::Settings(Box::new(SettingsRow::new(settings.clone(), None))));
            if settings.format > FormatVersion::V1 {
                records.push(MetaRecord::FormatGuard(settings.format));
            }
        }
        let mut servers: Vec<Member> = self.running.values().map(|it| it.member).collect();
        servers.extend(self.recovered(&given_up).map(|(member, _)| member));
        servers.sort_unstable();
        let cluster = self.cluster();
        let given_up = given_up.into_iter().map(|(set, _)| set).collect();
        RebuiltState { cluster, records, servers, sets: count, copies, below_floor, lost, given_up }
    }

    fn cluster(&self) -> ClusterId {
        let stored = self.restarted().filter_map(|it| it.registration.cluster);
        self.reports().map(|it| it.cluster).chain(stored).max().unwrap_or_default()
    }

    /// A version above that of every view that was ever published. Disks do not store view
    /// versions.
    fn version(&self, incarnation: Incarnation) -> ViewVersion {
        let said = self.reports().map(|it| it.version.0).max();
        ViewVersion(said.map_or(incarnation.0, |said| self.settings.unused(said)))
    }

    /// The key sets that the administrator gives up, because they need a missing server.
    fn given_up(&self) -> Vec<AbandonedKeySet> {
        let entries = self.newest().into_iter().flatten();
        let served = entries.filter(|it| it.state != SetState::Lost);
        let missing = served.filter_map(|it| {
            let configuration = it.configuration?;
            let (member, _) = self.missing(it.set, &configuration).into_iter().next()?;
            Some((it.set, member))
        });
        missing.collect()
    }

    /// The servers that restarted with their data, each with its latest incarnation.
    fn recovered(
        &self,
        given_up: &[AbandonedKeySet],
    ) -> impl Iterator<Item = (Member, &RestartedServer)> {
        let mut latest: BTreeMap<ServerId, Member> = BTreeMap::new();
        let served = self.newest().into_iter().flatten().filter(|it| it.state != SetState::Lost);
        for configuration in served.filter_map(|it| it.configuration) {
            for member in configuration.members() {
                let known = latest.entry(member.server).or_insert(member);
                *known = member.max(*known);
            }
        }
        let latest = move |found: Member| latest.get(&found.server).copied().max(Some(found));
        let counts = |&(member, _): &(Member, _)| {
            !self.is_superseded(member) && given_up.iter().all(|it| it.1.server != member.server)
        };
        self.restarted().filter_map(move |it| Some((latest(it.member()?)?, it))).filter(counts)
    }

    /// The rows of the incarnations that the restarted processes are about to succeed.
    fn stored_rows(&self, given_up: &[AbandonedKeySet]) -> impl Iterator<Item = ServerRow> {
        self.recovered(given_up).map(|(Member { server: id, incarnation }, it)| {
            let (workers, process) = (it.registration.workers.clone(), it.registration.process);
            let entry = ServerEntry { id, incarnation, workers };
            let (dead, fenced, leaving) = (false, false, false);
            // A later incarnation that never wrote to the disk had the same data.
            let inherits = it.registration.inherits.filter(|&it| it < incarnation);
            let inherits = inherits.into_iter().collect();
            ServerRow { entry, dead, fenced, leaving, process, inherits }
        })
    }

    fn disk_rows(&self, given_up: &[AbandonedKeySet]) -> impl Iterator<Item = DiskRow> {
        self.recovered(given_up).filter_map(|(member, it)| {
            let (disk, _) = it.memory.as_ref()?;
            Some(DiskRow {
                server: member.server,
                directory_id: disk.directory_id,
                generation: disk.generation,
            })
        })
    }

    /// The rows of the running servers. Which incarnation each of them recovered no longer matters,
    /// because each has stored its own.
    fn server_rows(&self) -> impl Iterator<Item = ServerRow> {
        self.running.values().filter_map(|running| {
            let report = running.reports.get(&WorkerId(0))?;
            let entry = report.servers.iter().find(|it| it.member() == running.member)?.clone();
            Some(ServerRow {
                entry,
                dead: false,
                fenced: false,
                leaving: false,
                process: report.process,
                inherits: Vec::new(),
            })
        })
    }

    fn set_rows(&self, given_up: &[AbandonedKeySet]) -> Vec<SetRow> {
        let latest: BTreeMap<ServerId, Member> =
            self.recovered(given_up).map(|(member, _)| (member.server, member)).collect();
        let row = |mut entry: SetEntry| {
            let index = given_up.binary_search_by_key(&entry.set, |(set, _)| *set);
            if let (Ok(index), Some(configuration)) = (index, &mut entry.configuration) {
                // The other members keep their replicas for `admin recover`.
                let (primary, secondaries) = (given_up[index].1, Vec::new());
                *configuration = Configuration { primary, secondaries, ..*configuration };
                entry.state = SetState::Lost;
            }
            let lost = entry.state == SetState::Lost;
            let mut configuration = entry.configuration;
            let members = configuration.iter().flat_map(|it| it.members());
            let target: Vec<ServerId> = members.map(|it| it.server).collect();
            if let Some(Configuration { epoch, primary, secondaries, .. }) = &mut configuration {
                *epoch = Epoch(self.settings.unused(epoch.0));
                // The next process of each server succeeds its latest incarnation. The members of a
                // lost key set stay dead: a later incarnation does not have their data.
                for member in [primary].into_iter().chain(secondaries).filter(|_| !lost) {
                    *member = latest.get(&member.server).copied().unwrap_or(*member);
                }
            }
            SetRow {
                set: entry.set,
                configuration,
                state: if lost { SetState::Lost } else { SetState::Available },
                target,
                refused: Vec::new(),
                ex_member: None,
            }
        };
        self.newest().into_iter().flatten().map(row).collect()
    }
}
