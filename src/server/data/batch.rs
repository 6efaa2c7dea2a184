//! Batches the inputs from one link: prefetches their data, then handles them grouped by key set.
//!
//! Replicas and records do not fit into the CPU cache, so each input would stall on memory several
//! times. Prefetching overlaps those stalls, and grouping reuses the cached replica. Inputs of
//! different key sets need no order.
//!
//! A batch yields after a millisecond even if inputs are left, so that expensive requests do not
//! delay heartbeats and other clients.

use std::hint::black_box;

use tandem_os::clock;
use tandem_protocol::message::{Command, PeerMessage};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Op, Origin};
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::Worker;

use super::client_usage::ClientSlot;
use super::links::delivery_times::date_deliveries;
use super::request_observer::RequestArrival;
use super::runtime::WorkerRuntime;
use super::thread::WorkerDriver;

/// The limit on prefetched writes among those that one message commits.
const WRITES_MAX: usize = 8;

/// Up to this many small requests form a run, which shares one clock reading before its lookups and
/// one after them. With a reading per input, the clock took 4 % of the time of pipelined gets.
const RUN_MAX: usize = 16;
const SMALL_VALUE_BYTES_MAX: usize = 4 << 10;

/// A batch yields once it has run for this long.
const BATCH_TIME_MAX: Span = Span::from_millis(1);

/// A batch also yields after a single input that takes this long, such as a scan page. Other
/// requests wait for it at each of their steps, and a write has four.
const INPUT_TIME_MAX: Span = Span::from_micros(100);

/// A batch of inputs.
#[derive(Default)]
pub struct InputBatch {
    /// In arrival order. An input is taken out when it is dispatched.
    inputs: Vec<Option<WorkerInput>>,
    /// The dispatch order.
    order: Vec<InputSortKey>,
    arrival: RequestArrival,
    /// The last dispatch has left inputs, which keep their arrival time.
    is_continued: bool,
}

/// The group, key set and index of an input, packed into one integer for fast sorting.
///
/// Sorting is stable within a key set. An input without a key set forms a group of its own, and so
/// is a barrier that no other input moves past.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
struct InputSortKey(u64);

impl InputSortKey {
    const INDEX_BITS: u32 = 23;
    const SET_BITS: u32 = 17;

    fn new(group: usize, set: Option<KeySet>, index: usize) -> InputSortKey {
        let set = set.map_or(0, |set| u64::from(set.0) + 1);
        assert!(index >> InputSortKey::INDEX_BITS == 0, "a turn has fewer inputs");
        let group = (group as u64) << (InputSortKey::SET_BITS + InputSortKey::INDEX_BITS);
        InputSortKey(group | set << InputSortKey::INDEX_BITS | index as u64)
    }

    fn index(self) -> usize {
        (self.0 & ((1 << InputSortKey::INDEX_BITS) - 1)) as usize
    }

    fn set(self) -> Option<KeySet> {
        let set = self.0 >> InputSortKey::INDEX_BITS & ((1 << InputSortKey::SET_BITS) - 1);
        u16::try_from(set.checked_sub(1)?).ok().map(KeySet)
    }
}

impl InputBatch {
    /// A batch for the requests of `client`.
    pub fn of_client(client: ClientSlot) -> InputBatch {
        let arrival = RequestArrival { client, ..RequestArrival::default() };
        InputBatch { arrival, ..InputBatch::default() }
    }

    pub fn push(&mut self, mut input: WorkerInput) {
        if let WorkerInput::Request { request, .. } = &mut input
            && let Command::Batch(command) = &mut request.command
        {
            date_deliveries(&mut command.batch);
        }
        self.inputs.push(Some(input));
    }

    /// Whether inputs are waiting to be dispatched.
    pub fn is_behind(&self) -> bool {
        !self.inputs.is_empty()
    }

    /// Passes inputs to the driver until the time slice ends.
    pub fn dispatch(&mut self, driver: &WorkerDriver) {
        let started = clock::now();
        if !self.is_continued {
            self.arrival.at = started;
        }
        driver.with(|machine, runtime| {
            self.sort(machine.view().spread());
            if self.inputs.len() > 1 {
                prefetch(machine, runtime, self.in_order());
            }
        });
        let mut last = started;
        let mut rest = &self.order[..];
        while !rest.is_empty() {
            let is_small =
                |key: &&InputSortKey| self.inputs[key.index()].as_ref().is_some_and(is_small);
            let count = rest.iter().take(RUN_MAX).take_while(is_small).count().max(1);
            let run;
            (run, rest) = rest.split_at(count);
            driver.with(|_, runtime| run.iter().for_each(|&key| self.observe(runtime, key)));
            driver.inputs(run.iter().filter_map(|key| self.inputs[key.index()].take()));
            let now = driver.now();
            let run_time_max = Span(INPUT_TIME_MAX.0 * count as u64);
            if now.since(started) >= BATCH_TIME_MAX || now.since(last) >= run_time_max {
                break;
            }
            last = now;
        }
        self.inputs.retain(Option::is_some);
        self.is_continued = self.is_behind();
        driver.settle();
    }

    /// Records a request in the statistics.
    fn observe(&self, runtime: &mut WorkerRuntime, key: InputSortKey) {
        let Some(WorkerInput::Request { handle, request }) = &self.inputs[key.index()] else {
            return;
        };
        runtime.observer.on_dispatch(self.arrival, *handle, key.set(), &request.command);
        if let Some(set) = key.set() {
            runtime.load.add(set, 1, request.command.bytes());
        }
    }

