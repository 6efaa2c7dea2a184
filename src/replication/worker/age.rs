//! The age of this server's disk, a number that grows while the disk is written to (rules 10, 11).
//!
//! The metaserver keeps the newest age that a server reports. A disk that was put back in
//! time has an older age, so that the metaserver does not take it for the memory of the last
//! process. The age says nothing about writes that came after it. So a planned stop of the whole
//! cluster takes one more age at the end.

use tandem_protocol::message::{Disk, ToMeta};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Age, WorkerId};

use super::Worker;
use super::halt::Halt;
use crate::effect::WorkerEffect;

/// A disk that is written to gets a new age this often.
pub const AGE_EVERY: Span = Span::from_millis(1_000);

/// What a worker knows of its server's disk.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub(super) struct Aging {
    pub(super) disk: Disk,
    /// Something may have been written since the last age was asked for.
    written: bool,
    asked_at: Time,
    /// How many ages were asked for and have not come yet.
    awaited: u32,
}

impl Aging {
    pub(super) fn of(disk: Disk) -> Aging {
        Aging { disk, written: false, asked_at: Time(0), awaited: 0 }
    }

    fn ask(&mut self, now: Time, last: bool, effects: &mut Vec<WorkerEffect>) {
        self.written = false;
        self.asked_at = now;
        self.awaited += 1;
        effects.push(WorkerEffect::GrowOlder { last });
    }
}

impl Worker {
    /// Gives the disk a new age if one is due; `written` tells whether the disk was just written
    /// to.
    pub(super) fn tend_age(&mut self, now: Time, written: bool, effects: &mut Vec<WorkerEffect>) {
        let Some(aging) = self.aging.as_mut().filter(|_| self.me.is_some()) else { return };
        aging.written |= written;
        let due = aging.awaited == 0 && now.since(aging.asked_at) >= AGE_EVERY;
        if aging.written && due {
            aging.ask(now, false, effects);
        }
    }

    /// A new age is on the disk; `asked` tells whether this worker asked for it.
    pub(super) fn on_aged(&mut self, age: Age, asked: bool, effects: &mut Vec<WorkerEffect>) {
        let Some(aging) = &mut self.aging else { return };
        aging.disk.age = aging.disk.age.max(age);
        aging.awaited -= u32::from(asked);
        let over = aging.awaited == 0 && self.halt == Some(Halt::Aging);
        self.report_age(effects);
        if over {
            self.end_halt(effects);
        }
    }

    /// Reports the age of this server's disk to the metaserver. Only worker 0 does: over several
    /// links an older age could arrive after a newer one, as if the machine had been put back in
    /// time.
    pub(super) fn report_age(&self, effects: &mut Vec<WorkerEffect>) {
        if self.worker != WorkerId(0) {
            return;
        }
        if let Some(aging) = self.aging.as_ref().filter(|_| self.me.is_some() && self.meta_up) {
            let message = ToMeta::Aged { age: aging.disk.age };
            effects.push(WorkerEffect::SendMeta { message });
        }
    }

    /// Asks for the last age before the worker ends; false if the server has no disk.
    pub(super) fn take_last_age(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) -> bool {
        let Some(aging) = &mut self.aging else { return false };
        aging.ask(now, true, effects);
        true
    }
}
