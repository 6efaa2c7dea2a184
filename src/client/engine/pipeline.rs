//! Pipelining: many operations in flight from one task, with minimal overhead.
//!
//! ```text
//!   submit, submit, ... --> queued --one ClientMessage::Begin--> event loop
//!   poll_done <-- CompletionQueue <--one lock and one wake-up per turn-- ActivePipelines::deliver
//! ```
//!
//! An operation that is awaited individually costs a channel and a wake-up. A pipeline submits its
//! queued operations as one batch, and collects their results as one batch.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use slab::Slab;
use tandem_os::clock;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::Time;
use tandem_session::session::SessionCallOutcome;

use crate::api::answers::result_of;
use crate::api::error::{Error, Result};
use crate::api::handle::Session;

/// A completed command of a `CommandPipeline`: its tag and its result.
pub type Completion = (u64, Result<Reply>);

/// The implementation of [`Pipeline`](crate::Pipeline), on typed commands and replies.
pub struct CommandPipeline {
    session: Session,
    queue: Arc<CompletionQueue>,
    queued: Vec<TaggedCommand>,
    in_flight: usize,
}

impl CommandPipeline {
    pub(crate) fn new(session: Session) -> CommandPipeline {
        CommandPipeline { session, queue: Arc::default(), queued: Vec::new(), in_flight: 0 }
    }

    /// Records when each result arrives, for `next_timed_batch`.
    pub(crate) fn with_times(self) -> CommandPipeline {
        self.queue.lock().times = Some(VecDeque::new());
        self
    }

    /// Like `next_batch`, with the time at which the event loop received each result, regardless of
    /// when the caller polls. Requires `with_times`.
    pub(crate) async fn next_timed_batch(&mut self) -> Vec<(Time, Completion)> {
        let mut completed = Vec::new();
        self.next_batch(&mut completed).await;
        let mut completions = self.queue.lock();
        let times = completions.times.as_mut().expect("the pipeline records times");
        times.drain(..completed.len()).zip(completed).collect()
    }

    /// Queues a command. Its result is returned with `tag`.
    #[inline]
    pub fn submit(&mut self, command: Command, tag: u64) {
        match self.session.engine().needs_pages(&command) {
            true => self.start_oversized(tag, command, None),
            false => self.queued.push(TaggedCommand { tag, command }),
        }
        self.in_flight += 1;
    }

    #[cold]
    fn start_oversized(&self, tag: u64, command: Command, refusal: Option<Error>) {
        // If the task is aborted, the command completes with this `Error::Closed`.
        let result = Some(result_of(&command, None));
        let mut completion = LateCompletion { queue: self.queue.clone(), tag, result };
        let session = self.session.clone();
        self.session.spawn(async move {
            // Capture the whole value, whose drop delivers the result, and not only its field.
            let completion = &mut completion;
            completion.result = Some(session.engine().execute_oversized(command, refusal).await);
        });
    }

    /// Returns the number of submitted operations whose results have not been collected.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Sends the queued operations, waits until at least one operation completes, and appends all
    /// available results to `into`. Returns immediately if nothing is in flight. This method is
    /// cancel safe.
    pub async fn next_batch(&mut self, into: &mut Vec<Completion>) {
        std::future::poll_fn(|context| self.poll_done(context, into)).await;
    }

    /// The polling form of [`CommandPipeline::next_batch`].
    pub fn poll_done(&mut self, context: &mut Context<'_>, into: &mut Vec<Completion>) -> Poll<()> {
        self.flush();
        if self.in_flight == 0 {
            return Poll::Ready(());
        }
        let mut completions = self.queue.lock();
        while let Some((tag, command, refusal)) = completions.oversized.pop() {
            drop(completions);
            self.start_oversized(tag, command, Some(refusal));
            completions = self.queue.lock();
        }
        if completions.completed.is_empty() {
            match &mut completions.waker {
                Some(waker) => waker.clone_from(context.waker()),
                None => completions.waker = Some(context.waker().clone()),
            }
            return Poll::Pending;
        }
        self.in_flight -= completions.completed.len();
        if into.is_empty() {
            std::mem::swap(into, &mut completions.completed);
        } else {
            into.append(&mut completions.completed);
        }
        Poll::Ready(())
    }

    fn flush(&mut self) {
        if self.queued.is_empty() {
            return;
        }
        let spare = Vec::with_capacity(self.queued.len());
        let operations = std::mem::replace(&mut self.queued, spare);
        self.session.begin_all(PipelineBatch { queue: self.queue.clone(), operations });
    }
}

/// Delivers the result of an oversized command when its task ends or is aborted.
struct LateCompletion {
    queue: Arc<CompletionQueue>,
    tag: u64,
    result: Option<Result<Reply>>,
}

impl Drop for LateCompletion {
    fn drop(&mut self) {
        self.queue
            .deliver(&mut Vec::from_iter(self.result.take().map(|result| (self.tag, result))));
    }
}

impl Drop for CommandPipeline {
    fn drop(&mut self) {
        self.queue.is_dropped.store(true, Ordering::Relaxed);
    }
}

