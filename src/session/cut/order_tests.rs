//! Goal: no delay of a request or a reply yields a cut that reverses two writes, and an unavailable
//! key set does not prolong the holds of the others.
//! Method: two key sets, with replies and bounds by hand.

use tandem_protocol::message::Command;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Op;

use super::*;

fn at(ms: u64) -> Time {
    Time(0) + Span::from_millis(ms)
}

fn revision(op: u64) -> Revision {
    Revision { op: Op(op), ..Revision::default() }
}

fn entry(set: u16, op: u64) -> SetRevision {
    SetRevision { set: KeySet(set), revision: revision(op) }
}

fn cut(ops: [u64; 2]) -> Cut {
    ops.map(revision).into_iter().collect()
}

/// The key set and the hold of each query; no hold for a plain read.
fn queries(reader: &mut CommitPointReader) -> Vec<(u16, Option<u32>)> {
    let describe = |(set, command): (KeySet, Command)| match command {
        Command::HoldCommits { hold_ms, .. } => (set.0, Some(hold_ms)),
        _ => (set.0, None),
    };
    std::iter::from_fn(|| reader.next_query()).map(describe).collect()
}

fn reply(reader: &mut CommitPointReader, ms: u64, set: u16, op: u64) -> Option<RoundOutcome> {
    reader.on_reply(at(ms), KeySet(set), Some(revision(op)));
    reader.poll(at(ms))
}

#[test]
fn a_round_succeeds_only_if_no_commit_point_has_moved() {
    let mut reader = CommitPointReader::new(2, HoldPolicy::ARCHIVE);
    for (ms, hold_ms, second, expected) in [(0, 50, 8, None), (40, 100, 7, Some(cut([7, 3])))] {
        assert!(reader.try_start(at(ms)));
        assert_eq!(queries(&mut reader), [(0, Some(hold_ms)), (1, Some(hold_ms))]);
        reply(&mut reader, ms + 1, 0, 7);
        assert_eq!(queries(&mut reader), [], "no release precedes the last reply");
        reply(&mut reader, ms + 2, 1, 3);
        assert_eq!(queries(&mut reader), [(0, Some(0)), (1, Some(0))]);
        reply(&mut reader, ms + 3, 1, 3);
        assert_eq!(reply(&mut reader, ms + 4, 0, second).map(|it| it.instant), Some(expected));
        assert!(!reader.try_start(at(ms + 5)));
    }
}

#[test]
fn an_unavailable_key_set_delays_one_round_only() {
    let mut reader = CommitPointReader::new(2, HoldPolicy::ARCHIVE);
    reader.try_start(at(0));
    queries(&mut reader);
    reply(&mut reader, 1, 0, 7);
    assert_eq!((reader.deadline(), reader.poll(at(50))), (Some(at(50)), None));
    assert_eq!(queries(&mut reader), [(0, Some(0))]);
    assert_eq!(reply(&mut reader, 51, 0, 7).map(|it| it.instant), Some(None));

    assert!(reader.try_start(at(60)));
    assert_eq!(queries(&mut reader), [(0, Some(100))]);
    reply(&mut reader, 61, 0, 9);
    assert_eq!(queries(&mut reader), [(0, Some(0))]);
    // The reply of the earlier round does not count for this one, and its hold is released.
    reply(&mut reader, 62, 1, 3);
    assert_eq!(queries(&mut reader), [(1, Some(0))]);
    reply(&mut reader, 63, 1, 3);
    assert_eq!(reply(&mut reader, 64, 0, 9).map(|it| it.instant), Some(None));
}

#[test]
fn slow_rounds_hold_commits_for_a_tenth_of_the_time() {
    let (mut reader, mut rounds) = (CommitPointReader::new(1, HoldPolicy::ARCHIVE), 0);
    while let Some(ms) = reader.next_start().map(|it| it.0 / 1_000_000).filter(|ms| *ms < 100_000) {
        assert!(reader.try_start(at(ms)));
        for _ in 0..2 {
            queries(&mut reader);
            reply(&mut reader, ms + 20, 0, 1);
        }
        rounds += 1;
    }
    assert!((10_000..=10_270).contains(&(rounds * 20)), "{rounds}");
}

/// The ordered cuts of changes, each given by its entry and its bounds, and of readings, each given
/// by its commit point and the times of its request and its reply.
fn ordered(
    changes: impl IntoIterator<Item = (SetRevision, u64, u64)>,
    readings: &[(SetRevision, u64, u64)],
) -> Vec<Cut> {
    let (mut finder, mut current) =
        (OrderedCutFinder::new(&cut([0, 0]), at(0).into()), cut([0, 0]));
    for (entry, earliest, latest) in changes {
        let bounds = TimeBounds { earliest: at(earliest).into(), latest: at(latest).into() };
        finder.on_change(entry, bounds);
    }
    for &(point, sent, received) in readings {
        finder.on_reading(CommitPointReading {
            point,
            sent_at: at(sent),
            received_at: at(received),
        });
    }
    let apply = |found: OrderedCut| {
        found.advanced.iter().for_each(|it| current[it.set] = it.revision);
        current.clone()
    };
    finder.take_cuts(at(1_000_000)).into_iter().map(apply).collect()
}

#[test]
fn changes_are_separated_only_if_their_bounds_are_disjoint() {
    let marks = [(entry(0, 1), 100, 101), (entry(1, 1), 100, 101)];
    let cuts = |second| ordered([(entry(0, 1), 10, 20), (entry(1, 1), second, 30)], &marks);
    assert_eq!(cuts(20), [cut([0, 0]), cut([1, 0]), cut([1, 1])]);
    assert_eq!(cuts(19), [cut([0, 0]), cut([1, 1])]);
}

#[test]
fn a_hold_separates_overlapping_changes() {
    let changes = [
        (entry(0, 1), 10, 40),
        (entry(1, 1), 11, 41),
        (entry(0, 2), 12, 42),
        (entry(1, 2), 13, 43),
    ];
    let round = |release| {
        let [held, released] = [(15, 20), (release, 25)];
        [held, released]
            .map(|(sent, received)| [0, 1].map(|set| (entry(set, 1), sent, received)))
            .concat()
    };
    assert_eq!(ordered(changes, &round(20)), [cut([0, 0]), cut([1, 1])]);
    assert_eq!(ordered(changes, &round(19)), [cut([0, 0])]);
}

#[test]
fn a_long_backlog_keeps_cuts_throughout() {
    const OPS: u64 = 300_000;
    let changes = (1..=OPS).map(|op| (entry(0, op), op, op + 2));
    let cuts = ordered(changes, &[(entry(1, 0), 400_000, 400_001)]);
    assert!(cuts.len() < OPS as usize / 2 && cuts.last() == Some(&cut([OPS, 0])));
    assert!(cuts.windows(2).all(|it| it[1][KeySet(0)].op.0 - it[0][KeySet(0)].op.0 <= 10));
}
