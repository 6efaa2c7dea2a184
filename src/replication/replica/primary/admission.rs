//! Admission control: a request starts immediately, waits in a bounded queue, or is refused.

use tandem_protocol::limits::LARGE_BYTES;
use tandem_protocol::message::{Command, Refusal, Request};
use tandem_protocol::time::Span;
use tandem_protocol::types::{LinkId, RequestHandle};

use super::Primary;
use super::eviction::Eviction;
use super::replicate::release_outcomes;
use super::requests::{QueuedRequest, RequestQueueKind, UnansweredRequests};
use super::validate::validate;
use super::watch::WatchContext;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

impl Primary {
    pub fn on_request(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        request: Request,
    ) {
        if self.has_resigned() {
            return state.redirect(ctx, handle);
        }
        if let Err(refusal) = validate(state, ctx, &request.command) {
            return ctx.refuse(handle, refusal);
        }
        if let Command::ReleaseOutcomes(release) = request.command {
            return release_outcomes(&mut self.followers, state, ctx, handle, *release);
        }
        let queued = QueuedRequest::new(ctx, handle, request);
        if matches!(queued.request.command, Command::Watch { .. } | Command::WatchRows { .. }) {
            self.on_watch(state, ctx, queued);
        } else if let Command::HoldCommits { hold_ms, .. } = queued.request.command {
            self.on_hold(state, ctx, queued, hold_ms);
        } else {
            self.admit(state, ctx, queued);
            self.run_tasks(state, ctx);
        }
    }

    fn on_watch(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let primary = WatchContext {
            is_open: self.is_open(),
            serves_reads: self.serves_reads(ctx.now, ctx.timing),
            followers: &self.followers,
            tasks: &self.requests.tasks,
            transactions: &self.tables.transactions,
            queue: &mut self.requests.queue,
        };
        self.requests.watches.on_request(state, ctx, queued, primary);
    }

    /// Reads the commit point like a watch, and then starts or ends a hold.
    ///
    /// With holds, a backup reads the commit points of one instant (rule 42). The primary still
    /// serves reads, and replicates writes. The client validates a hold with a second read.
    fn on_hold(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
        hold_ms: u32,
    ) {
        let link = queued.handle.link;
        queued.request.command = Command::WatchRows { set: state.set, after: None, bytes_max: 1 };
        self.on_watch(state, ctx, queued);
        let Some(watch) = &mut state.watch else { return };
        // A release whose read waits for a lease leaves the hold to its timeout.
        if hold_ms > 0 || self.serves_reads(ctx.now, ctx.timing) {
            watch.holds.replace(ctx.now, link, Span::from_millis(hold_ms.into()));
        }
        self.advance_commit_point(state, ctx);
    }

    /// Starts a request, or queues it if this primary cannot serve it now.
    pub(super) fn admit(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let queue = queued.queue();
        if matches!(queue, RequestQueueKind::Reads | RequestQueueKind::Writes) {
            ctx.pending.scans.on_other_request();
        }
        match queue {
            RequestQueueKind::Reads if self.serves_reads(ctx.now, ctx.timing) => {
                self.start_read(state, ctx, queued)
            }
            RequestQueueKind::Writes
                if self.accepts_writes(state, ctx) && fits_worker_budget(ctx, &queued) =>
            {
                self.start_write(state, ctx, queued);
            }
            RequestQueueKind::Scans
                if ctx.pending.scans.may_start(ctx.now)
                    && self.serves_reads(ctx.now, ctx.timing) =>
            {
                self.start_scan(state, ctx, queued);
            }
            RequestQueueKind::UnconfirmedReads => {
                self.requests.queue.push(ctx, queued);
                // The worker sends a beacon at the end of this batch.
                ctx.pending.leadership_checks.insert(state.set);
                self.start_confirmed_reads(state, ctx);
            }
            RequestQueueKind::Reads | RequestQueueKind::Writes | RequestQueueKind::Scans => {
                self.requests.queue.push(ctx, queued)
            }
        }
    }

