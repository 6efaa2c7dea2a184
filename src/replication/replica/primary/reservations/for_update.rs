//! `GetForUpdate` reserves its key briefly, for clients that send no `Reservation` (rule 62).
//!
//! Those are exports, which may lack write permission, and the transactions of version 0.1.2. Their
//! requests do not name the reservation, so any batch with a condition on the key counts as theirs.

use tandem_protocol::message::{
    BatchCommand, Requirement, Reservation, Step, StepAction, TransactionNonce,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Key;

use super::{QueuedRequest, ReplicaContext, Reservations, WRITES_WAIT_FOR};

/// It counts as the oldest, so no transaction takes its key.
pub(super) const ANONYMOUS: Reservation =
    Reservation { since_us: 0, nonce: TransactionNonce(0), is_first_attempt: false };

/// The reservation ends after this time, unless pages of its key are read.
const TIMEOUT: Span = Span::from_millis(100);

/// Whether a request continues the export of a key for which `reservation` defers the expiry of
/// fields. It must not wait for that expiry, which would change the revision that it reads.
pub fn continues_export(queued: &QueuedRequest, reservation: Reservation) -> bool {
    let Some(BatchCommand { batch, .. }) = queued.batch() else { return false };
    let is_pages = |step: &Step| matches!(step.action, StepAction::Pages(_));
    let Some(pages) = batch.steps.last().filter(|step| is_pages(step)) else { return false };
    reservation == ANONYMOUS && batch.is_read_only() && batch.keys().all(|key| *key == pages.key)
}

impl Reservations {
    /// Reserves the key of a `GetForUpdate`. Returns false if the request must wait instead.
    pub fn admit_for_update(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        key: &Key,
        queued: QueuedRequest,
    ) -> bool {
        if let Some((holder, _)) = self.holder_of(key) {
            self.waiters.push(ctx, holder, queued);
            return false;
        }
        if self.has_room(ctx, true) {
            let id = self.add_holder(ctx.now, ANONYMOUS);
            self.extend(ctx, id, TIMEOUT, [key]);
        }
        true
    }

    /// Prolongs the anonymous reservations whose pages a batch reads, and ends those whose keys it
    /// validates, whether it will succeed or not.
    pub fn follow_reads_for_update(&mut self, now: Time, queued: &QueuedRequest) {
        // The conditions of a script only declare its keys.
        let Some(command) = queued.batch().filter(|_| queued.script().is_none()) else { return };
        let batch = &command.batch;
        if self.holders.is_empty() || batch.reservation().is_some() {
            return;
        }
        let reads_pages = batch.steps.iter().any(|it| matches!(it.action, StepAction::Pages(_)));
        let is_validation = |requires: &Requirement| matches!(requires, Requirement::Key(_));
        for condition in batch.conditions.iter().filter(|it| is_validation(&it.requires)) {
            let Some((id, ANONYMOUS)) = self.holder_of(&condition.key) else { continue };
            if !reads_pages {
                self.end_holder(id);
            } else if let Some(holder) = self.holders.get_mut(&id) {
                holder.until = now + TIMEOUT;
                if self.waiters.has(&id) {
                    holder.until = holder.until.min(holder.since + WRITES_WAIT_FOR);
                }
            }
        }
    }
}
