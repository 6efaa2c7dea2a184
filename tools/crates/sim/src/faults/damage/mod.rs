//! Damaged tables: a durable server loses a range of rows (rules 76 and 77).
//!
//! The model is the store after a salvage. Within the range, each row is kept, missing, or replaced
//! by an older version, and deleted rows return. The range is marked on the disk, and the worker
//! learns of it before its next input, and again after each restart.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::damage::{DamagedRange, DamagedRanges, KeyRange};
use tandem_protocol::row::Row;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, LossEpoch, Revision, ServerId};
use tandem_replication::effect::{PageLimits, StoreEffect, WorkerInput};

use crate::oracle::row_history::RowHistory;
use crate::rng::Rng;
use crate::stats::counts::Count;
use crate::world::World;
use crate::world::node::Input;
use crate::{Node, Process};

/// An event that concerns a server's replica of one key set. A `seed` determines the keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DamageFault {
    LoseRows {
        seed: u64,
    },
    /// A secondary compares one page with its primary's.
    Compare {
        seed: u64,
    },
    /// The server restarts with the rows that every member has lost, so that the run can heal.
    Restore,
}

/// The state of a world whose disks can be damaged.
#[derive(Clone, Debug, Default)]
pub struct DamageState {
    pub(crate) history: RowHistory,
    /// The key sets whose damage a process has yet to learn.
    unreported: BTreeSet<(Process, KeySet)>,
    /// When each key set last had keys without an intact copy on a member.
    pub(crate) lost_at: BTreeMap<KeySet, Time>,
    /// The replicas whose rows were changed without a mark.
    pub(crate) diverged: BTreeSet<(ServerId, KeySet)>,
}

impl World {
    /// Allows damage. This must precede the first write.
    pub fn use_damage(&mut self) {
        self.damage = Some(DamageState::default());
    }

    pub(super) fn inject_damage(&mut self, server: ServerId, set: KeySet, fault: DamageFault) {
        match fault {
            DamageFault::LoseRows { seed } => {
                let rng = &mut Rng::new(seed);
                let keys = self.draw_range(server, set, rng);
                let remains = self.draw_remains(server, set, &keys, rng);
                self.lose_rows(server, set, keys, remains);
            }
            DamageFault::Compare { seed } => {
                let after = self.draw_range(server, set, &mut Rng::new(seed)).after;
                self.compare_page(server, set, after);
            }
            DamageFault::Restore => self.restore_lost_rows(server, set),
        }
    }

    /// Damages `keys` on a server, which may be down. Only the rows `remains` are left of them.
    pub fn lose_rows(&mut self, server: ServerId, set: KeySet, keys: KeyRange, remains: Vec<Row>) {
        let Some(newest) = self.newest_revision(server, set) else { return };
        let range = DamagedRange { keys: keys.clone(), newest };
        let mut damage = self.damage_of(server, set);
        damage.insert(range);
        self.alter_store(server, &StoreEffect::Repair { set, keys, as_of: newest, rows: remains });
        for range in damage.iter().cloned() {
            self.alter_store(server, &StoreEffect::MarkDamaged { set, range });
        }
        self.counts.add(Count::DamagedRanges, 1);
        self.note_lost_keys(set);
        if let Some(process) = self.alive_at(Node::Server(server)) {
            self.queue_damage_reports(server);
            self.deliver_input(Node::Server(server), process, Input::Worker(WorkerInput::Tick));
        }
    }

    /// Replaces the rows of `keys` on a server without a mark, as faulty memory would.
    pub fn diverge_rows(&mut self, server: ServerId, set: KeySet, keys: KeyRange, rows: Vec<Row>) {
        let Some(as_of) = self.newest_revision(server, set) else { return };
        self.alter_store(server, &StoreEffect::Repair { set, keys, as_of, rows });
        if let Some(damage) = &mut self.damage {
            damage.diverged.insert((server, set));
        }
    }

    /// Asks a secondary to compare the page after the key `after`.
    pub fn compare_page(&mut self, server: ServerId, set: KeySet, after: Option<Key>) {
        if let Some(process) = self.alive_at(Node::Server(server)) {
            let input = Input::Worker(WorkerInput::Compare { set, after });
            self.deliver_input(Node::Server(server), process, input);
        }
    }

    /// The damaged ranges in a server's store.
    #[must_use]
    pub fn damage_of(&self, server: ServerId, set: KeySet) -> DamagedRanges {
        self.store_of(server).map(|store| store.damage(set).clone()).unwrap_or_default()
    }

    /// The rows in a server's store, including the unreadable ones.
    #[must_use]
    pub fn rows_of(&self, server: ServerId, set: KeySet) -> Vec<Row> {
        let page = self.store_of(server).map(|it| it.range(set, &[], None, PageLimits::ALL));
        page.unwrap_or_default().records
    }

    fn store_of(&self, server: ServerId) -> Option<&tandem_store::MemoryEngine> {
        let node = self.servers.get(&server)?;
        let disk = node.server_disk.as_ref().filter(|disk| disk.incarnation.is_some())?;
        Some(node.running.as_ref().map_or(disk.records(), |running| &running.engine))
    }

