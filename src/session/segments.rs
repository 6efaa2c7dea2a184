//! Divides a large transaction into the requests that stage it (rule 61).
//!
//! ```text
//!   transaction --> key set --> segment: some keys, with all of their steps --> pieces
//! ```
//!
//! Invariant: a key belongs to one segment, so no segment waits for the locks of an earlier one.

use std::collections::BTreeMap;

use tandem_protocol::limits::INLINE_BYTES_MIN;
use tandem_protocol::message::{
    Batch, Condition, Requirement, Reservation, ReservationUse, Step, StepAction,
};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::types::{Key, KeySet};

/// The size at which a segment or a piece ends.
#[derive(Clone, Copy, Debug)]
pub struct SegmentLimits {
    pub operations: usize,
    pub bytes: usize,
    /// A longer payload is sent in further steps of at most half a piece (rule 63).
    pub payload_bytes: usize,
}

impl SegmentLimits {
    /// A primary takes the latches of a segment in one turn, which should last about a millisecond.
    pub const USUAL: SegmentLimits = SegmentLimits {
        operations: 2_048,
        bytes: 512 << 10,
        payload_bytes: INLINE_BYTES_MIN as usize,
    };

    fn is_reached(self, operations: usize, bytes: usize) -> bool {
        operations >= self.operations || bytes >= self.bytes
    }
}

/// The uploads of a `Stage`, and its own batch.
#[derive(Debug, Default, PartialEq)]
pub struct Segment {
    pub pieces: Vec<Vec<Step>>,
    pub batch: Batch,
}

/// What must be in one segment: a key with all keys that it exchanges collections with, or the
/// messages, which keep their order.
#[derive(Clone, Eq, PartialEq, Ord, PartialOrd)]
enum Group {
    Keys(Key),
    Messages,
}

enum Item {
    Condition(Condition),
    Step(Step),
}

/// The segments of each key set. A reservation among the conditions is repeated in each segment.
#[must_use]
pub fn split(
    transaction: Batch,
    partitioner: Partitioner,
    limits: SegmentLimits,
) -> BTreeMap<KeySet, Vec<Segment>> {
    let groups = MoveGroups::of(&transaction.steps);
    let mut reservations = BTreeMap::new();
    let mut items = BTreeMap::<KeySet, Vec<(Group, Item)>>::new();
    for condition in transaction.conditions {
        let set = partitioner.key_set(&condition.key);
        if let Requirement::Reserved(reservation, _) = condition.requires {
            reservations.insert(set, reservation);
        } else {
            let group = Group::Keys(groups.leader(&condition.key).clone());
            items.entry(set).or_default().push((group, Item::Condition(condition)));
        }
    }
    for step in transaction.steps {
        let group = match step.action {
            StepAction::Publish { .. } => Group::Messages,
            _ => Group::Keys(groups.leader(&step.key).clone()),
        };
        items.entry(partitioner.key_set(&step.key)).or_default().push((group, Item::Step(step)));
    }
    let segments_of =
        |(set, items)| (set, segments(items, reservations.get(&set).copied(), limits));
    items.into_iter().map(segments_of).collect()
}

fn segments(
    mut items: Vec<(Group, Item)>,
    reservation: Option<Reservation>,
    limits: SegmentLimits,
) -> Vec<Segment> {
    items.sort_by(|one, other| one.0.cmp(&other.0));
    let (mut segments, mut batch, mut bytes) = (Vec::new(), Batch::default(), 0);
    let mut items = items.into_iter().peekable();
    while let Some((group, item)) = items.next() {
        // Messages conflict with no reservation. The lock on a key takes over from its reservation,
        // which can therefore end with the last segment of keys.
        if let (true, Some(reservation), Group::Keys(key)) = (batch.is_empty(), reservation, &group)
        {
            let requires = Requirement::Reserved(reservation, ReservationUse::Keep);
            batch.conditions.push(Condition { key: key.clone(), requires });
        }
        match item {
            Item::Condition(condition) => {
                bytes += condition.bytes();
                batch.conditions.push(condition);
            }
            Item::Step(step) => {
                bytes += step.bytes();
                batch.steps.push(step);
            }
        }
        let is_full = limits.is_reached(batch.conditions.len() + batch.steps.len(), bytes);
        if items.peek().is_none_or(|(next, _)| is_full && *next != group) {
            segments.push(Segment::of(std::mem::take(&mut batch), limits));
            bytes = 0;
        }
    }
    let mut marks = segments.iter_mut().rev().filter_map(|it| it.batch.conditions.first_mut());
    if let Some(Condition { requires: Requirement::Reserved(_, usage), .. }) = marks.next() {
        *usage = ReservationUse::End;
    }
    segments
}

