//! Requests at the primary: admitted, queued within limits, or refused.
//!
//! A request is queued only before it is admitted, so a request that is refused from the queue is
//! surely not done. A write that has its op is never refused: it is answered when it commits, or
//! with `Reply::Moved` if this primary's role ends first.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::limits::LARGE_BYTES;
use tandem_protocol::message::{
    Command, Consistency, Footprint, Refusal, Rejection, Reply, Request,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{
    Changes, Entry, Expiry, Key, KeySet, LinkId, Member, Op, Origin, Position, Record, Revision,
    RunId, Value,
};

use super::early::{Asker, EarlyWrites};
use super::evaluate::{Found, Verdict};
use super::places::Places;
use super::primary::{Phase, Primary};
use super::transaction::Gathering;
use super::watch::WaitingWatches;
use super::{Context, Replica, Role};
use crate::effect::{PageSize, ReadToken, StoreRead, WorkerEffect};

/// A request that is not admitted yet.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Waiting {
    pub ticket: Ticket,
    pub request: Request,
    /// When the request is refused if it is still queued.
    pub until: Time,
    /// For a scan that continues: the committed point when it began.
    pub begun: Option<Op>,
}

impl Waiting {
    fn bytes(&self) -> usize {
        64 + self.request.command.bytes()
    }

    /// The key set of which it reads a page; none if it does something else.
    fn page_of(&self) -> Option<KeySet> {
        match self.request.command.footprint() {
            Footprint::Range { set, .. } => Some(set),
            Footprint::Read(_) | Footprint::Write { .. } | Footprint::Updates(_) => None,
        }
    }
}

/// What a point read returns about its key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum Projection {
    Value,
    ValueAndTtl,
    LengthAndTtl,
}

impl Projection {
    /// Returns the command that asks for this projection of `key`.
    fn command(self, key: Key) -> Command {
        match self {
            Projection::Value => Command::Get { key },
            Projection::ValueAndTtl => Command::GetWithTtl { key },
            Projection::LengthAndTtl => Command::Stat { key },
        }
    }

    /// Builds the reply to a point read. `expiry` is called only if the reply includes the TTL.
    #[inline]
    fn reply(
        self,
        ctx: &Context<'_>,
        position: Position,
        found: Found,
        expiry: impl FnOnce() -> Option<Expiry>,
    ) -> Reply {
        let Some((value, revision)) = found else { return Reply::Absent { position } };
        let ttl_ms = || {
            let now = ctx.clock.map_or(Expiry(0), |(now, _)| now);
            expiry().map(|it| it.0.saturating_sub(now.0).max(1))
        };
        match self {
            Projection::Value => Reply::Found { position, revision, value },
            Projection::ValueAndTtl => {
                Reply::FoundWithTtl { position, revision, value, ttl_ms: ttl_ms() }
            }
            Projection::LengthAndTtl => {
                Reply::Stat { position, revision, length: value.len() as u64, ttl_ms: ttl_ms() }
            }
        }
    }
}

/// A request that is answered when an op commits.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Waiter {
    /// The write itself, or a duplicate of it.
    Write(Ticket),
    /// A write that changes nothing because of what that op wrote. It counts as a read (rule 2).
    Judged(Box<Waiting>, Verdict),
}

/// What a read of the store is for. It is small, because every `get` moves it several times.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Read {
    /// A client's `get`; `at` is the committed point when the read began.
    Get { ticket: Ticket, until: Time, at: Op, projection: Projection },
    /// A client's `scan`, or its request for changes.
    Scan { waiting: Box<Waiting>, at: Op },
    /// To evaluate a write.
    Evaluate { waiting: Box<Waiting>, at: Op },
    /// For a transaction: which one, and which of its keys.
    Gather { number: ReadToken, index: usize },
    /// For a copy run.
    Copy { learner: Member, run: RunId, after: Option<Key>, at: Op },
    /// For a copy run to a learner with a base.
    Changes { learner: Member, run: RunId, after: Op, at: Op },
}

