//! Watches at the primary: each is answered once a key with its prefix has changed (rule 24).
//!
//! ```text
//!   commit --> Recent: the last changes, within a limit of bytes, at every copy
//!         \--> Watchers: which requests wait for this key --end of the batch--> one page each
//! ```
//!
//! Changes are kept only while watches were asked for lately. The primary tells its followers, so
//! that each of them can go on if it becomes primary.

use std::collections::{BTreeMap, VecDeque};

use xxhash_rust::xxh3::xxh3_64;

use super::admission::refuse;
use super::{Context, Replica, Role};
use crate::protocol::effect::{Lane, Ticket, WorkerEffect};
use crate::protocol::limits::LARGE_BYTES;
use crate::protocol::message::{
    Answer, Operation, PeerMessage, Refusal, Rejection, Request, ToldChange, watched_from,
};
use crate::protocol::time::{Span, Time};
use crate::protocol::types::{
    Entry, Expiry, Key, KeyChange, LinkId, LossEpoch, Op, Position, Record, Revision, Value,
};

/// Changes are kept for this long after the last watch.
const KEPT: Span = Span::from_millis(600_000);

/// How often a primary tells its followers to keep changes.
const TOLD: Span = Span::from_millis(500);

/// A watch without changes is answered after this, so that the client's position moves on.
const HELD: Span = Span::from_millis(50_000);

/// How often a primary looks for such watches. It answers them up to this much earlier.
const SWEPT: Span = Span::from_millis(10_000);

/// The changes that a worker keeps, in bytes, over all key sets; and the fewest of a key set.
const WORKER_BYTES_MAX: usize = 64 << 20;
const SET_BYTES_MIN: usize = 64 << 10;

/// What a full key set drops at once, for each `SET_BYTES_MIN` that it may keep.
const DROPPED_BYTES: usize = 2 << 10;

/// The bytes of the last changes that a learner gets. They delay the writes behind them.
const SHARED_BYTES_MAX: usize = 4 << 20;

/// What a change takes beside its key and value.
const CHANGE_BYTES: usize = 80;

/// Watches of a key set that may wait.
const WAITING_MAX: usize = 65_536;

/// The last changes of a key set, in the order of their ops.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Recent {
    /// All changes after this op are here.
    after: Op,
    /// The last op that was noted.
    last: Op,
    changes: VecDeque<Recorded>,
    /// Their keys and values, one after the other: nothing is allocated for a change.
    text: VecDeque<u8>,
    /// Bytes that left the front of `text`.
    dropped: u64,
    bytes: usize,
    /// When they are dropped unless another watch is asked for.
    until: Time,
    /// When followers were told last.
    told: Time,
    /// A learner: changes before `after`, until they reach it.
    earlier: Option<Box<Recent>>,
}

/// A change in `Recent`.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct Recorded {
    op: Op,
    /// Where its key begins in the text, counted from the first byte ever; its value follows.
    begin: u64,
    key_bytes: usize,
    value: RecordedValue,
    /// When it was committed here.
    at: Time,
    expiry: Option<Expiry>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum RecordedValue {
    Deleted,
    /// This many bytes of the text.
    Text(usize),
    /// Too large to copy.
    Shared(Box<Value>),
}

impl Recorded {
    /// What it takes of the text.
    fn text_bytes(&self) -> usize {
        self.key_bytes + if let RecordedValue::Text(length) = self.value { length } else { 0 }
    }

    fn bytes(&self) -> usize {
        let shared = if let RecordedValue::Shared(value) = &self.value { value.len() } else { 0 };
        CHANGE_BYTES + self.text_bytes() + shared
    }
}

impl Recent {
    fn new(committed: Op, until: Time) -> Recent {
        Recent {
            after: committed,
            last: committed,
            changes: VecDeque::new(),
            text: VecDeque::new(),
            dropped: 0,
            bytes: 0,
            until,
            told: Time(0),
            earlier: None,
        }
    }