    fn sort(&mut self, partitioner: Partitioner) {
        self.order.clear();
        let mut group = 0;
        for (index, input) in self.inputs.iter().flatten().enumerate() {
            let set = key_set(input, partitioner);
            group += usize::from(set.is_none());
            self.order.push(InputSortKey::new(group, set, index));
            group += usize::from(set.is_none());
        }
        self.order.sort_unstable();
    }

    fn in_order(&self) -> impl Iterator<Item = (Option<KeySet>, &WorkerInput)> {
        let at = |it: &InputSortKey| Some((it.set(), self.inputs[it.index()].as_ref()?));
        self.order.iter().filter_map(at)
    }
}

/// Whether `input` is a plain read or a small write, which takes a few microseconds.
fn is_small(input: &WorkerInput) -> bool {
    let WorkerInput::Request { request, .. } = input else { return false };
    match &request.command {
        Command::Get { .. } => true,
        Command::Put { value, .. } => value.len() <= SMALL_VALUE_BYTES_MAX,
        _ => false,
    }
}

fn key_set(input: &WorkerInput, partitioner: Partitioner) -> Option<KeySet> {
    match input {
        WorkerInput::Request { .. } if partitioner.count == 0 => None,
        WorkerInput::Request { request, .. } => Some(request.command.set_in(partitioner)),
        WorkerInput::FromPeer { message, .. } => message.set(),
        _ => None,
    }
}

/// Loads the data that the inputs need into the CPU cache.
fn prefetch<'a>(
    machine: &'a Worker,
    runtime: &WorkerRuntime,
    inputs: impl Iterator<Item = (Option<KeySet>, &'a WorkerInput)>,
) {
    let mut wanted: Vec<(KeySet, &[u8])> = Vec::with_capacity(inputs.size_hint().1.unwrap_or(0));
    let mut committing: Vec<(KeySet, Op)> = Vec::new();
    let mut origins: Vec<(KeySet, &Origin)> = Vec::new();
    for (set, input) in inputs {
        match (set, input) {
            // A plain write reads no record before it commits.
            (Some(set), WorkerInput::Request { request, .. }) => match &request.command {
                Command::Put { .. } | Command::PutWithTtl { .. } => {
                    origins.extend(request.origin.iter().map(|origin| (set, origin)));
                }
                other => wanted.extend(other.key().map(|key| (set, &key[..]))),
            },
            (
                Some(set),
                WorkerInput::FromPeer {
                    message:
                        PeerMessage::Prepare { commit: through, .. }
                        | PeerMessage::Ack { accepted: through, .. },
                    ..
                },
            ) => committing.push((set, *through)),
            _ => {}
        }
    }
    let asked = wanted.iter().map(|&(set, _)| set).chain(origins.iter().map(|&(set, _)| set));
    let all = asked.chain(committing.iter().map(|&(set, _)| set));
    // The inputs of a key set are adjacent, so its replica is read once.
    let mut last = None;
    let once = all.filter(|&set| last.replace(set) != Some(set));
    let fields = once.filter_map(|set| machine.replica(set)).map(|it| it.prefetch());
    black_box(fields.fold(0, u64::wrapping_add));
    for (set, through) in committing {
        let Some(replica) = machine.replica(set) else { continue };
        let writes = replica.log().window().take(WRITES_MAX);
        for write in writes.take_while(|it| it.op <= through) {
            wanted.push((set, &write.key[..]));
            origins.extend(write.origin.iter().map(|origin| (set, origin)));
        }
    }
    let records = origins
        .iter()
        .filter_map(|&(set, it)| Some(machine.replica(set)?.dedup().touch(it.session)));
    black_box(records.fold(0, u64::wrapping_add));
    runtime.engine.prefetch(&wanted);
}

#[cfg(test)]
mod tests {
    //! Goal: the inputs of one key set keep their order, and no input moves past a barrier.
    //! Method: sort acknowledgements of several key sets around a lease grant.

    use tandem_protocol::time::Time;
    use tandem_protocol::types::{Epoch, LinkId};

    use super::*;

    fn ack(set: u16, op: u64) -> WorkerInput {
        let (set, accepted) = (KeySet(set), Op(op));
        let message = PeerMessage::Ack { set, epoch: Epoch(1), accepted, sent: Time(0) };
        WorkerInput::FromPeer { link: LinkId(1), message }
    }

    fn grant() -> WorkerInput {
        let message = PeerMessage::Grant { number: 1, sent: Time(0), sets: Vec::new() };
        WorkerInput::FromPeer { link: LinkId(1), message }
    }

    #[test]
    fn inputs_are_grouped_by_key_set_and_keep_their_order() {
        let mut batch = InputBatch::default();
        for input in [ack(9, 1), ack(2, 7), ack(9, 2), grant(), ack(5, 1), ack(2, 8)] {
            batch.push(input);
        }
        batch.sort(256.into());
        let sorted: Vec<WorkerInput> = batch.in_order().map(|(_, input)| input.clone()).collect();
        assert_eq!(sorted, [ack(2, 7), ack(9, 1), ack(9, 2), grant(), ack(2, 8), ack(5, 1)]);
    }
}