    /// The lowest bound that a store may give for its revisions. `None` if it has no rows.
    fn newest_revision(&self, server: ServerId, set: KeySet) -> Option<Revision> {
        self.rows_of(server, set).iter().map(|row| row.revision).max()
    }

    /// Changes a server's store and disk without the knowledge of its worker.
    fn alter_store(&mut self, server: ServerId, effect: &StoreEffect) {
        let Some(node) = self.servers.get_mut(&server) else { return };
        if let Some(disk) = &mut node.server_disk {
            disk.write(effect);
            disk.sync_all();
        }
        if let Some(running) = &mut node.running {
            running.engine.perform(effect.clone());
        }
    }

    /// A range whose ends are open, keys of the store, or prefixes of those. Mostly it is short.
    pub(crate) fn draw_range(&self, server: ServerId, set: KeySet, rng: &mut Rng) -> KeyRange {
        let rows = self.rows_of(server, set);
        let first = rng.below(rows.len() as u64 + 1) as usize;
        let length_max = if rng.chance(300_000) { rows.len() as u64 } else { 2 };
        let last = first + rng.below(length_max + 1) as usize;
        let after = first.checked_sub(1).map(|index| &rows[index].key).map(|key| {
            let length = if rng.chance(200_000) { rng.below(key.len() as u64) } else { u64::MAX };
            key.slice(..length.min(key.len() as u64) as usize)
        });
        KeyRange { after, through: rows.get(last).map(|row| row.key.clone()) }
    }

    /// The current, outdated and deleted rows that show through a damaged range.
    pub(crate) fn draw_remains(
        &self,
        server: ServerId,
        set: KeySet,
        keys: &KeyRange,
        rng: &mut Rng,
    ) -> Vec<Row> {
        let Some((damage, newest)) = self.damage.as_ref().zip(self.newest_revision(server, set))
        else {
            return Vec::new();
        };
        let candidates = Vec::from_iter(damage.history.recent_rows(set, keys, newest));
        // A long run has deleted thousands of system rows.
        let share = 8_000_000 / (candidates.len() as u64).max(12);
        let choose = |rows: &Vec<&Row>| rng.chance(share).then(|| rng.pick(rows).copied().cloned());
        candidates.iter().filter_map(choose).flatten().collect()
    }

    fn restore_lost_rows(&mut self, server: ServerId, set: KeySet) {
        let configuration = self.truth.configurations.get(&set);
        let lost = configuration.map(|it| self.lost_keys(set, it)).unwrap_or_default();
        if lost.is_empty() {
            return;
        }
        // A running worker would not forget its damage.
        self.kill(Node::Server(server));
        let disk = self.servers.get(&server).and_then(|node| node.server_disk.as_ref());
        let Some(at) = disk.and_then(|disk| disk.commit_revision(set)) else { return };
        // The disk may have the loss epoch of a seal that is never installed.
        let mut opened = self.loss_epochs.range((set, LossEpoch(0))..=(set, at.loss_epoch));
        let at = Revision { loss_epoch: opened.next_back().map_or(at.loss_epoch, |it| it.1), ..at };
        let ranges = self.damage_of(server, set);
        let as_of = ranges.iter().map(|range| range.newest).fold(at, Ord::max);
        for keys in lost {
            let Some(damage) = &self.damage else { return };
            let rows = damage.history.rows_at(&self.truth, set, &keys, at);
            self.alter_store(server, &StoreEffect::Repair { set, keys, as_of, rows });
        }
        self.counts.add(Count::RangesLostOnAllMembers, 1);
    }

    /// Makes a process learn all damage of its store, once it is registered.
    pub(crate) fn queue_damage_reports(&mut self, server: ServerId) {
        let running = self.servers.get(&server).and_then(|node| node.running.as_ref());
        let Some((damage, running)) = self.damage.as_mut().zip(running) else { return };
        let sets = (0..self.settings.key_sets).map(KeySet);
        let damaged = sets.filter(|&set| !running.engine.damage(set).is_empty());
        damage.unreported.extend(damaged.map(|set| (running.number, set)));
    }

    /// The next input of a worker: a report of damage, which `input` then follows, or `input`.
    pub(crate) fn report_damage_before(
        &mut self,
        server: ServerId,
        input: WorkerInput,
    ) -> WorkerInput {
        let Some(damage) = &mut self.damage else { return input };
        let running = self.servers.get_mut(&server).and_then(|node| node.running.as_mut());
        let Some(running) = running.filter(|running| running.member.is_some()) else {
            return input;
        };
        let own = (running.number, KeySet(0))..=(running.number, KeySet(u16::MAX));
        let Some((_, set)) = damage.unreported.extract_if(own, |_| true).next() else {
            return input;
        };
        running.completions.push_front(input);
        WorkerInput::Damaged { set, ranges: running.engine.damage(set).clone() }
    }
}