    /// Notes an entry that is committed now. The oldest changes beyond `bytes_max` are dropped.
    fn note(&mut self, entry: &Entry, at: Time, bytes_max: usize) {
        if entry.op != self.last.next() {
            // The set was copied from another server in between.
            *self = Recent { told: self.told, ..Recent::new(Op(entry.op.0 - 1), self.until) };
        }
        self.last = entry.op;
        for change in entry.changes() {
            self.push((entry.op, at), change);
        }
        if self.bytes > bytes_max {
            // Old changes are not in the processor's cache, so many are dropped at once.
            self.drop_to(bytes_max - bytes_max / SET_BYTES_MIN * DROPPED_BYTES);
        }
    }

    /// Drops the oldest changes until `bytes_max` are left. Those of the last op stay.
    fn drop_to(&mut self, bytes_max: usize) {
        let mut text_bytes = 0;
        while self.bytes > bytes_max
            && let Some(change) = self.changes.pop_front_if(|it| it.op < self.last)
        {
            self.bytes -= change.bytes();
            text_bytes += change.text_bytes();
            self.after = change.op;
        }
        self.text.drain(..text_bytes);
        self.dropped += text_bytes as u64;
    }

    fn push(&mut self, (op, at): (Op, Time), change: KeyChange<'_>) {
        // Slices would keep the buffers in which they arrived.
        let begin = self.dropped + self.text.len() as u64;
        self.text.extend(&change.key[..]);
        let value = match change.value {
            None => RecordedValue::Deleted,
            Some(value) if value.len() > LARGE_BYTES => {
                RecordedValue::Shared(Box::new(value.clone()))
            }
            Some(value) => {
                self.text.extend(&value[..]);
                RecordedValue::Text(value.len())
            }
        };
        let (key_bytes, expiry) = (change.key.len(), change.expiry);
        let change = Recorded { op, begin, key_bytes, value, at, expiry };
        self.bytes += change.bytes();
        self.changes.push_back(change);
    }

    /// Takes in the changes after `after`, up to `through`, which are older than those that it has.
    /// They come in several parts, the oldest first.
    fn precede<'a>(
        &mut self,
        (after, through): (Op, Op),
        changes: impl Iterator<Item = ((Op, Time), KeyChange<'a>)>,
    ) {
        let earlier = self.earlier.take().filter(|it| it.last == after);
        let mut earlier = earlier.unwrap_or_else(|| Box::new(Recent::new(after, self.until)));
        changes.for_each(|(place, change)| earlier.push(place, change));
        earlier.last = through;
        if through < self.after {
            self.earlier = Some(earlier);
            return;
        }
        for change in self.changes.iter().filter(|it| it.op > through) {
            let (key, value) = self.content(change);
            let (value, expiry) = (value.as_ref(), change.expiry);
            earlier.push((change.op, change.at), KeyChange { key: &key, value, expiry });
        }
        *self = Recent { last: self.last.max(through), told: self.told, ..*earlier };
    }

    /// The key and the value of a change.
    fn content(&self, change: &Recorded) -> (Key, Option<Value>) {
        let key = self.copied(change.begin, change.key_bytes);
        let value = match &change.value {
            RecordedValue::Deleted => None,
            RecordedValue::Shared(value) => Some(Value::clone(value)),
            RecordedValue::Text(length) => {
                Some(self.copied(change.begin + key.len() as u64, *length))
            }
        };
        (key, value)
    }

    /// A part of the text.
    fn copied(&self, begin: u64, length: usize) -> Value {
        let begin = (begin - self.dropped) as usize;
        let (front, back) = self.text.as_slices();
        match begin.checked_sub(front.len()) {
            Some(begin) => Value::copy_from_slice(&back[begin..][..length]),
            None if begin + length <= front.len() => {
                Value::copy_from_slice(&front[begin..][..length])
            }
            None => {
                let front = &front[begin..];
                [front, &back[..length - front.len()]].concat().into()
            }
        }
    }

    fn starts_with(&self, change: &Recorded, prefix: &[u8]) -> bool {
        let begin = (change.begin - self.dropped) as usize;
        change.key_bytes >= prefix.len() && self.text.range(begin..).take(prefix.len()).eq(prefix)
    }

