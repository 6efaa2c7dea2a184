//! The inputs that a link brings in one turn: prefetched first, then handled key set by key set.
//!
//! Replicas and records are larger than the processor's caches. If inputs were handled one after
//! the other, each would wait for memory several times. Prefetching lets all of them wait at once,
//! and the inputs of one key set are handled in a row. Inputs of different key sets need no order.
//!
//! A turn ends after a millisecond, even if it has inputs left. Otherwise a few expensive requests
//! could delay heartbeats and other clients.

use std::hint::black_box;

use tandem_os::clock;
use tandem_protocol::message::{Command, PeerMessage};
use tandem_protocol::placement::Spread;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Op, Origin};
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::Worker;

use super::shell::ServerShell;
use super::worker::Driver;

/// How many of the writes that one message commits are prefetched. A message that commits more is a
/// long batch anyway.
const WRITES_MAX: usize = 8;

/// A turn ends after the input with which it has lasted this long.
const LASTS_MAX: Span = Span::from_millis(1);

/// A turn also ends after a single input that takes this long, such as a page of a scan: other
/// requests wait for it at each of their steps, and a write has four.
const INPUT_LASTS_MAX: Span = Span::from_micros(100);

/// The inputs of a turn.
#[derive(Default)]
pub struct Turn {
    /// In the order of arrival; none once an input is handed over.
    inputs: Vec<Option<WorkerInput>>,
    /// The order in which they are handed over.
    places: Vec<Place>,
}

/// The position of an input in its turn: row, key set and index, packed into one number because
/// that is sorted faster.
///
/// The inputs of each key set are grouped and keep their order. An input without a key set is a row
/// of its own: no other input moves past it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
struct Place(u64);

impl Place {
    const INDEX_BITS: u32 = 23;
    const SET_BITS: u32 = 17;

    fn new(row: usize, set: Option<KeySet>, index: usize) -> Place {
        let set = set.map_or(0, |set| u64::from(set.0) + 1);
        assert!(index >> Place::INDEX_BITS == 0, "a turn has fewer inputs");
        let row = (row as u64) << (Place::SET_BITS + Place::INDEX_BITS);
        Place(row | set << Place::INDEX_BITS | index as u64)
    }

    fn index(self) -> usize {
        (self.0 & ((1 << Place::INDEX_BITS) - 1)) as usize
    }

    fn set(self) -> Option<KeySet> {
        let set = self.0 >> Place::INDEX_BITS & ((1 << Place::SET_BITS) - 1);
        u16::try_from(set.checked_sub(1)?).ok().map(KeySet)
    }
}

impl Turn {
    pub fn push(&mut self, input: WorkerInput) {
        self.inputs.push(Some(input));
    }

    /// Whether something waits to be handed over.
    pub fn is_behind(&self) -> bool {
        !self.inputs.is_empty()
    }

    /// Hands the inputs to the driver, as many as there is time for.
    pub fn hand_over(&mut self, driver: &Driver) {
        let begun = clock::now();
        driver.with(|machine, shell| {
            self.sort(machine.view().spread());
            if self.inputs.len() > 1 {
                look_over(machine, shell, self.in_order());
            }
        });
        let mut last = begun;
        for place in self.places.drain(..) {
            if let Some(input) = self.inputs[place.index()].take() {
                if let (Some(set), WorkerInput::Request { request, .. }) = (place.set(), &input) {
                    driver.with(|_, shell| shell.load.add(set, 1, request.command.bytes()));
                }
                driver.input(input);
            }
            let now = driver.now();
            if now.since(begun) >= LASTS_MAX || now.since(last) >= INPUT_LASTS_MAX {
                break;
            }
            last = now;
        }
        self.inputs.retain(Option::is_some);
        driver.settle();
    }

    fn sort(&mut self, spread: Spread) {
        self.places.clear();
        let mut row = 0;
        for (index, input) in self.inputs.iter().flatten().enumerate() {
            let set = key_set(input, spread);
            row += usize::from(set.is_none());
            self.places.push(Place::new(row, set, index));
            row += usize::from(set.is_none());
        }
        self.places.sort_unstable();
    }

    fn in_order(&self) -> impl Iterator<Item = (Option<KeySet>, &WorkerInput)> {
        let at = |it: &Place| Some((it.set(), self.inputs[it.index()].as_ref()?));
        self.places.iter().filter_map(at)
    }
}

fn key_set(input: &WorkerInput, spread: Spread) -> Option<KeySet> {
    match input {
        WorkerInput::Request { .. } if spread.count == 0 => None,
        WorkerInput::Request { request, .. } => Some(request.command.set_in(spread)),
        WorkerInput::FromPeer { message, .. } => message.set(),
        _ => None,
    }
}

/// Prefetches what the inputs need, and changes nothing.
fn look_over<'a>(
    machine: &'a Worker,
    shell: &ServerShell,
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
    let points = once.filter_map(|set| machine.replica(set)).map(|it| it.prefetch());
    black_box(points.fold(0, u64::wrapping_add));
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
    shell.look_over(&wanted);
}

#[cfg(test)]
mod tests {
    //! Goal: inputs of one key set stay in their order, and no input moves past one that concerns
    //! many key sets.
    //! Method: acknowledgements of several sets around a grant, sorted.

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
        let mut turn = Turn::default();
        for input in [ack(9, 1), ack(2, 7), ack(9, 2), grant(), ack(5, 1), ack(2, 8)] {
            turn.push(input);
        }
        turn.sort(256.into());
        let sorted: Vec<WorkerInput> = turn.in_order().map(|(_, input)| input.clone()).collect();
        assert_eq!(sorted, [ack(2, 7), ack(9, 1), ack(9, 2), grant(), ack(2, 8), ack(5, 1)]);
    }
}