/// All requests at one primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Requests {
    reads_waiting: VecDeque<Waiting>,
    /// Reads that wait for the followers: see `confirm`.
    unconfirmed: VecDeque<Waiting>,
    /// Scans and requests for changes: see `pages`.
    pages_waiting: VecDeque<Waiting>,
    /// The worker knows that pages wait.
    pages_told: bool,
    writes_waiting: VecDeque<Waiting>,
    bytes_waiting: usize,
    /// Failed conditions that wait until the write that they saw commits. They count as queued.
    judged_waiting: usize,
    /// Requests that wait for an op to commit, by op.
    waiters: VecDeque<(Op, Waiter)>,
    /// Writes in the window.
    places: Places,
    /// Writes that are answered before they commit.
    pub early: EarlyWrites,
    /// Keys with a write whose evaluation waits for a read, and the later writes of each key.
    pub holds: BTreeMap<Key, VecDeque<Waiting>>,
    pub watches: WaitingWatches,
    /// Transactions whose keys are being read.
    pub gathering: Vec<Gathering>,
    /// Reads under way, by token. An engine in memory never has two of them.
    reads: VecDeque<(ReadToken, Read)>,
}

impl Requests {
    pub fn queued(&self) -> usize {
        let queues =
            [&self.reads_waiting, &self.unconfirmed, &self.pages_waiting, &self.writes_waiting];
        queues.map(VecDeque::len).iter().sum::<usize>() + self.judged_waiting
    }

    pub fn queued_bytes(&self) -> usize {
        self.bytes_waiting
    }

    /// Whether `waiting` cannot be queued: there is no room, or its time is over. A large request
    /// needs only room in the worker, because a key set's queue may never have enough.
    fn turns_away(&self, ctx: &Context<'_>, waiting: &Waiting) -> bool {
        let bytes = waiting.bytes();
        let has_room = self.bytes_waiting + bytes <= ctx.limits.queue_bytes_max
            || bytes > LARGE_BYTES && ctx.held.queued + bytes <= ctx.limits.worker_queue_bytes_max;
        self.queued() >= ctx.limits.queue_requests_max || !has_room || waiting.until <= ctx.now
    }

    /// Queues a request, or answers that there is no room.
    pub fn enqueue(&mut self, ctx: &mut Context<'_>, waiting: Waiting) {
        if self.turns_away(ctx, &waiting) {
            return refuse(ctx, waiting.ticket, Refusal::Busy);
        }
        self.bytes_waiting += waiting.bytes();
        match waiting.page_of() {
            Some(set) => {
                self.pages_waiting.push_back(waiting);
                self.tell_of_pages(ctx, set);
            }
            None if waiting.request.command.is_write() => self.writes_waiting.push_back(waiting),
            None if waiting.request.consistency == Consistency::Confirmed => {
                self.unconfirmed.push_back(waiting);
            }
            None => self.reads_waiting.push_back(waiting),
        }
    }

    /// Has the worker read the pages that wait.
    fn tell_of_pages(&mut self, ctx: &mut Context<'_>, set: KeySet) {
        if !self.pages_told && !self.pages_waiting.is_empty() {
            self.pages_told = true;
            ctx.pending_work.pages.wait(set);
        }
    }

    fn next_read(&mut self) -> Option<Waiting> {
        let waiting = self.reads_waiting.pop_front()?;
        self.bytes_waiting -= waiting.bytes();
        Some(waiting)
    }

    pub fn first_unconfirmed(&self) -> Option<&Waiting> {
        self.unconfirmed.front()
    }

    /// Removes the first read that waits for the followers. It goes on as any other read.
    pub fn confirm_first(&mut self) -> Option<Waiting> {
        let mut waiting = self.unconfirmed.pop_front()?;
        self.bytes_waiting -= waiting.bytes();
        waiting.request.consistency = Consistency::Linearizable;
        Some(waiting)
    }

    fn next_page(&mut self) -> Option<Waiting> {
        let waiting = self.pages_waiting.pop_front()?;
        self.bytes_waiting -= waiting.bytes();
        Some(waiting)
    }

    fn next_write(&mut self, ctx: &Context<'_>) -> Option<Waiting> {
        let waiting = self.writes_waiting.pop_front_if(|it| fits_beside(ctx, it))?;
        self.bytes_waiting -= waiting.bytes();
        Some(waiting)
    }