impl Segment {
    /// The batch keeps the last steps, unless they fill a piece or extend a payload.
    fn of(Batch { conditions, steps }: Batch, limits: SegmentLimits) -> Segment {
        let (mut pieces, mut piece, mut bytes) = (Vec::new(), Vec::new(), 0);
        for step in steps.into_iter().flat_map(|step| with_extensions(step, limits)) {
            // The largest step fits in a request only on its own.
            if step.bytes() >= limits.bytes && !piece.is_empty() {
                pieces.push(std::mem::take(&mut piece));
            }
            bytes += step.bytes();
            piece.push(step);
            if limits.is_reached(piece.len(), bytes) {
                pieces.push(std::mem::take(&mut piece));
                bytes = 0;
            }
        }
        if let Some(last) =
            piece.iter().rposition(|step| matches!(step.action, StepAction::Extend(_)))
        {
            pieces.push(piece.drain(..=last).collect());
        }
        Segment { pieces, batch: Batch { conditions, steps: piece } }
    }
}

/// The step, with a long payload moved to further steps.
fn with_extensions(mut step: Step, limits: SegmentLimits) -> impl Iterator<Item = Step> {
    let size = (limits.bytes / 2).max(1);
    // Only the size of a request limits an operation.
    let is_operation = matches!(step.action, StepAction::Collection(_));
    let bytes_max = if is_operation { size } else { limits.payload_bytes };
    let payload = step.action.payload().filter(|payload| payload.len() > bytes_max);
    let (payload, key) = (payload.map(std::mem::take).unwrap_or_default(), step.key.clone());
    let extensions = (0..payload.len()).step_by(size).map(move |start| Step {
        key: key.clone(),
        action: StepAction::Extend(payload.slice(start..payload.len().min(start + size))),
    });
    std::iter::once(step).chain(extensions)
}

/// A union-find structure of the keys between which collections move.
struct MoveGroups {
    parents: BTreeMap<Key, Key>,
}

impl MoveGroups {
    fn of(steps: &[Step]) -> MoveGroups {
        let mut groups = MoveGroups { parents: BTreeMap::new() };
        let mut sizes = BTreeMap::<Key, usize>::new();
        for pair in steps.windows(2).filter(|pair| pair[0].action == StepAction::MoveOut) {
            let mut leaders = [&pair[0], &pair[1]].map(|step| {
                let leader = groups.leader(&step.key);
                (sizes.get(leader).copied().unwrap_or(1), leader.clone())
            });
            leaders.sort();
            let [(smaller_size, smaller), (larger_size, larger)] = leaders;
            if smaller != larger {
                sizes.insert(larger.clone(), smaller_size + larger_size);
                groups.parents.insert(smaller, larger);
            }
        }
        groups
    }

    fn leader<'a>(&'a self, mut key: &'a Key) -> &'a Key {
        while let Some(parent) = self.parents.get(key) {
            key = parent;
        }
        key
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a key is in one segment with all of its steps in order, and with its moves.
    //! Method: interleaved steps in one key set, with limits of two operations.

    use super::*;

    #[test]
    fn a_key_and_its_moves_stay_in_one_segment() {
        let step = |key: &'static str, action| Step { key: key.into(), action };
        let steps = vec![
            Step::publish("b".into(), "1".into()),
            step("a", StepAction::Get),
            step("b", StepAction::Get),
            step("a", StepAction::MoveOut),
            step("z", StepAction::MoveIn),
            step("b", StepAction::Stat),
            step("a", StepAction::Stat),
            Step::publish("a".into(), "2".into()),
        ];
        let transaction = Batch { conditions: Vec::new(), steps: steps.clone() };
        let limits = SegmentLimits { operations: 2, ..SegmentLimits::USUAL };
        let segments =
            split(transaction, 1.into(), limits).remove(&KeySet(0)).expect("one key set");
        let indexes = |segment: &Segment| {
            let all = segment.pieces.iter().flatten().chain(&segment.batch.steps);
            Vec::from_iter(all.filter_map(|step| steps.iter().position(|it| it == step)))
        };
        assert_eq!(
            Vec::from_iter(segments.iter().map(indexes)),
            [vec![2, 5], vec![1, 3, 4, 6], vec![0, 7]]
        );
        assert!(segments.iter().flat_map(|it| &it.pieces).all(|piece| piece.len() == 2));
    }
}
