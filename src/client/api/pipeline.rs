//! Many operations in flight from one task, at the least cost.
//!
//! ```text
//!   submit, submit, ... --> gathered --one Command::Begin--> the client's loop
//!   poll_done <-- all that ended <--one lock and one wake a turn-- Pipes::land
//! ```
//!
//! An operation that is awaited by itself costs a channel of its own and a wake-up. A pipeline
//! submits all operations that have gathered at once, and takes back all results at once.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use slab::Slab;
use tandem_os::clock;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::Time;

use super::answers::result_of;
use super::error::Result;
use super::handle::Session;

/// A completed command of a `CommandPipeline`: its tag and its result.
pub type Completion = (u64, Result<Reply>);

/// The implementation of [`Pipeline`](crate::Pipeline), on typed commands and replies.
pub struct CommandPipeline {
    session: Session,
    landing: Arc<Landing>,
    gathered: Vec<Submitted>,
    in_flight: usize,
}

impl CommandPipeline {
    pub(crate) fn new(session: Session) -> CommandPipeline {
        CommandPipeline { session, landing: Arc::default(), gathered: Vec::new(), in_flight: 0 }
    }

    /// Records when each result arrives, for `next_timed_batch`.
    pub(crate) fn with_times(self) -> CommandPipeline {
        self.landing.lock().times = Some(VecDeque::new());
        self
    }

    /// Like `next_batch`, with the time at which the client's loop received each result. That time
    /// does not depend on when the caller asks. The pipeline must be `with_times`.
    pub(crate) async fn next_timed_batch(&mut self) -> Vec<(Time, Completion)> {
        let mut ended = Vec::new();
        self.next_batch(&mut ended).await;
        let mut landed = self.landing.lock();
        let times = landed.times.as_mut().expect("the pipeline records times");
        times.drain(..ended.len()).zip(ended).collect()
    }

    /// Queues a command. Its result is returned with `tag`.
    #[inline]
    pub fn submit(&mut self, command: Command, tag: u64) {
        self.gathered.push(Submitted { tag, command });
        self.in_flight += 1;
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
        let mut landed = self.landing.lock();
        if landed.ended.is_empty() {
            match &mut landed.waker {
                Some(waker) => waker.clone_from(context.waker()),
                None => landed.waker = Some(context.waker().clone()),
            }
            return Poll::Pending;
        }
        self.in_flight -= landed.ended.len();
        if into.is_empty() {
            std::mem::swap(into, &mut landed.ended);
        } else {
            into.append(&mut landed.ended);
        }
        Poll::Ready(())
    }

    fn flush(&mut self) {
        if self.gathered.is_empty() {
            return;
        }
        let spare = Vec::with_capacity(self.gathered.len());
        let operations = std::mem::replace(&mut self.gathered, spare);
        self.session.begin_all(Batch { landing: self.landing.clone(), operations });
    }
}

impl Drop for CommandPipeline {
    fn drop(&mut self) {
        self.landing.is_left.store(true, Ordering::Relaxed);
    }
}

/// Where the results of a pipeline's operations wait until the pipeline takes them.
#[derive(Debug, Default)]
pub(crate) struct Landing {
    landed: Mutex<Landed>,
    /// The pipeline was dropped, and takes no more results.
    is_left: AtomicBool,
    /// The place at which the loop may keep this pipeline. Only the loop uses it.
    place: AtomicUsize,
}

#[derive(Debug, Default)]
struct Landed {
    ended: Vec<Completion>,
    /// When each result arrived, if the pipeline asks for that.
    times: Option<VecDeque<Time>>,
    waker: Option<Waker>,
}

impl Landing {
    fn lock(&self) -> MutexGuard<'_, Landed> {
        self.landed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves the results out of `ended`, and wakes the pipeline.
    fn land(&self, ended: &mut Vec<Completion>) {
        let mut landed = self.lock();
        if let Some(times) = &mut landed.times {
            times.extend(std::iter::repeat_n(clock::now(), ended.len()));
        }
        if landed.ended.is_empty() {
            std::mem::swap(&mut landed.ended, ended);
        } else {
            landed.ended.append(ended);
        }
        let waker = landed.waker.take();
        drop(landed);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// An operation of a pipeline.
pub(crate) struct Submitted {
    pub(crate) tag: u64,
    pub(crate) command: Command,
}

/// Operations on their way to the loop. If they never arrive, they end as closed.
pub(crate) struct Batch {
    landing: Arc<Landing>,
    operations: Vec<Submitted>,
}

impl Batch {
    pub(crate) fn len(&self) -> usize {
        self.operations.len()
    }

    pub(crate) fn open(mut self) -> (Arc<Landing>, Vec<Submitted>) {
        (self.landing.clone(), std::mem::take(&mut self.operations))
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        if !self.operations.is_empty() {
            let unread = self.operations.drain(..);
            let mut ended = unread.map(|it| (it.tag, result_of(&it.command, None))).collect();
            self.landing.land(&mut ended);
        }
    }
}

/// Where the loop keeps a pipeline that has operations in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PipePlace(usize);

/// The pipelines that have operations in flight, on the loop's side.
#[derive(Debug, Default)]
pub(crate) struct Pipes {
    pipes: Slab<Pipe>,
    /// The places of pipelines with new results.
    touched: Vec<usize>,
}

#[derive(Debug)]
struct Pipe {
    landing: Arc<Landing>,
    in_flight: usize,
    ended: Vec<Completion>,
}

impl Pipes {
    /// Registers `count` operations of a pipeline, and returns the pipeline's place.
    pub(crate) fn join(&mut self, landing: Arc<Landing>, count: usize) -> PipePlace {
        let place = landing.place.load(Ordering::Relaxed);
        if let Some(pipe) = self.pipes.get_mut(place)
            && Arc::ptr_eq(&pipe.landing, &landing)
        {
            pipe.in_flight += count;
            return PipePlace(place);
        }
        let vacant = self.pipes.vacant_entry();
        let place = vacant.key();
        landing.place.store(place, Ordering::Relaxed);
        vacant.insert(Pipe { landing, in_flight: count, ended: Vec::new() });
        PipePlace(place)
    }

    /// Whether the pipeline still takes results.
    pub(crate) fn is_wanted(&self, place: PipePlace) -> bool {
        self.pipes.get(place.0).is_some_and(|pipe| !pipe.landing.is_left.load(Ordering::Relaxed))
    }

    /// Adds the result of an operation. The pipeline receives it with the next `land`.
    pub(crate) fn end(&mut self, place: PipePlace, tag: u64, result: Result<Reply>) {
        let pipe = self.pipes.get_mut(place.0).expect("a pipe stays while it has operations");
        if pipe.ended.is_empty() {
            self.touched.push(place.0);
        }
        pipe.in_flight -= 1;
        pipe.ended.push((tag, result));
    }

    /// Hands all new results to the pipelines.
    pub(crate) fn land(&mut self) {
        for place in self.touched.drain(..) {
            let Some(pipe) = self.pipes.get_mut(place) else { continue };
            pipe.landing.land(&mut pipe.ended);
            if pipe.in_flight == 0 {
                self.pipes.remove(place);
            }
        }
    }
}