    /// Removes and returns the queued requests for which `leaves` is true.
    fn take_queued(&mut self, leaves: impl Fn(&Waiting) -> bool) -> Vec<Waiting> {
        let mut gone = Vec::new();
        let queues = [
            &mut self.reads_waiting,
            &mut self.unconfirmed,
            &mut self.pages_waiting,
            &mut self.writes_waiting,
        ];
        for queue in queues {
            if queue.iter().any(&leaves) {
                let (out, keep): (Vec<_>, Vec<_>) = queue.drain(..).partition(&leaves);
                gone.extend(out);
                queue.extend(keep);
            }
        }
        let is_gone = |it: &Waiter| matches!(it, Waiter::Judged(it, _) if leaves(it));
        if self.waiters.iter().any(|(_, it)| is_gone(it)) {
            for (op, waiter) in std::mem::take(&mut self.waiters) {
                match waiter {
                    Waiter::Judged(waiting, verdict) if leaves(&waiting) => {
                        self.bytes_waiting -= verdict.bytes();
                        self.judged_waiting -= 1;
                        gone.push(*waiting);
                    }
                    Waiter::Judged(..) | Waiter::Write(_) => self.waiters.push_back((op, waiter)),
                }
            }
        }
        self.bytes_waiting -= gone.iter().map(Waiting::bytes).sum::<usize>();
        gone
    }

    /// Queues a failed condition until the write that it saw commits.
    pub fn wait_judged(
        &mut self,
        ctx: &mut Context<'_>,
        op: Op,
        waiting: Waiting,
        verdict: Verdict,
    ) {
        if self.turns_away(ctx, &waiting) {
            return refuse(ctx, waiting.ticket, Refusal::Busy);
        }
        self.bytes_waiting += waiting.bytes() + verdict.bytes();
        self.judged_waiting += 1;
        self.wait_for(op, Waiter::Judged(Box::new(waiting), verdict));
    }

    /// Drops the requests of a client whose link is closed.
    fn forget_link(&mut self, link: LinkId) {
        self.take_queued(|it| it.ticket.link == link);
        self.waiters.retain(|(_, it)| !matches!(it, Waiter::Write(ticket) if ticket.link == link));
        self.early.forget_link(link);
        self.watches.forget_link(link);
    }

    /// Notes a read that the store was asked for. Tokens ascend.
    pub fn begin_read(&mut self, token: ReadToken, read: Read) {
        self.reads.push_back((token, read));
    }

    /// Removes and returns a read that the store has answered.
    fn end_read(&mut self, token: ReadToken) -> Option<Read> {
        if let Some((_, read)) = self.reads.pop_back_if(|(it, _)| *it == token) {
            return Some(read);
        }
        let index = self.reads.binary_search_by_key(&token, |&(it, _)| it).ok()?;
        self.reads.remove(index).map(|(_, read)| read)
    }

    pub fn is_reading(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Adds a waiter for an op that is not committed yet.
    pub fn wait_for(&mut self, op: Op, waiter: Waiter) {
        if self.waiters.back().is_none_or(|&(it, _)| it <= op) {
            return self.waiters.push_back((op, waiter));
        }
        let place = self.waiters.partition_point(|&(it, _)| it <= op);
        self.waiters.insert(place, (op, waiter));
    }

    /// Notes a write that was given its op; `early` = it is answered before it commits.
    pub fn placed(&mut self, entry: &Entry, asker: &Asker, early: bool) {
        self.places.insert(entry);
        if early {
            self.early.wait_for(entry.op, asker.ticket);
        } else {
            self.wait_for(entry.op, Waiter::Write(asker.ticket));
        }
    }

    /// The op of the write with this origin, if it is in the window.
    pub fn place_of(&self, origin: &Origin) -> Option<Op> {
        self.places.find(origin.session, origin.number)
    }

    /// Notes that an entry committed. `next_waiter` returns the requests that waited for it.
    pub fn committed(&mut self, entry: &Entry) {
        self.places.remove(entry);
    }

    /// Removes and returns the next request that waited for `op`, which has committed.
    pub fn next_waiter(&mut self, op: Op) -> Option<Waiter> {
        self.waiters.front().filter(|&&(it, _)| it <= op)?;
        let (_, waiter) = self.waiters.pop_front()?;
        if let Waiter::Judged(waiting, verdict) = &waiter {
            self.judged_waiting -= 1;
            self.bytes_waiting -= waiting.bytes() + verdict.bytes();
        }
        Some(waiter)
    }

    /// Whether writes of this key wait for the evaluation of an earlier one.
    pub fn is_held(&self, key: &Key) -> bool {
        self.holds.contains_key(key)
    }

    /// Whether a write is being evaluated. A handover waits for that.
    pub fn evaluating(&self) -> bool {
        !self.holds.is_empty()
    }
}

/// Whether a write fits beside those of the worker's other key sets. Large writes share a limit.
/// Small writes do not wait for large ones.
fn fits_beside(ctx: &Context<'_>, waiting: &Waiting) -> bool {
    waiting.bytes() <= LARGE_BYTES || ctx.held.large < ctx.limits.worker_window_bytes_max
}

pub(super) fn refuse(ctx: &mut Context<'_>, ticket: Ticket, refusal: Refusal) {
    ctx.effect(WorkerEffect::Reply { ticket, answer: Reply::Refused(refusal) });
}

impl Replica {
    /// A client's request, already checked against the limits.
    pub fn on_request(&mut self, ctx: &mut Context<'_>, ticket: Ticket, request: Request) {
        if request.consistency.is_follower() && !self.is_primary() {
            return self.on_near_read(ctx, ticket, request);
        }
        let resigned = match &self.role {
            Role::Primary(primary) => primary.phase == Phase::Resigned,
            Role::Outside | Role::Secondary(_) | Role::Learner(_) => true,
        };
        if resigned {
            let configuration = self.configuration.clone();
            return refuse(ctx, ticket, Refusal::NotPrimary { configuration });
        }
        if let Command::Watch { .. } = request.command {
            return self.on_watch(ctx, ticket, request);
        }
        let until = ctx.now + ctx.timing.queue;
        let waiting = Waiting { ticket, request, until, begun: None };
        match waiting.request.consistency {
            Consistency::Confirmed => self.on_confirmed_read(ctx, waiting),
            Consistency::Linearizable | Consistency::Follower { .. } => self.admit(ctx, waiting),
        }
    }

