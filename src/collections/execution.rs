//! Executes one operation, at once or in slices of bounded work.
//!
//! ```text
//!   start --> run a part --> ... --> run the last part --> encode the changed pages --> result
//!              |      ^
//!              +------+ pages are missing: only this part is undone, and runs again
//! ```
//!
//! Invariant: an operation either returns all of its changes or stops without any. Its reply and
//! the elements that it leaves do not depend on the size of the slices.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;

use crate::collection::{Collection, Executed, ExecutionContext, Stop, WorkingCopy};
use crate::header::ValueKind;
use crate::open::OpenCollection;
use crate::operation::{Operation, OperationAccess, OperationReply};
use crate::part::{Part, PartStart};

/// An operation in progress.
#[derive(Clone, Debug)]
pub struct Execution<'o> {
    operation: Cow<'o, Operation>,
    stored: Option<(ValueKind, Bytes)>,
    copy: WorkingCopy,
    /// `None` once all parts have run.
    next_part: Option<PartStart>,
    /// The merged replies of the parts so far.
    reply: Option<OperationReply>,
    /// The collection on which the operation has started, if that was open.
    origin: Option<Arc<OpenCollection>>,
    /// The changes may stay in an `OpenCollection`.
    may_stay_open: bool,
    open: Option<OpenCollection>,
}

/// A budget of work. One unit is reading an entry of a range, which takes about 0.1 µs.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct WorkSlice {
    /// No further work starts once this much is used. It is also the estimated size of a part.
    pub size: u64,
    pub used: u64,
}

impl WorkSlice {
    #[must_use]
    pub fn new(size: u64) -> WorkSlice {
        WorkSlice { size, used: 0 }
    }

    #[must_use]
    pub fn is_used_up(&self) -> bool {
        self.used >= self.size
    }

    pub fn spend(&mut self, work: u64) {
        self.used = self.used.saturating_add(work);
    }
}

