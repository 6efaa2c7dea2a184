//! Reports about this server's storage: free space, replica sizes and the disk's generation.
//!
//! The **generation** is a counter that grows while the disk is written to (rules 10 and 11). The
//! metaserver stores the highest generation that a server has reported, so it can detect a disk
//! that was rolled back to a snapshot. A generation does not cover later writes, so a planned stop
//! takes a final one.
//!
//! A replica's size is reported when it changes, in each new epoch, and on each new link (rule 51).
//! The metaserver therefore has the current primary's sizes, and an idle worker sends nothing.

use std::collections::BTreeMap;

use tandem_protocol::message::{DiskIdentity, ToMeta};
use tandem_protocol::space::{DataSize, FreeSpace, SpaceLevel, SpaceUsage};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{DiskGeneration, Epoch, KeySet, WorkerId};

use super::replicas::WorkerReplicas;
use crate::effect::WorkerEffect;
use crate::links::MetaLink;
use crate::space_claims::SpaceClaims;

/// How often the generation advances while the disk is written to.
const GENERATION_INTERVAL: Span = Span::from_millis(1_000);

/// Snapshots are released at this usage, before they can cause a warning or evict a cache.
const SNAPSHOTS_PER_MILLE_MAX: u64 = 750;

/// The last size of each member replica, and the epoch in which it was measured.
type ReplicaSizes = BTreeMap<KeySet, (Epoch, DataSize)>;

/// The storage measurements of one worker.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct StorageReports {
    /// Only worker 0 reports the server's space and generation. Over several links, an older
    /// generation could arrive after a newer one, which would look like a rollback.
    reports_for_server: bool,
    /// `None` if space is not measured.
    space: Option<SpaceUsage>,
    is_exhausted: bool,
    has_spare_space: bool,
    budget: Option<FreeSpace>,
    /// The free space that all followers have reported, or are about to.
    reported_free: Option<FreeSpace>,
    sizes: ReplicaSizes,
    /// `None` with the in-memory engine.
    generation: Option<DiskGenerationTracker>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct DiskGenerationTracker {
    disk: DiskIdentity,
    /// The disk may have been written to since the last request.
    is_stale: bool,
    last_request: Time,
    requests_in_flight: u32,
}

impl DiskGenerationTracker {
    fn request(&mut self, now: Time, last: bool, effects: &mut Vec<WorkerEffect>) {
        self.is_stale = false;
        self.last_request = now;
        self.requests_in_flight += 1;
        effects.push(WorkerEffect::AdvanceDiskGeneration { last });
    }
}

impl StorageReports {
    pub fn new(worker: WorkerId, disk: Option<DiskIdentity>) -> StorageReports {
        let generation = disk.map(|disk| DiskGenerationTracker {
            disk,
            is_stale: false,
            last_request: Time(0),
            requests_in_flight: 0,
        });
        let reports_for_server = worker == WorkerId(0);
        StorageReports {
            reports_for_server,
            space: None,
            is_exhausted: false,
            has_spare_space: true,
            budget: None,
            reported_free: None,
            sizes: ReplicaSizes::new(),
            generation,
        }
    }

    pub fn disk(&self) -> Option<DiskIdentity> {
        self.generation.as_ref().map(|it| it.disk)
    }

    pub fn level(&self) -> Option<SpaceLevel> {
        self.space.map(|space| space.level)
    }

    pub fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }

    /// Whether the server has space for the snapshots of learners (rule 12).
    pub fn has_spare_space(&self) -> bool {
        self.has_spare_space
    }

    /// Sends all measurements, on a new control link.
    pub fn report_all(&self, meta: &MetaLink, effects: &mut Vec<WorkerEffect>) {
        self.report_space(meta, effects);
        self.report_sizes(&ReplicaSizes::new(), meta, effects);
        self.report_age(meta, effects);
    }

    pub fn set_space(&mut self, space: SpaceUsage, is_exhausted: bool) {
        self.space = Some(space);
        self.is_exhausted = is_exhausted;
        self.has_spare_space =
            space.level == SpaceLevel::Ok && space.per_mille() < SNAPSHOTS_PER_MILLE_MAX;
    }

    pub fn budget(&self) -> Option<&FreeSpace> {
        self.budget.as_ref()
    }

    pub fn set_budget(&mut self, budget: FreeSpace) {
        self.budget = Some(budget);
    }

    /// Whether the free space differs from that at the last call (rule 79).
    #[inline]
    pub fn has_free_space_changed(&mut self, claims: SpaceClaims) -> bool {
        let free = self.budget.map(|budget| claims.free_of(budget));
        std::mem::replace(&mut self.reported_free, free) != free
    }

    pub fn report_space(&self, meta: &MetaLink, effects: &mut Vec<WorkerEffect>) {
        if let Some(space) = self.space.filter(|_| self.reports_for_server) {
            meta.send_if_up(ToMeta::Space(space), effects);
        }
    }

    /// Records the sizes that the engine measured, and reports those that changed.
    pub fn on_sizes(
        &mut self,
        sizes: Vec<(KeySet, DataSize)>,
        replicas: &WorkerReplicas,
        meta: &MetaLink,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let of_member = |(set, size)| {
            // A learner has only part of the data.
            let replica = replicas.get(set).filter(|it| it.is_primary() || it.is_secondary())?;
            Some((set, (replica.epoch(), size)))
        };
        let measured = sizes.into_iter().filter_map(of_member).collect();
        let reported = std::mem::replace(&mut self.sizes, measured);
        self.report_sizes(&reported, meta, effects);
    }

    fn report_sizes(
        &self,
        reported: &ReplicaSizes,
        meta: &MetaLink,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let changed = self.sizes.iter().filter(|&(set, size)| reported.get(set) != Some(size));
        let changed: Vec<_> = changed.map(|(&set, &(_, size))| (set, size)).collect();
        if !changed.is_empty() {
            meta.send_if_up(ToMeta::SetSizes(changed), effects);
        }
    }

    /// Requests a new generation at most once per `GENERATION_INTERVAL`, and only after writes.
    pub fn advance_disk_generation_if_due(
        &mut self,
        now: Time,
        wrote: bool,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let Some(generation) = &mut self.generation else { return };
        generation.is_stale |= wrote;
        let is_due = generation.requests_in_flight == 0
            && now.since(generation.last_request) >= GENERATION_INTERVAL;
        if generation.is_stale && is_due {
            generation.request(now, false, effects);
        }
    }

    /// Requests the generation that covers all writes of this worker. Returns false if there is no
    /// disk.
    pub fn request_final_age(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) -> bool {
        let Some(generation) = &mut self.generation else { return false };
        generation.request(now, true, effects);
        true
    }

    /// A new generation is durable; another worker may have requested it. Returns whether all of
    /// this worker's requests have completed.
    pub fn on_disk_generation_synced(&mut self, new: DiskGeneration, was_requested: bool) -> bool {
        let Some(generation) = &mut self.generation else { return false };
        generation.disk.generation = generation.disk.generation.max(new);
        generation.requests_in_flight -= u32::from(was_requested);
        generation.requests_in_flight == 0
    }

    pub fn report_age(&self, meta: &MetaLink, effects: &mut Vec<WorkerEffect>) {
        if let Some(disk) = self.disk().filter(|_| self.reports_for_server) {
            meta.send_if_up(ToMeta::DiskGeneration { generation: disk.generation }, effects);
        }
    }
}