    /// Starts a request, or queues it if this primary cannot serve it yet.
    pub(super) fn admit(&mut self, ctx: &mut Context<'_>, waiting: Waiting) {
        let is_page = waiting.page_of().is_some();
        if !is_page {
            ctx.pending_work.pages.other_came();
        }
        let has_turn = !is_page || ctx.pending_work.pages.may_begin(ctx.now);
        if waiting.request.command.is_write() {
            if self.may_write(ctx) && fits_beside(ctx, &waiting) {
                self.admit_write(ctx, waiting);
            } else if let Role::Primary(primary) = &mut self.role {
                primary.requests.enqueue(ctx, waiting);
            }
        } else if has_turn && self.serves_reads(ctx.now, ctx.timing) {
            self.read_for_client(ctx, waiting);
        } else if let Role::Primary(primary) = &mut self.role {
            primary.requests.enqueue(ctx, waiting);
        }
    }

    /// Whether a write can be given its op now: the primary is open and not draining, and the
    /// window has room.
    pub(super) fn may_write(&self, ctx: &Context<'_>) -> bool {
        let Role::Primary(primary) = &self.role else { return false };
        primary.phase == Phase::Open
            && primary.drain.is_none()
            && primary.barrier.is_none()
            && self.log.window_ops() < ctx.limits.window_ops_max
            && self.log.window_bytes() < ctx.limits.window_bytes_max
            && ctx.held.small < ctx.limits.worker_window_bytes_max
            && ctx.has_room
    }