/// Holds the results of a pipeline's operations until the pipeline collects them.
#[derive(Debug, Default)]
pub(crate) struct CompletionQueue {
    completions: Mutex<CompletionQueueState>,
    /// The pipeline was dropped, and collects no more results.
    is_dropped: AtomicBool,
    /// The pipeline's last index in `ActivePipelines`, which may be stale. Only the event loop uses
    /// it.
    index: AtomicUsize,
}

#[derive(Debug, Default)]
struct CompletionQueueState {
    completed: Vec<Completion>,
    /// The arrival time of each result, if the pipeline records times.
    times: Option<VecDeque<Time>>,
    /// The commands that were refused for their size, with their tags. They are still in flight.
    oversized: Vec<(u64, Command, Error)>,
    waker: Option<Waker>,
}

impl CompletionQueue {
    fn lock(&self) -> MutexGuard<'_, CompletionQueueState> {
        self.completions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves the given results into the queue, and wakes the pipeline.
    fn deliver(&self, completed: &mut Vec<Completion>) {
        let mut completions = self.lock();
        if let Some(times) = &mut completions.times {
            times.extend(std::iter::repeat_n(clock::now(), completed.len()));
        }
        if completions.completed.is_empty() {
            std::mem::swap(&mut completions.completed, completed);
        } else {
            completions.completed.append(completed);
        }
        let waker = completions.waker.take();
        drop(completions);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// An operation of a pipeline.
pub(crate) struct TaggedCommand {
    pub(crate) tag: u64,
    pub(crate) command: Command,
}

/// Operations in transit to the event loop. If the batch is dropped, they fail with
/// `Error::Closed`.
pub(crate) struct PipelineBatch {
    queue: Arc<CompletionQueue>,
    operations: Vec<TaggedCommand>,
}

impl PipelineBatch {
    pub(crate) fn len(&self) -> usize {
        self.operations.len()
    }

    pub(crate) fn open(mut self) -> (Arc<CompletionQueue>, Vec<TaggedCommand>) {
        (self.queue.clone(), std::mem::take(&mut self.operations))
    }
}

impl Drop for PipelineBatch {
    fn drop(&mut self) {
        if !self.operations.is_empty() {
            let unread = self.operations.drain(..);
            let mut completed = unread.map(|it| (it.tag, result_of(&it.command, None))).collect();
            self.queue.deliver(&mut completed);
        }
    }
}

/// The index of a pipeline in `ActivePipelines`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PipelineIndex(usize);

/// The event loop's table of pipelines with operations in flight.
#[derive(Debug, Default)]
pub(crate) struct ActivePipelines {
    pipelines: Slab<ActivePipeline>,
    /// The indexes of pipelines with undelivered results.
    touched: Vec<usize>,
}

#[derive(Debug)]
struct ActivePipeline {
    queue: Arc<CompletionQueue>,
    in_flight: usize,
    completed: Vec<Completion>,
}

impl ActivePipelines {
    /// Registers `count` operations of a pipeline, and returns the pipeline's index.
    pub(crate) fn join(&mut self, queue: Arc<CompletionQueue>, count: usize) -> PipelineIndex {
        let index = queue.index.load(Ordering::Relaxed);
        if let Some(pipe) = self.pipelines.get_mut(index)
            && Arc::ptr_eq(&pipe.queue, &queue)
        {
            pipe.in_flight += count;
            return PipelineIndex(index);
        }
        let vacant = self.pipelines.vacant_entry();
        let index = vacant.key();
        queue.index.store(index, Ordering::Relaxed);
        vacant.insert(ActivePipeline { queue, in_flight: count, completed: Vec::new() });
        PipelineIndex(index)
    }

    /// Whether the pipeline still collects results.
    pub(crate) fn is_wanted(&self, index: PipelineIndex) -> bool {
        self.pipelines
            .get(index.0)
            .is_some_and(|pipe| !pipe.queue.is_dropped.load(Ordering::Relaxed))
    }

    /// Buffers the result of an operation until the next `deliver`.
    pub(crate) fn end(
        &mut self,
        index: PipelineIndex,
        tag: u64,
        command: &Command,
        outcome: Option<SessionCallOutcome>,
    ) {
        let pipe = self
            .pipelines
            .get_mut(index.0)
            .expect("a pipeline with operations in flight is registered");
        if pipe.completed.is_empty() {
            self.touched.push(index.0);
        }
        pipe.in_flight -= 1;
        match result_of(command, outcome) {
            Err(error) if error.is_oversized() => {
                // The pipeline's next poll starts the fallback.
                pipe.queue.lock().oversized.push((tag, command.clone(), error))
            }
            result => pipe.completed.push((tag, result)),
        }
    }

    /// Delivers all buffered results to their pipelines.
    pub(crate) fn deliver(&mut self) {
        for index in self.touched.drain(..) {
            let Some(pipe) = self.pipelines.get_mut(index) else { continue };
            pipe.queue.deliver(&mut pipe.completed);
            if pipe.in_flight == 0 {
                self.pipelines.remove(index);
            }
        }
    }
}