impl<'o> Execution<'o> {
    /// Prepares an operation on a key, whose type and value are `stored`.
    ///
    /// # Errors
    /// The key has another type, or an invalid header.
    pub fn start(
        operation: Cow<'o, Operation>,
        stored: Option<(ValueKind, &Bytes)>,
    ) -> Result<Execution<'o>, Stop> {
        let stored = stored.filter(|&(kind, _)| !operation.replaces(kind));
        if let Some((kind, _)) = stored
            && (!kind.is_collection() || operation.kind().is_some_and(|it| it != kind))
        {
            return Err(Stop::WrongKind(kind));
        }
        Ok(Execution {
            operation,
            stored: stored.map(|(kind, header)| (kind, header.clone())),
            copy: WorkingCopy::open(stored)?,
            next_part: Some(PartStart::default()),
            reply: None,
            origin: None,
            may_stay_open: false,
            open: None,
        })
    }

    /// Prepares an operation on an open collection. A change that it returns includes the earlier
    /// ones.
    ///
    /// # Errors
    /// The collection has another type.
    pub fn start_on(
        operation: Cow<'o, Operation>,
        origin: Arc<OpenCollection>,
    ) -> Result<Execution<'o>, Stop> {
        if operation.kind().is_some_and(|kind| kind != origin.kind) {
            return Err(Stop::WrongKind(origin.kind));
        }
        let absent = Execution::start(operation, None)?;
        Ok(Execution { copy: origin.copy.continued(), origin: Some(origin), ..absent })
    }

    /// Lets a small change stay unencoded. The result then has a change with an empty header, and
    /// `take_open` has the collection.
    pub fn allow_open(&mut self) {
        // The steps on a paged string read its header.
        self.may_stay_open = self.operation.kind() != Some(ValueKind::PagedString);
    }

    /// See `Operation::set_time`. It precedes the first `resume`.
    pub fn set_time(&mut self, now: u64) {
        self.operation.to_mut().set_time(now);
    }

    pub fn take_open(&mut self) -> Option<OpenCollection> {
        self.open.take()
    }

    #[must_use]
    pub fn operation(&self) -> &Operation {
        &self.operation
    }

    /// Continues until the result, or until `slice` is used up. Every call makes progress or names
    /// missing pages. The collection must not change between calls.
    ///
    /// # Errors
    /// See [`Stop`]. Only after `Stop::MissingPages` can the execution continue.
    pub fn resume(
        &mut self,
        context: ExecutionContext<'_>,
        slice: &mut WorkSlice,
    ) -> Result<Option<Executed>, Stop> {
        while let Some(start) = self.next_part {
            self.run_part(start, context, slice)?;
            if slice.is_used_up() {
                return Ok(None);
            }
        }
        let field_bytes_max = context.limits.field_bytes_max;
        let read_entries = self.copy.pages.read_entries();
        let kind = self.operation.kind().filter(|_| self.copy.pages.is_changed());
        debug_assert!(kind.is_none() || self.operation.access() != OperationAccess::Read);
        let change = if std::mem::take(&mut self.may_stay_open)
            && let Some(kind) = kind
            && self.copy.pages.is_small()
            && self.copy.exists(kind)
        {
            let mut copy = std::mem::take(&mut self.copy);
            let change = copy.defer_change(kind);
            let changes = self.origin.take().map_or(0, |origin| origin.changes) + 1;
            self.open = Some(OpenCollection { kind, copy, field_bytes_max, changes });
            Some(change)
        } else if self.copy.pages.encode_some(field_bytes_max, slice) {
            let existed = self.stored.is_some() || self.origin.is_some();
            let change = kind.map(|kind| std::mem::take(&mut self.copy).into_change(kind));
            change.filter(|it| existed || it.header.is_some() || !it.detached.is_empty())
        } else {
            return Ok(None);
        };
        let reply = self.reply.take().expect("a finished execution is not resumed");
        Ok(Some(Executed { reply, change, read_entries }))
    }

    fn run_part(
        &mut self,
        start: PartStart,
        context: ExecutionContext<'_>,
        slice: &mut WorkSlice,
    ) -> Result<(), Stop> {
        // The first part is undone by decoding the header again, so it needs no copy of the roots.
        let roots = self.reply.is_some().then(|| self.copy.checkpoint());
        self.copy.pages.start_part();
        let mut collection = Collection::new(&mut self.copy, context, Part::new(start, slice.size));
        let result = self.operation.run(&mut collection);
        let next_part = collection.part.next();
        slice.spend(self.copy.pages.take_work());
        let reply = match result {
            Ok(reply) => reply,
            Err(stop) => {
                let roots = roots.or_else(|| Some(self.origin.as_ref()?.copy.checkpoint()));
                let stored = self.stored.as_ref().map(|(kind, header)| (*kind, header));
                self.copy.undo_part(roots, stored)?;
                return Err(stop);
            }
        };
        self.next_part = next_part;
        if reply.is_failure() {
            (self.next_part, self.reply) = (None, Some(reply));
            self.copy.pages.discard_changes();
        } else if let Some(earlier) = &mut self.reply {
            earlier.merge(reply);
            self.copy.forget_replay();
        } else {
            self.reply = Some(reply);
        }
        if self.copy.pages.is_changed() {
            self.copy.set_kind(self.operation.kind());
        }
        Ok(())
    }

    /// Together with the operation, this determines the rest of the state.
    fn position(&self) -> impl Eq + Hash {
        (&self.stored, self.next_part, self.copy.pages.decoded_count())
    }
}

/// Compares the progress. The owner compares the operations, which it has in encoded form.
impl PartialEq for Execution<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.position() == other.position()
    }
}

impl Eq for Execution<'_> {}

impl Hash for Execution<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.position().hash(state);
    }
}

/// Executes an operation as one part. A caller that lacks pages loads those that
/// `Stop::MissingPages` names, and calls this again.
///
/// # Errors
/// See [`Stop`].
pub fn execute(
    operation: &Operation,
    stored: Option<(ValueKind, &Bytes)>,
    context: ExecutionContext<'_>,
) -> Result<Executed, Stop> {
    let mut execution = Execution::start(Cow::Borrowed(operation), stored)?;
    loop {
        if let Some(executed) = execution.resume(context, &mut WorkSlice::new(u64::MAX))? {
            return Ok(executed);
        }
    }
}