    /// Starts a read. This replica is the primary, and holds its leases.
    fn read_for_client(&mut self, ctx: &mut Context<'_>, waiting: Waiting) {
        let Waiting { ticket, until, .. } = waiting;
        let (set, at, position) = (self.set, self.log.committed(), self.position());
        let (key, projection) = match waiting.request.command {
            Command::Get { key } => (key, Projection::Value),
            Command::GetWithTtl { key } => (key, Projection::ValueAndTtl),
            Command::Stat { key } => (key, Projection::LengthAndTtl),
            Command::Scan { ref prefix, ref after, items_max, bytes_max, keys_only, .. } => {
                let page_bytes_max = ctx.pending_work.pages.bytes_max(ctx.limits.page_bytes_max);
                let size = PageSize {
                    items_max: items_max.clamp(1, ctx.limits.page_items_max),
                    bytes_max: bytes_max.clamp(1, page_bytes_max),
                    keys_alone: keys_only,
                };
                let (prefix, after) = (prefix.clone(), after.clone());
                let read = |token| StoreRead::Range { set, token, prefix, after, size };
                return self.read_page(ctx, waiting, read);
            }
            Command::Changes { after, items_max, bytes_max, .. } => {
                if after.loss_epoch != position.loss_epoch || after.op > at {
                    return reject_changes(ctx, ticket, position);
                }
                let span = (after.op, at);
                let items_max = items_max.clamp(1, ctx.limits.changes_items_max);
                let bytes_max = bytes_max.clamp(1, ctx.limits.page_bytes_max);
                let read = |token| StoreRead::Changes { set, token, span, items_max, bytes_max };
                return self.read_page(ctx, waiting, read);
            }
            // `on_watch` queues only a watch that asks for the current position.
            Command::Watch { .. } => return self.answer_position(ctx, ticket),
            Command::Put { .. }
            | Command::PutWithTtl { .. }
            | Command::Delete { .. }
            | Command::Cas { .. }
            | Command::CasWithTtl { .. }
            | Command::Incr { .. }
            | Command::Update(_)
            | Command::Transaction { .. } => unreachable!("writes go to `admit_write`"),
        };
        if let Some(found) = self.read_early(&key) {
            let answer = projection.reply(ctx, position, found, || self.expiry_of(&key));
            return ctx.effect(WorkerEffect::Reply { ticket, answer });
        }
        let Role::Primary(primary) = &mut self.role else { return };
        ctx.numbers.token += 1;
        let token = ReadToken(ctx.numbers.token);
        primary.requests.begin_read(token, Read::Get { ticket, until, at, projection });
        ctx.effect(StoreRead::Get { set, token, key });
    }

    /// Starts the store read for one page of a scan or of changes.
    fn read_page(
        &mut self,
        ctx: &mut Context<'_>,
        waiting: Waiting,
        read: impl FnOnce(ReadToken) -> StoreRead,
    ) {
        let at = waiting.begun.unwrap_or(self.log.committed());
        let Role::Primary(primary) = &mut self.role else { return };
        ctx.numbers.token += 1;
        let token = ReadToken(ctx.numbers.token);
        ctx.pending_work.pages.begin(ctx.now);
        primary.requests.begin_read(token, Read::Scan { waiting: Box::new(waiting), at });
        ctx.effect(read(token));
    }

    /// A point read is done. Role and leases are checked now, after the value was read (rule 2).
    pub fn on_read_done(
        &mut self,
        ctx: &mut Context<'_>,
        token: ReadToken,
        key: Key,
        found: Option<(Value, Revision)>,
    ) {
        let serves = self.serves_reads(ctx.now, ctx.timing) || planted(Mutant::LeaseCheckedFirst);
        let mut position = self.position();
        let Role::Primary(primary) = &mut self.role else {
            return self.on_near_read_done(ctx, token, found);
        };
        match primary.requests.end_read(token) {
            Some(Read::Get { ticket, at, projection, .. }) if serves => {
                position.op = at;
                let answer = projection.reply(ctx, position, found, || self.expiries.of(&key));
                ctx.effect(WorkerEffect::Reply { ticket, answer });
            }
            Some(Read::Get { ticket, until, projection, .. }) => {
                let request = Request::new(projection.command(key));
                let waiting = Waiting { ticket, request, until, begun: None };
                primary.requests.enqueue(ctx, waiting);
            }
            Some(Read::Evaluate { waiting, at }) => self.evaluate_read(ctx, *waiting, at, found),
            Some(Read::Gather { number, index }) => self.gather(ctx, (number, index), found),
            Some(Read::Scan { .. } | Read::Copy { .. } | Read::Changes { .. }) | None => {}
        }
    }

    /// A range read is done.
    pub fn on_range_done(
        &mut self,
        ctx: &mut Context<'_>,
        token: ReadToken,
        records: Vec<Record>,
        through: Option<Key>,
    ) {
        let serves = self.serves_reads(ctx.now, ctx.timing) || planted(Mutant::LeaseCheckedFirst);
        let mut position = self.position();
        let Role::Primary(primary) = &mut self.role else { return };
        match primary.requests.end_read(token) {
            Some(Read::Scan { waiting, at }) if serves => match through {
                // A client takes an empty page for the last one.
                Some(looked_at) if records.is_empty() => {
                    self.scan_on(ctx, *waiting, at, looked_at);
                }
                through => {
                    position.op = at;
                    let bytes = records.iter().map(|it| it.key.len() + it.value.len());
                    ctx.pending_work.pages.sent(bytes.sum());
                    let answer = Reply::Page { position, records, more: through.is_some() };
                    ctx.effect(WorkerEffect::Reply { ticket: waiting.ticket, answer });
                }
            },
            Some(Read::Scan { waiting, .. }) => primary.requests.enqueue(ctx, *waiting),
            Some(Read::Copy { learner, run, after, at }) => {
                self.send_chunk(ctx, (learner, run), after, at, records, through);
            }
            Some(
                Read::Get { .. }
                | Read::Evaluate { .. }
                | Read::Gather { .. }
                | Read::Changes { .. },
            )
            | None => {}
        }
    }