    /// As `TransactionTable::admit_segment`.
    pub(super) fn admit_segment(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) -> Option<QueuedRequest> {
        let UnansweredRequests { staging, tasks, .. } = &mut self.requests;
        self.tables.transactions.admit_segment(state, ctx, queued, staging, tasks)
    }

    /// Whether this primary admits a new write.
    #[inline]
    fn accepts_writes(&self, state: &ReplicaState, ctx: &ReplicaContext<'_>) -> bool {
        self.has_window_space(state, ctx) && ctx.write_window_open && self.reserved_keys.is_none()
    }

    /// Whether work that needs no admission, or was admitted earlier, may append an entry.
    pub(super) fn can_append(&self, state: &ReplicaState, ctx: &ReplicaContext<'_>) -> bool {
        self.has_window_space(state, ctx) && !state.is_below_write_floor(ctx.limits)
    }

    /// Whether this primary is open for writes, and the windows have space.
    #[inline]
    pub(super) fn has_window_space(&self, state: &ReplicaState, ctx: &ReplicaContext<'_>) -> bool {
        self.is_open()
            && !self.membership.blocks_writes()
            && state.log.window_ops() < ctx.limits.window_ops_max
            && state.log.window_bytes() < ctx.limits.window_bytes_max
            && ctx.memory.small_writes < ctx.limits.worker_window_bytes_max
    }

    /// Admits all queued requests that can be served now.
    pub(super) fn admit_queued(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        self.run_tasks(state, ctx);
        self.start_confirmed_reads(state, ctx);
        if self.serves_reads(ctx.now, ctx.timing) {
            while let Some(queued) = self.requests.queue.pop_if(RequestQueueKind::Reads, |_| true) {
                self.start_read(state, ctx, queued);
            }
        }
        self.requests.queue.schedule_scans(ctx, state.set);
        while self.admit_queued_write(state, ctx) {}
        self.run_tasks(state, ctx);
    }

    /// Admits the first queued write. Returns false if no write can be admitted now.
    pub fn admit_queued_write(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) -> bool {
        if !self.accepts_writes(state, ctx) {
            return false;
        }
        let first =
            self.requests.queue.pop_if(RequestQueueKind::Writes, |it| fits_worker_budget(ctx, it));
        let Some(queued) = first else { return false };
        self.start_write(state, ctx, queued);
        self.run_tasks(state, ctx);
        true
    }

    /// Refuses the queued requests whose deadline has passed.
    pub(super) fn expire_queued(&mut self, ctx: &mut ReplicaContext<'_>) {
        let now = ctx.now;
        for handle in self.requests.extract(|it| it.deadline <= now) {
            ctx.refuse(handle, Refusal::Busy);
        }
    }

    /// Refuses all watches and queued requests.
    pub fn refuse_queued(&mut self, ctx: &mut ReplicaContext<'_>) {
        let watches = std::mem::take(&mut self.requests.watches).into_handles();
        let mut polls = self.requests.lease_polls.extract_handles(|_| true);
        polls.extend(self.requests.key_polls.extract(|_| true));
        for handle in watches.chain(polls).chain(self.requests.extract(|_| true)) {
            ctx.refuse(handle, Refusal::Busy);
        }
    }

    /// Redirects all requests, because this primary no longer serves.
    pub fn redirect_all(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        std::mem::take(&mut self.requests).redirect(state, ctx);
        // Their reads and tasks have ended too.
        self.reserved_keys.iter_mut().for_each(|scan| *scan = Default::default());
        self.eviction = Eviction::default();
        self.purge = Default::default();
    }

    pub fn on_client_disconnected(&mut self, link: LinkId) {
        self.requests.on_client_disconnected(link);
    }
}

/// Large writes share a budget across the worker's key sets. Small writes never wait for it.
fn fits_worker_budget(ctx: &ReplicaContext<'_>, queued: &QueuedRequest) -> bool {
    queued.bytes() <= LARGE_BYTES || ctx.memory.large_writes < ctx.limits.worker_window_bytes_max
}