    /// The changes after `after` of keys with `prefix`, up to `bytes_max`, and how far they go.
    fn page(
        &self,
        moment: Moment,
        after: Op,
        prefix: &[u8],
        bytes_max: usize,
    ) -> (Vec<Record>, Op) {
        let start = self.changes.partition_point(|it| it.op <= after);
        let (mut records, mut bytes, mut through) = (Vec::new(), 0, after);
        for change in self.changes.range(start..) {
            let op = change.op;
            if bytes >= bytes_max && op > through {
                return (records, through);
            }
            through = op;
            if self.starts_with(change, prefix) {
                let (key, value) = self.content(change);
                bytes += key.len() + value.as_ref().map_or(0, Value::len);
                let revision = Revision { loss_epoch: moment.loss_epoch, op };
                let (age_ms, left_ms) = moment.times_of(change);
                records.push(ToldChange { key, value, revision, age_ms, left_ms }.record());
            }
        }
        // A new primary commits again what the one before it has told.
        (records, self.last.max(after))
    }
}

/// When a page is read, and in which history.
#[derive(Clone, Copy)]
struct Moment {
    now: Time,
    /// By the clock by which keys expire, if it is known.
    clock: Option<Expiry>,
    loss_epoch: LossEpoch,
}

impl Moment {
    fn new(ctx: &Context<'_>, position: Position) -> Moment {
        let (now, loss_epoch) = (ctx.now, position.loss_epoch);
        Moment { now, clock: ctx.clock.map(|(clock, _)| clock), loss_epoch }
    }

    /// The milliseconds since a change, and those that its key has left.
    fn times_of(self, change: &Recorded) -> (u32, Option<u64>) {
        let age = self.now.since(change.at).0 / 1_000_000;
        let left = change.expiry.zip(self.clock).map(|(end, now)| end.0.saturating_sub(now.0));
        (u32::try_from(age).unwrap_or(u32::MAX), left)
    }
}

/// A watch that waits for a change.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct Watching {
    ticket: Ticket,
    bytes_max: usize,
    /// Nothing up to here concerns it.
    after: Op,
    /// When it is answered without a change.
    until: Time,
}

/// The watches of a primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Watchers {
    waiting: BTreeMap<Key, Vec<Watching>>,
    /// How many prefixes there are of each length.
    lengths: BTreeMap<usize, usize>,
    count: usize,
    /// Those that a change concerns, with their prefixes.
    due: Vec<(Key, Watching)>,
    filter: Filter,
    /// When watches without changes were last answered.
    swept: Time,
}

/// Rules out most keys that no watch concerns, with one access to memory: a Bloom filter of the
/// first bytes of all prefixes.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
struct Filter {
    /// No prefix is shorter.
    length: usize,
    /// Empty until the first watch.
    words: Vec<u64>,
}

impl Filter {
    const WORDS: usize = 128;

    fn of<'a>(prefixes: impl Iterator<Item = &'a Key> + Clone) -> Filter {
        let Some(length) = prefixes.clone().map(Key::len).min() else { return Filter::default() };
        let mut filter = Filter { length, words: vec![0; Filter::WORDS] };
        for prefix in prefixes {
            filter.add(prefix);
        }
        filter
    }

    /// The word and the bit of `key`; none if it is too short.
    fn place(&self, key: &[u8]) -> Option<(usize, u64)> {
        let hash = xxh3_64(key.get(..self.length).filter(|_| !self.words.is_empty())?);
        Some(((hash / 64) as usize % Filter::WORDS, 1 << (hash % 64)))
    }

    /// False if the filter has to be made again for this prefix.
    fn add(&mut self, prefix: &[u8]) -> bool {
        self.place(prefix).map(|(word, bit)| self.words[word] |= bit).is_some()
    }

    fn may_concern(&self, key: &[u8]) -> bool {
        self.place(key).is_some_and(|(word, bit)| self.words[word] & bit != 0)
    }
}

impl Watchers {
    fn add(&mut self, prefix: Key, watching: Watching) {
        self.count += 1;
        let length = prefix.len();
        if !self.filter.add(&prefix) {
            self.filter = Filter::of(self.waiting.keys().chain([&prefix]));
        }
        let others = self.waiting.entry(prefix).or_default();
        if others.is_empty() {
            *self.lengths.entry(length).or_default() += 1;
        }
        others.push(watching);
    }

    fn take(&mut self, prefix: &[u8]) -> Vec<Watching> {
        let Some(found) = self.waiting.remove(prefix) else { return Vec::new() };
        self.count -= found.len();
        forget_length(&mut self.lengths, prefix.len());
        found
    }

