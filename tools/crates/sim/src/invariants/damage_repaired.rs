//! Damage is repaired from the other members, and fails only keys that have no intact copy (rules
//! 76 and 77).
//!
//! - A repaired range has exactly the committed rows.
//! - A primary refuses a request with `Damaged` only if all members lack a range.
//! - A comparison reports only the differences that were injected.
//! - Once the world has healed, no member has damage.
//!
//! The other invariants detect a wrong value that is served. The planted bugs of these rules show
//! that the checks can fail.

use tandem_protocol::damage::KeyRange;
use tandem_protocol::message::{Refusal, Reply};
use tandem_protocol::row::Row;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, KeySet, Revision, ServerId};
use tandem_replication::effect::{StoreEffect, StoreRead, WorkerEffect, WorkerEvent};
use tandem_replication::replica::Replica;

use crate::stats::counts::Count;
use crate::world::World;

pub const NAME: &str = "damage-repaired";

/// A request that has met lost keys is refused once its other reads have completed. Its server may
/// be paused meanwhile.
const REFUSAL_DELAY_MAX: Span = Span::from_millis(1_500);

/// Finds a member with damage.
#[must_use]
pub fn obstacle(world: &World) -> Option<String> {
    world.damage.as_ref()?;
    world.truth.configurations.iter().find_map(|(&set, configuration)| {
        let damaged = configuration.members().find(|it| world.is_damaged(it.server, set))?;
        Some(format!("{set} is damaged at {damaged}: {:?}", world.damage_of(damaged.server, set)))
    })
}

impl World {
    /// Whether a server's store or worker has damaged ranges of `set`.
    pub(crate) fn is_damaged(&self, server: ServerId, set: KeySet) -> bool {
        self.replica_at(server, set).is_some_and(|replica| !replica.damage().is_empty())
            || !self.damage_of(server, set).is_empty()
    }

    #[must_use]
    pub fn replica_at(&self, server: ServerId, set: KeySet) -> Option<&Replica> {
        self.running(server)?.worker.replica(set)
    }

    /// The members whose disks have a complete replica, intact or not.
    pub(crate) fn members_with_data(&self, set: KeySet, of: &Configuration) -> Vec<ServerId> {
        let disk = |server: &ServerId| self.servers.get(server)?.server_disk.as_ref();
        let has_data = |server: &ServerId| disk(server).and_then(|it| it.commit_revision(set));
        of.members().map(|it| it.server).filter(|it| has_data(it).is_some()).collect()
    }

    /// The ranges that are damaged on every member that has data.
    pub(crate) fn lost_keys(&self, set: KeySet, configuration: &Configuration) -> Vec<KeyRange> {
        let members = self.members_with_data(set, configuration);
        let ranges = members.into_iter().map(|server| {
            Vec::from_iter(self.damage_of(server, set).iter().map(|range| range.keys.clone()))
        });
        let intersect = |lost: Vec<KeyRange>, other: Vec<KeyRange>| {
            lost.iter()
                .flat_map(|keys| other.iter().filter_map(move |it| it.intersection(keys)))
                .collect()
        };
        ranges.reduce(intersect).unwrap_or_default()
    }

    /// Records whether `set` has keys without an intact copy now, and returns that.
    pub(crate) fn note_lost_keys(&mut self, set: KeySet) -> bool {
        let Some(configuration) = self.truth.configurations.get(&set) else { return false };
        let is_lost = !self.lost_keys(set, configuration).is_empty();
        // A primary that has given up asks the members again only after some seconds.
        let is_still_damaged =
            self.was_lost_recently(set) && self.is_damaged(configuration.primary.server, set);
        let now = self.now();
        if let Some(damage) = self.damage.as_mut().filter(|_| is_lost || is_still_damaged) {
            damage.lost_at.insert(set, now);
        }
        is_lost
    }

    pub(crate) fn was_lost_recently(&self, set: KeySet) -> bool {
        let lost_at = self.damage.as_ref().and_then(|damage| damage.lost_at.get(&set));
        lost_at.is_some_and(|&at| self.now().since(at) <= REFUSAL_DELAY_MAX)
    }