    /// Continues a scan that found only deleted keys up to `looked_at`. The scan began at the
    /// committed point `begun`. Its next read is in a later tick, so that other requests have their
    /// turn.
    fn scan_on(&mut self, ctx: &mut Context<'_>, scan: Waiting, begun: Op, looked_at: Key) {
        let Role::Primary(primary) = &mut self.role else { return };
        let Waiting { ticket, mut request, .. } = scan;
        if let Command::Scan { after, .. } = &mut request.command {
            *after = Some(looked_at);
        }
        let until = ctx.now + ctx.timing.queue;
        primary.requests.enqueue(ctx, Waiting { ticket, request, until, begun: Some(begun) });
    }

    /// A read of changes is done.
    pub fn on_changes_done(
        &mut self,
        ctx: &mut Context<'_>,
        token: ReadToken,
        found: Option<Changes>,
    ) {
        let serves = self.serves_reads(ctx.now, ctx.timing) || planted(Mutant::LeaseCheckedFirst);
        let mut position = self.position();
        let Role::Primary(primary) = &mut self.role else { return };
        match primary.requests.end_read(token) {
            Some(Read::Changes { learner, run, after, at }) => {
                self.send_changes(ctx, (learner, run), after, at, found);
            }
            Some(Read::Scan { waiting, at }) if serves => {
                position.op = at;
                let ticket = waiting.ticket;
                let Some(Changes { records, mut deleted, through: ends }) = found else {
                    return reject_changes(ctx, ticket, position);
                };
                // See `Entry::no_op`.
                deleted.retain(|key| !key.is_empty());
                let answer = Reply::Changes { position, ends, records, deleted };
                ctx.effect(WorkerEffect::Reply { ticket, answer });
            }
            Some(Read::Scan { waiting, .. }) => primary.requests.enqueue(ctx, *waiting),
            Some(
                Read::Get { .. } | Read::Evaluate { .. } | Read::Gather { .. } | Read::Copy { .. },
            )
            | None => {}
        }
    }

    /// Reads the first page that waits, if this replica can serve reads now.
    pub fn begin_waiting_page(&mut self, ctx: &mut Context<'_>) {
        let serves = self.serves_reads(ctx.now, ctx.timing);
        let Role::Primary(primary) = &mut self.role else { return };
        primary.requests.pages_told = false;
        // `pump` tells the worker again when reads are served.
        if !serves {
            return;
        }
        let page = primary.requests.next_page();
        primary.requests.tell_of_pages(ctx, self.set);
        if let Some(waiting) = page {
            self.read_for_client(ctx, waiting);
        }
    }

    /// Starts the first waiting read. False if none waits, or if this replica cannot serve reads
    /// now.
    fn begin_waiting_read(&mut self, ctx: &mut Context<'_>) -> bool {
        if !self.serves_reads(ctx.now, ctx.timing) {
            return false;
        }
        let Role::Primary(primary) = &mut self.role else { return false };
        let Some(waiting) = primary.requests.next_read() else { return false };
        self.read_for_client(ctx, waiting);
        true
    }

    /// Admits the waiting requests that can be served now.
    pub(super) fn pump(&mut self, ctx: &mut Context<'_>) {
        self.begin_confirmed_reads(ctx);
        while self.begin_waiting_read(ctx) {}
        if let Role::Primary(primary) = &mut self.role {
            primary.requests.tell_of_pages(ctx, self.set);
        }
        while self.begin_waiting_write(ctx) {}
    }

    /// Admits the first waiting write. False if none can be admitted now.
    pub fn begin_waiting_write(&mut self, ctx: &mut Context<'_>) -> bool {
        if !self.may_write(ctx) {
            return false;
        }
        let Role::Primary(primary) = &mut self.role else { return false };
        let Some(waiting) = primary.requests.next_write(ctx) else { return false };
        self.admit_write(ctx, waiting);
        true
    }