    /// Notes that `key` changes; true if a watch is due.
    fn on_change(&mut self, key: &Key, op: Op) -> bool {
        if !self.filter.may_concern(key) {
            return !self.due.is_empty();
        }
        // Each watched prefix of the key is also a prefix of the last one that sorts before it.
        // So one search rules out most lengths.
        let Some((nearest, _)) = self.waiting.range::<Key, _>(..=key).next_back() else {
            return !self.due.is_empty();
        };
        let common = nearest.iter().zip(key).take_while(|(one, other)| one == other).count();
        let lengths = self.lengths.range(..=common).map(|it| *it.0);
        let lengths: Vec<usize> =
            lengths.filter(|it| self.waiting.contains_key(&key[..*it])).collect();
        for length in lengths {
            let prefix = key.slice(..length);
            for watching in self.take(&prefix) {
                // What came before this op does not concern it.
                let after = watching.after.max(Op(op.0 - 1));
                self.due.push((prefix.clone(), Watching { after, ..watching }));
            }
        }
        !self.due.is_empty()
    }

    /// Drops the watches of a client whose link is closed.
    pub fn forget_link(&mut self, link: LinkId) {
        if self.count == 0 && self.due.is_empty() {
            return;
        }
        self.due.retain(|(_, it)| it.ticket.link != link);
        let Watchers { waiting, lengths, count, .. } = self;
        waiting.retain(|prefix, watches| {
            let before = watches.len();
            watches.retain(|it| it.ticket.link != link);
            *count -= before - watches.len();
            if watches.is_empty() {
                forget_length(lengths, prefix.len());
            }
            !watches.is_empty()
        });
    }

    /// The tickets of all watches.
    pub fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        let waiting = self.waiting.into_values().flatten();
        waiting.chain(self.due.into_iter().map(|(_, it)| it)).map(|it| it.ticket)
    }
}

/// A prefix of this length is watched no more.
fn forget_length(lengths: &mut BTreeMap<usize, usize>, length: usize) {
    if let Some(count) = lengths.get_mut(&length) {
        *count -= 1;
        if *count == 0 {
            lengths.remove(&length);
        }
    }
}

impl Replica {
    /// A client watches; this replica is primary, and has not resigned.
    pub(super) fn on_watch(&mut self, ctx: &mut Context<'_>, ticket: Ticket, request: Request) {
        let (position, committed) = (self.position(), self.log.committed());
        let (until, is_first) = (ctx.now + KEPT, self.recent.is_none());
        let recent = self.recent.get_or_insert_with(|| Box::new(Recent::new(committed, until)));
        if recent.last != committed {
            // The set was copied from another server, and nothing was written since.
            **recent = Recent::new(committed, until);
        }
        recent.until = until;
        if is_first {
            self.tell_of_watches(ctx);
        }
        let Operation::Scan { prefix, after, bytes_max, .. } = request.operation else { return };
        let Some(recent) = &self.recent else { return };
        let from = match watched_from(after.as_ref()) {
            Ok(Some(from)) => from,
            Ok(None) => return reply(ctx, ticket, position, Vec::new()),
            Err(_) => return refuse(ctx, ticket, Refusal::Malformed),
        };
        // A new primary commits what was committed before a little later.
        let is_known = from.op >= recent.after && from.op <= self.log.prepared();
        if from.loss_epoch != position.loss_epoch || !is_known {
            let answer = Answer::Rejected { position, reason: Rejection::ChangesForgotten };
            return ctx.effect(WorkerEffect::Reply { ticket, answer });
        }
        let bytes_max = bytes_max.clamp(1, ctx.limits.page_bytes_max) as usize;
        let moment = Moment::new(ctx, position);
        let (records, through) = recent.page(moment, from.op, &prefix, bytes_max);
        if !records.is_empty() {
            return reply(ctx, ticket, Position { op: through, ..position }, records);
        }
        let Role::Primary(primary) = &mut self.role else { return };
        let watchers = &mut primary.requests.watchers;
        if watchers.count >= WAITING_MAX {
            return refuse(ctx, ticket, Refusal::Busy);
        }
        let after = through;
        let until = ctx.now + HELD;
        watchers.add(prefix, Watching { ticket, bytes_max, after, until });
    }