    /// Checks an effect of a worker before it is performed.
    pub(crate) fn check_damage(&mut self, server: ServerId, effect: &WorkerEffect) {
        let Some(damage) = &mut self.damage else { return };
        let checked = match effect {
            &WorkerEffect::Store(StoreEffect::Apply { set, revision, ref entry, .. }) => {
                if self.truth.committed_at(set, revision).is_none() {
                    damage.history.record(set, revision, entry);
                }
                Ok(())
            }
            WorkerEffect::Store(StoreEffect::MarkDamaged { .. }) => {
                return self.counts.add(Count::DamagedChunks, 1);
            }
            WorkerEffect::Log { note: WorkerEvent::ReplicaDiverged { set, rows } } => {
                self.counts.add(Count::DivergedPages, 1);
                let is_injected = damage.diverged.contains(&(server, *set));
                let error = || format!("{server} reports {rows} diverged rows of {set} falsely");
                is_injected.then_some(()).ok_or_else(error)
            }
            WorkerEffect::Log { note: WorkerEvent::RangeRepaired { set, .. } } => {
                self.counts.add(Count::RepairedRanges, 1);
                let has_diverged = damage.diverged.contains(&(server, *set));
                if has_diverged { Ok(()) } else { self.check_rows(server, *set) }
            }
            WorkerEffect::Reply { handle, reply: Reply::Refused(Refusal::Damaged { .. }) } => {
                self.counts.add(Count::DamagedRefusals, 1);
                let request = self.running(server).and_then(|it| it.unanswered.get(handle));
                let set = request.map(|it| it.command.key_set(self.settings.key_sets));
                set.map_or(Ok(()), |set| self.check_refusal(server, set))
            }
            WorkerEffect::Read(read) => return self.note_chunk_read(server, read),
            _ => Ok(()),
        };
        if let (Err(message), true) = (checked, self.is_checked) {
            self.violate(NAME, message);
        }
    }

    /// The read of a chunk may be repeated after a repair, which makes it a slow read.
    fn note_chunk_read(&mut self, server: ServerId, read: &StoreRead) {
        let is_chunk = match read {
            StoreRead::Range { prefix, .. } => prefix.is_empty(),
            StoreRead::Changes { .. } => true,
            StoreRead::Get { .. } | StoreRead::Count { .. } => false,
        };
        let primary = self.replica_at(server, read.set()).filter(|it| is_chunk && it.is_primary());
        if let Some(revision) = primary.map(|it| it.position().revision()) {
            let latest = self.slow_pages.entry(read.set()).or_default();
            *latest = revision.max(*latest);
        }
    }

    fn check_refusal(&self, server: ServerId, set: KeySet) -> Result<(), String> {
        let configuration = self.replica_at(server, set).and_then(Replica::configuration);
        let is_lost = configuration.is_some_and(|it| !self.lost_keys(set, it).is_empty());
        if is_lost || self.was_lost_recently(set) {
            return Ok(());
        }
        Err(format!("{server} refuses damaged keys of {set}, although a member has them"))
    }

    /// Checks that the readable rows of a member are the committed ones at its position. A member
    /// whose resync may have brought newer rows is not checked.
    ///
    /// # Errors
    /// The first row that differs.
    pub fn check_rows(&self, server: ServerId, set: KeySet) -> Result<(), String> {
        let (Some(damage), Some(running)) = (&self.damage, self.running(server)) else {
            return Ok(());
        };
        let tracked = self.truth.replicas.get(&(running.number, set));
        let Some((replica, tracked)) = running.worker.replica(set).zip(tracked) else {
            return Ok(());
        };
        let at: Revision = replica.position().revision();
        let is_settled = tracked.run.is_none() && tracked.newest <= at.op;
        if !is_settled || tracked.applied != at.op || self.slow_pages.get(&set) > Some(&at) {
            return Ok(());
        }
        let (ranges, stored) = (running.engine.damage(set), self.rows_of(server, set));
        let committed = damage.history.rows_at(&self.truth, set, &KeyRange::ALL, at);
        let find = |rows: &[Row], row: &Row| {
            rows.binary_search_by(|it| it.key.cmp(&row.key)).ok().map(|index| rows[index].clone())
        };
        for row in stored.iter().chain(&committed) {
            let (found, expected) = (find(&stored, row), find(&committed, row));
            if found != expected && !ranges.hides(&row.key, found.as_ref().map(|it| it.revision)) {
                return Err(format!("{server} has {found:?} at {at:?} of {set}, not {expected:?}"));
            }
        }
        Ok(())
    }
}