    /// Refuses requests whose time in the queue is over.
    pub(super) fn expire_requests(&mut self, ctx: &mut Context<'_>) {
        let now = ctx.now;
        let Role::Primary(primary) = &mut self.role else { return };
        if primary.requests.queued() == 0 {
            return;
        }
        for waiting in primary.requests.take_queued(|it| it.until <= now) {
            refuse(ctx, waiting.ticket, Refusal::Busy);
        }
    }

    /// A client's link is closed: its queued requests are dropped.
    pub fn on_client_gone(&mut self, link: LinkId) {
        match &mut self.role {
            Role::Primary(primary) => primary.requests.forget_link(link),
            Role::Secondary(secondary) => secondary.near.forget_link(link),
            Role::Outside | Role::Learner(_) => {}
        }
    }

    /// Refuses every request that is not admitted yet: this worker is about to end.
    pub fn turn_queue_away(&mut self, ctx: &mut Context<'_>) {
        if let Role::Secondary(secondary) = &mut self.role {
            let mut near = std::mem::take(&mut secondary.near);
            return self.refuse_near_reads(ctx, &mut near);
        }
        let Role::Primary(primary) = &mut self.role else { return };
        let watches = std::mem::take(&mut primary.requests.watches).into_tickets();
        watches.for_each(|ticket| refuse(ctx, ticket, Refusal::Busy));
        for waiting in primary.requests.take_queued(|_| true) {
            refuse(ctx, waiting.ticket, Refusal::Busy);
        }
    }

    /// Whether every request was answered.
    #[must_use]
    pub fn owes_nothing(&self) -> bool {
        let requests = match &self.role {
            Role::Primary(primary) => &primary.requests,
            Role::Secondary(secondary) => return secondary.near.is_idle(),
            Role::Outside | Role::Learner(_) => return true,
        };
        let is_copy = |it: &Read| matches!(it, Read::Copy { .. } | Read::Changes { .. });
        requests.queued() == 0
            && requests.waiters.is_empty()
            && requests.early.is_idle()
            && requests.holds.is_empty()
            && requests.reads.iter().all(|(_, read)| is_copy(read))
    }

    /// Sends the clients of all requests to the new primary. A request that has no op yet is surely
    /// not done. This replica does not know whether a write that has its op is done.
    pub(super) fn refuse_everything(&self, ctx: &mut Context<'_>, primary: &mut Primary) {
        let requests = std::mem::take(&mut primary.requests);
        let configuration = self.configuration.clone();
        let reads = requests.reads.into_iter().filter_map(|(_, read)| match read {
            Read::Get { ticket, .. } => Some(ticket),
            Read::Scan { waiting, .. } | Read::Evaluate { waiting, .. } => Some(waiting.ticket),
            Read::Gather { .. } | Read::Copy { .. } | Read::Changes { .. } => None,
        });
        let gathering = requests.gathering.into_iter().map(|it| it.waiting);
        let held = requests.holds.into_values().flatten().chain(gathering);
        let queued = [
            requests.reads_waiting,
            requests.unconfirmed,
            requests.pages_waiting,
            requests.writes_waiting,
        ];
        let watches = requests.watches.into_tickets();
        for ticket in
            watches.chain(reads).chain(held.chain(queued.into_iter().flatten()).map(|it| it.ticket))
        {
            let configuration = configuration.clone();
            refuse(ctx, ticket, Refusal::NotPrimary { configuration });
        }
        let early = requests.early.into_tickets().map(|ticket| (Op(0), Waiter::Write(ticket)));
        for (_, waiter) in requests.waiters.into_iter().chain(early) {
            let configuration = configuration.clone();
            match waiter {
                Waiter::Write(ticket) => {
                    let answer = Reply::Moved { configuration };
                    ctx.effect(WorkerEffect::Reply { ticket, answer });
                }
                Waiter::Judged(waiting, _) => {
                    refuse(ctx, waiting.ticket, Refusal::NotPrimary { configuration });
                }
            }
        }
    }
}

/// Rejects a request for changes that are not all known.
fn reject_changes(ctx: &mut Context<'_>, ticket: Ticket, position: Position) {
    let answer = Reply::Rejected { position, reason: Rejection::ChangesForgotten };
    ctx.effect(WorkerEffect::Reply { ticket, answer });
}
