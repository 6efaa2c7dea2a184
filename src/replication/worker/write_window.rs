//! Flow control: an adaptive window limits the uncommitted bytes of a worker's primaries.
//!
//! A follower that has work and makes no progress counts as failed. On a slow disk, or while the
//! store catches up, a large backlog would trigger that. The worker therefore samples the commit
//! latency of one write at a time. It halves the window after a slow commit, and doubles it after
//! a fast commit that found the window at least half full. Writes that do not fit stay queued,
//! where they can still be refused without effect.
//!
//! A full window is shared round-robin, one write per key set. Otherwise the key set whose write
//! has just committed would take the free space again and starve the others.

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::time::Time;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{KeySet, Op};

use super::Worker;
use super::replicas::WorkerReplicas;
use crate::effect::WorkerEffect;
use crate::replica::{MemoryUsage, Replica};

const INITIAL_BYTES: usize = 1 << 20;
const MIN_BYTES: usize = 16 << 10;

/// The write window that a worker's primaries share.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct WriteWindow {
    bytes: usize,
    sample: Option<LatencySample>,
    /// Writes are waiting for the window, so only `admit_queued_writes` may admit any.
    is_contended: bool,
    /// The index of the next replica in the round-robin.
    next_replica: usize,
}

/// A write whose commit latency is being measured.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct LatencySample {
    set: KeySet,
    op: Op,
    started: Time,
    was_half_full: bool,
}

impl Default for WriteWindow {
    fn default() -> WriteWindow {
        WriteWindow { bytes: INITIAL_BYTES, sample: None, is_contended: false, next_replica: 0 }
    }
}

impl WriteWindow {
    /// Whether a new write may bypass the queue.
    pub fn is_open(&self, memory: MemoryUsage) -> bool {
        !self.is_contended && self.has_space(memory)
    }

    fn has_space(&self, memory: MemoryUsage) -> bool {
        memory.primary_writes < self.bytes
    }

    /// Resizes the window according to the current sample, and starts the next sample once that
    /// write has committed.
    pub fn adapt(
        &mut self,
        now: Time,
        replicas: &WorkerReplicas,
        timing: &Timing,
        limits: &ServerLimits,
    ) {
        if let Some(sample) = self.sample {
            let primary = replicas.get(sample.set).filter(|it| it.is_primary());
            let is_finished = primary.is_none_or(|it| it.log().committed() >= sample.op);
            if now.since(sample.started) > timing.slow() {
                self.shrink();
                self.sample = Some(LatencySample { started: now, ..sample });
            } else if is_finished && sample.was_half_full {
                self.grow(limits);
            }
            if !is_finished {
                return;
            }
        }
        // The latency of a large write says nothing about other writes.
        let busiest = replicas
            .iter()
            .filter(|it| it.is_primary() && it.log().large_bytes() == 0)
            .max_by_key(|it| it.log().window_bytes());
        self.sample = busiest.filter(|it| it.log().window_ops() > 0).map(|it| LatencySample {
            set: it.set(),
            op: it.log().prepared(),
            started: now,
            was_half_full: replicas.memory().primary_writes >= self.bytes / 2,
        });
    }

    fn shrink(&mut self) {
        self.bytes = (self.bytes / 2).max(MIN_BYTES);
    }

    fn grow(&mut self, limits: &ServerLimits) {
        self.bytes = (self.bytes * 2).min(limits.worker_window_bytes_max.max(MIN_BYTES));
    }

    /// The key set whose turn it is in the round-robin.
    fn next_set(&mut self, replicas: &[Replica]) -> KeySet {
        let index = self.next_replica % replicas.len();
        self.next_replica = (index + 1) % replicas.len();
        replicas[index].set()
    }
}

impl Worker {
    /// Admits queued writes round-robin while the window has space.
    pub(super) fn admit_queued_writes(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let window = &self.write_window;
        let memory = self.replicas.memory();
        if !window.is_contended && (memory.queued == 0 || window.has_space(memory)) {
            return;
        }
        let sets = self.replicas().len();
        let mut misses = 0;
        while misses < sets && self.write_window.has_space(self.replicas.memory()) {
            let set = self.write_window.next_set(self.replicas.as_slice());
            let admitted = self.with_replica(set, now, effects, |replica, ctx| {
                ctx.write_window_open = true;
                replica.admit_queued_write(ctx)
            });
            misses = if admitted == Some(true) { 0 } else { misses + 1 };
        }
        self.write_window.is_contended = misses < sets;
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the window shrinks and grows within its bounds.
    //! Method: resize it directly until it reaches each bound.

    use super::*;

    #[test]
    fn the_window_halves_and_doubles_within_its_bounds() {
        let limits = ServerLimits::default();
        let mut window = WriteWindow::default();
        (0..20).for_each(|_| window.grow(&limits));
        assert_eq!(window.bytes, limits.worker_window_bytes_max);
        window.shrink();
        assert_eq!(window.bytes, limits.worker_window_bytes_max / 2);
        (0..20).for_each(|_| window.shrink());
        assert_eq!(window.bytes, MIN_BYTES);
    }
}
