//! Confirmed reads, which rely on no clock (rule 28).
//!
//! The primary answers once every needed follower has acknowledged a message that was sent after
//! the read came. None of them knew a later primary then, and one of them would be that primary.

use tandem_protocol::mutants::{Mutant, planted};

use super::admission::Waiting;
use super::{Context, Replica, Role};

impl Replica {
    /// Queues a read, and has the worker send a beacon at the end of this turn.
    pub(super) fn on_confirmed_read(&mut self, ctx: &mut Context<'_>, waiting: Waiting) {
        let Role::Primary(primary) = &mut self.role else { return };
        primary.requests.enqueue(ctx, waiting);
        ctx.pending_work.confirmations.insert(self.set);
        self.begin_confirmed_reads(ctx);
    }

    /// Starts the reads that all needed followers have confirmed.
    pub(super) fn begin_confirmed_reads(&mut self, ctx: &mut Context<'_>) {
        while let Role::Primary(primary) = &mut self.role
            && let Some(first) = primary.requests.first_unconfirmed()
        {
            let came = Some(first.until - ctx.timing.queue);
            let is_confirmed = primary.needed().all(|it| it.leased_from > came);
            if !is_confirmed && !planted(Mutant::ConfirmedByLease) {
                return;
            }
            let Some(waiting) = primary.requests.confirm_first() else { return };
            self.admit(ctx, waiting);
        }
    }
}
