//! The time ranges of a run that the archive can restore, and the gaps between them.

use std::ops::Range;

use tandem_protocol::time::{Span, Time};
use tandem_sim::rng::Rng;

use super::limits::HistoryLosses;

const MILLISECOND: Span = Span::from_millis(1);

pub struct Coverage {
    run: Range<Time>,
    /// Disjoint, sorted and within `run`.
    covered: Vec<Range<Time>>,
    /// The starts of the segments that began during the run.
    starts: Vec<Time>,
}

impl Coverage {
    /// `spans` are those of the archive's segments, which may overlap.
    pub fn new(mut spans: Vec<Range<Time>>, run: Range<Time>) -> Coverage {
        spans.sort_by_key(|it| it.start);
        let starts = spans.iter().map(|it| it.start).filter(|it| run.contains(it)).collect();
        let mut covered: Vec<Range<Time>> = Vec::new();
        let clipped = spans.into_iter().map(|it| it.start.max(run.start)..it.end.min(run.end));
        for span in clipped.filter(|it| !it.is_empty()) {
            match covered.last_mut() {
                Some(last) if span.start <= last.end + MILLISECOND => {
                    last.end = last.end.max(span.end)
                }
                _ => covered.push(span),
            }
        }
        Coverage { run, covered, starts }
    }

    pub fn gaps(&self) -> Vec<Range<Time>> {
        let starts = [self.run.start].into_iter().chain(self.covered.iter().map(|it| it.end));
        let ends = self.covered.iter().map(|it| it.start).chain([self.run.end]);
        starts.zip(ends).map(|(start, end)| start..end).filter(|it| !it.is_empty()).collect()
    }

    /// The gaps that no documented limit explains.
    pub fn check(&self, losses: &HistoryLosses) -> Vec<String> {
        let is_wrong = |gap: &Range<Time>| !losses.during(gap);
        let describe = |gap: Range<Time>| {
            let [start, end] = [gap.start, gap.end].map(|it| it.since(self.run.start).as_millis());
            format!("it has a gap from {start} to {end} ms of the run that no limit explains")
        };
        self.gaps().into_iter().filter(is_wrong).map(describe).collect()
    }

    /// A random restorable time, if there is any. One in four is the start of a segment, where the
    /// base backup meets the log.
    pub fn draw(&self, rng: &mut Rng) -> Option<Time> {
        if !self.starts.is_empty() && rng.below(4) == 0 {
            return Some(self.starts[rng.below(self.starts.len() as u64) as usize]);
        }
        let lengths: Vec<u64> = self.covered.iter().map(|it| it.end.since(it.start).0).collect();
        let span = (!lengths.is_empty()).then(|| &self.covered[rng.weighted(&lengths)])?;
        Some(span.start + Span(rng.below(span.end.since(span.start).0)))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: every gap fails unless history was lost during it, and only covered times are drawn.
    //! Method: a run from 100 to 900 ms, and segments with and without gaps.

    use super::*;
    use crate::audit::fixture::at;

    fn coverage(spans: &[(u64, u64)]) -> Coverage {
        Coverage::new(spans.iter().map(|it| at(it.0)..at(it.1)).collect(), at(100)..at(900))
    }

    #[test]
    fn a_gap_fails_unless_history_was_lost() {
        let losses = HistoryLosses(vec![at(420)..at(430), at(880)..at(890)]);
        let failures = |spans: &[(u64, u64)]| coverage(spans).check(&losses).len();
        assert_eq!(failures(&[(0, 300), (250, 1_000)]), 0);
        assert_eq!(failures(&[(0, 400), (500, 1_000)]), 0);
        assert_eq!(failures(&[(0, 200), (300, 1_000)]), 1);
        assert_eq!(failures(&[(200, 1_000)]), 1);
        assert_eq!(failures(&[(0, 800), (950, 1_000)]), 0);
        assert_eq!(failures(&[(0, 895)]), 1);
    }

    #[test]
    fn restore_times_are_drawn_from_all_covered_periods() {
        let (mut rng, two) = (Rng::new(1), coverage(&[(0, 200), (800, 1_000)]));
        let times: Vec<Time> = (0..100).filter_map(|_| two.draw(&mut rng)).collect();
        let count = |from, to| times.iter().filter(|it| (at(from)..at(to)).contains(it)).count();
        assert_eq!(count(100, 200) + count(800, 900), 100);
        assert!(count(100, 200) > 20 && count(800, 900) > 20);
        assert_eq!(coverage(&[]).draw(&mut rng), None);
    }
}