    /// Notes a committed entry for watches.
    pub(super) fn note_for_watches(&mut self, ctx: &mut Context<'_>, entry: &Entry) {
        let Some(recent) = &mut self.recent else { return };
        let sets = ctx.view.sets.len().max(1);
        recent.note(entry, ctx.now, (WORKER_BYTES_MAX / sets).max(SET_BYTES_MIN));
        let Role::Primary(primary) = &mut self.role else { return };
        let watchers = &mut primary.requests.watchers;
        if watchers.count == 0 {
            return;
        }
        let mut is_due = false;
        for change in entry.changes() {
            is_due |= watchers.on_change(change.key, entry.op);
        }
        if is_due {
            self.mark_dirty(ctx);
        }
    }

    /// Answers the watches that changes concern.
    pub(super) fn answer_watches(&mut self, ctx: &mut Context<'_>) {
        let position = self.position();
        let (Role::Primary(primary), Some(recent)) = (&mut self.role, &self.recent) else { return };
        if primary.requests.watchers.due.is_empty() {
            return;
        }
        for (prefix, watching) in std::mem::take(&mut primary.requests.watchers.due) {
            let Watching { ticket, bytes_max, after, .. } = watching;
            let moment = Moment::new(ctx, position);
            let (records, op) = recent.page(moment, after, &prefix, bytes_max);
            reply(ctx, ticket, Position { op, ..position }, records);
        }
    }

    /// Has all followers keep changes.
    fn tell_of_watches(&mut self, ctx: &mut Context<'_>) {
        let (Role::Primary(primary), Some(recent)) = (&self.role, &mut self.recent) else { return };
        recent.told = ctx.now;
        let message = PeerMessage::Watched { set: self.set, keep: recent.until.since(ctx.now) };
        for link in primary.followers.values().filter_map(|it| it.link) {
            let (lane, message) = (Lane::Set(self.set), message.clone());
            ctx.effects.push(WorkerEffect::SendPeer { link, lane, message });
        }
    }

    /// A follower begins to keep changes, on this link. Watches with an older position could not go
    /// on there, so all of them get a new one.
    pub(super) fn share_watches(&mut self, ctx: &mut Context<'_>, link: LinkId) {
        let (set, Some(recent)) = (self.set, &self.recent) else { return };
        let message = PeerMessage::Watched { set, keep: recent.until.since(ctx.now) };
        ctx.effect(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
        let Role::Primary(primary) = &mut self.role else { return };
        let watchers = &mut primary.requests.watchers;
        let prefixes: Vec<Key> = watchers.waiting.keys().cloned().collect();
        for prefix in prefixes {
            let waiting = watchers.take(&prefix);
            watchers.due.extend(waiting.into_iter().map(|it| (prefix.clone(), it)));
        }
        self.mark_dirty(ctx);
    }

    /// Sends a learner the last changes, so that watches go on there if it becomes primary.
    pub(super) fn share_changes(&mut self, ctx: &mut Context<'_>, link: LinkId) {
        let (set, position, Some(recent)) = (self.set, self.position(), &self.recent) else {
            return;
        };
        let mut bytes = 0;
        let is_too_much = |it: &&Recorded| {
            bytes += it.bytes();
            bytes > SHARED_BYTES_MAX
        };
        let first = recent.changes.iter().rev().find(is_too_much);
        let mut after = first.map_or(recent.after, |it| it.op);
        let moment = Moment::new(ctx, position);
        while after < recent.last {
            let bytes_max = ctx.limits.chunk_bytes_max as usize;
            let (changes, through) = recent.page(moment, after, b"", bytes_max);
            let message = PeerMessage::Told { set, after, through, changes };
            ctx.effects.push(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
            after = through;
        }
    }

    /// The primary tells what changed before this learner's copy began.
    pub(super) fn on_told(
        &mut self,
        ctx: &Context<'_>,
        after: Op,
        through: Op,
        changes: Vec<Record>,
    ) {
        let Some(recent) = &mut self.recent else { return };
        let clock = ctx.clock.map(|(clock, _)| clock);
        let changes: Vec<ToldChange> = changes.into_iter().filter_map(ToldChange::of).collect();
        let changes = changes.iter().map(|it| {
            let at = Time(ctx.now.0.saturating_sub(u64::from(it.age_ms) * 1_000_000));
            let expiry =
                it.left_ms.zip(clock).map(|(left, now)| Expiry(now.0.saturating_add(left)));
            let change = KeyChange { key: &it.key, value: it.value.as_ref(), expiry };
            ((it.revision.op, at), change)
        });
        recent.precede((after, through), changes);
    }

    /// Answers watches that have waited for long, has followers keep changes, and drops changes
    /// that no watch has asked for lately.
    pub(super) fn tend_watches(&mut self, ctx: &mut Context<'_>) {
        let position = self.position();
        let Some(recent) = &mut self.recent else { return };
        if recent.until <= ctx.now {
            self.recent = None;
            return;
        }
        if !matches!(self.role, Role::Primary(_)) || ctx.now.since(recent.told) < TOLD {
            return;
        }
        self.tell_of_watches(ctx);
        let Role::Primary(primary) = &mut self.role else { return };
        let watchers = &mut primary.requests.watchers;
        let now = ctx.now;
        if watchers.count == 0 || now.since(watchers.swept) < SWEPT {
            return;
        }
        (watchers.swept, watchers.filter) = (now, Filter::of(watchers.waiting.keys()));
        let is_over = |it: &Watching| it.until <= now + SWEPT;
        let late = watchers.waiting.iter().filter(|(_, all)| all.iter().any(is_over));
        let late: Vec<Key> = late.map(|(prefix, _)| prefix.clone()).collect();
        for prefix in late {
            for watching in watchers.take(&prefix) {
                if is_over(&watching) {
                    let op = position.op.max(watching.after);
                    reply(ctx, watching.ticket, Position { op, ..position }, Vec::new());
                } else {
                    watchers.add(prefix.clone(), watching);
                }
            }
        }
    }

    /// The primary has watches: this follower keeps changes for `keep`.
    pub(super) fn on_watched(&mut self, ctx: &Context<'_>, keep: Span) {
        let committed = self.log.committed();
        let until = ctx.now + keep.min(KEPT);
        let recent = self.recent.get_or_insert_with(|| Box::new(Recent::new(committed, until)));
        recent.until = until;
    }
}

fn reply(ctx: &mut Context<'_>, ticket: Ticket, position: Position, records: Vec<Record>) {
    let answer = Answer::Page { position, records, more: false };
    ctx.effect(WorkerEffect::Reply { ticket, answer });
}

#[cfg(test)]
mod tests {
    //! Goal: what is told has no gap and nothing twice. Method: a few changes, in small pages.

    use super::*;
    use crate::protocol::types::{Change, Epoch, Written};

    fn put(op: u64, key: &'static str) -> Entry {
        let (epoch, op) = (Epoch(1), Op(op));
        let change = Change::Put(Value::from_static(b"value"));
        let key = Key::from_static(key.as_bytes());
        Entry { epoch, born: epoch, op, origin: None, key, change, written: Written::Stored }
    }

    const MOMENT: Moment =
        Moment { now: Time(7_000_000), clock: Some(Expiry(50)), loss_epoch: LossEpoch(0) };

    /// The ops of a page, and how far it goes.
    fn page(recent: &Recent, after: u64, bytes_max: usize) -> (Vec<u64>, u64) {
        let (records, through) = recent.page(MOMENT, Op(after), b"a", bytes_max);
        let ops = records.into_iter().filter_map(ToldChange::of).map(|it| it.revision.op.0);
        (ops.collect(), through.0)
    }

    #[test]
    fn pages_have_every_change_once() {
        let mut recent = Recent::new(Op(10), Time(0));
        for (op, key) in [(11, "a"), (12, "b"), (13, "a/1"), (14, "a/2"), (15, "c")] {
            recent.note(&put(op, key), Time(0), 1 << 20);
        }
        assert_eq!(page(&recent, 10, 1 << 20), (vec![11, 13, 14], 15));
        assert_eq!(page(&recent, 10, 1), (vec![11], 11));
        assert_eq!(page(&recent, 11, 1), (vec![13], 13));
        // Another primary has told more than this one has committed so far.
        assert_eq!(page(&recent, 20, 1), (vec![], 20));
    }

    #[test]
    fn a_change_has_its_time_and_what_is_left() {
        let mut recent = Recent::new(Op(0), Time(0));
        let expiring = Change::Expiring(Value::new(), Expiry(80));
        recent.note(&Entry { change: expiring, ..put(1, "a") }, Time(5_000_000), 1 << 20);
        let (records, _) = recent.page(MOMENT, Op(0), b"a", 1);
        let told = records.into_iter().find_map(ToldChange::of).expect("it is there");
        assert_eq!((told.age_ms, told.left_ms), (2, Some(30)));
    }

    #[test]
    fn what_is_dropped_or_missed_is_known() {
        let mut recent = Recent::new(Op(0), Time(0));
        for op in 1..=10 {
            recent.note(&put(op, "a"), Time(0), 3 * (CHANGE_BYTES + 6));
        }
        assert_eq!((recent.after, page(&recent, 7, 1 << 20).0), (Op(7), vec![8, 9, 10]));
        recent.note(&put(20, "a"), Time(0), 1 << 20);
        assert_eq!((recent.after, recent.last), (Op(19), Op(20)));
    }

    #[test]
    fn a_learner_gets_what_was_before_it() {
        let mut old = Recent::new(Op(0), Time(0));
        for op in 1..=100 {
            old.note(&put(op, "a"), Time(0), 1 << 20);
        }
        let mut new = Recent::new(Op(100), Time(0));
        new.note(&put(101, "a"), Time(0), 1 << 20);
        let mut after = Op(40);
        while after < old.last {
            let (records, through) = old.page(MOMENT, after, b"", 100);
            let told: Vec<_> = records.into_iter().filter_map(ToldChange::of).collect();
            let change = |it: &ToldChange| {
                let at = (it.revision.op, Time(0));
                let (key, value) = (it.key.clone(), it.value.clone());
                (at, key, value)
            };
            let changes: Vec<_> = told.iter().map(change).collect();
            new.precede(
                (after, through),
                changes.iter().map(|(at, key, value)| {
                    (*at, KeyChange { key, value: value.as_ref(), expiry: None })
                }),
            );
            after = through;
        }
        assert_eq!((new.after, page(&new, 40, 1 << 20)), (Op(40), ((41..=101).collect(), 101)));
    }

    #[test]
    fn keys_and_values_come_back_whole() {
        let mut recent = Recent::new(Op(0), Time(0));
        let mut expected = Vec::new();
        for op in 1..=3_000_u64 {
            // Lengths that fill the text's ring to every place, and deletions between.
            let key = Key::from(format!("a{}", "k".repeat((op * 7 % 31) as usize)));
            let value = Value::from(op.to_string().repeat((op * 13 % 37) as usize));
            let change = if op % 5 == 0 { Change::Delete } else { Change::Put(value.clone()) };
            let entry = Entry { key: key.clone(), change, ..put(op, "") };
            recent.note(&entry, Time(0), 10_000);
            expected.push((key, (op % 5 != 0).then_some(value)));
            let (records, through) = recent.page(MOMENT, recent.after, b"a", 1 << 20);
            let found = records.into_iter().filter_map(ToldChange::of).map(|it| (it.key, it.value));
            assert!(found.eq(expected[recent.after.0 as usize..].iter().cloned()), "at op {op}");
            assert_eq!((through, recent.bytes <= 10_000), (Op(op), true));
        }
        assert!(recent.after > Op(2_000), "the oldest are dropped");
    }

    #[test]
    fn a_change_finds_each_of_its_prefixes_among_others() {
        let all = ["abc", "aba", "ab", "aa", "b", "a", ""];
        let keys = ["0", "a", "ab", "abb", "abcd", "ac", "ba", "c"];
        // Each shorter prefix changes the filter.
        for (count, key) in (0..=all.len()).flat_map(|count| keys.map(|key| (count, key))) {
            let prefixes = all[..count].iter().copied();
            let mut watchers = Watchers::default();
            for prefix in prefixes.clone() {
                let ticket = Ticket { link: LinkId(1), request: 1 };
                let watching = Watching { ticket, bytes_max: 1, after: Op(0), until: Time(0) };
                watchers.add(prefix.into(), watching);
            }
            watchers.on_change(&key.into(), Op(1));
            let due: Vec<Key> = watchers.due.into_iter().map(|it| it.0).collect();
            let expected: Vec<&str> = prefixes.rev().filter(|it| key.starts_with(it)).collect();
            assert_eq!(due, expected, "{key}");
        }
    }
}
