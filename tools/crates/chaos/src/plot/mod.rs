//! Plots a run as one SVG page with a common time axis.
//!
//! ```text
//!   title, verdict, headline numbers
//!   faults        one row per kind, one bar per fault
//!   operations    reads and writes per second; failures below the line
//!   latency       median and p99, logarithmic
//!   key sets      one row each; longer write outages are darker
//!   servers       state, number of primaries, recovery steps
//!   the longest outage by kind of fault, compared with the grace period
//! ```

mod charts;
mod lanes;

use tandem_local::svg::{Font, Page, Rect};
use tandem_protocol::time::Time;

use crate::analysis::{Analysis, longest};
use crate::nemesis::FaultKind;
use crate::run::RunTrace;
use crate::summary::{RunSummary, seconds};

const WIDTH: f64 = 1_600.0;
const LEFT: f64 = 150.0;
const RIGHT: f64 = 1_560.0;

const INK: &str = "#1f2933";
const SOFT: &str = "#66758a";
const GRID: &str = "#e3e8ef";
const PAPER: &str = "#fbfcfe";
const GOOD: &str = "#1a9c5b";
const BAD: &str = "#d13438";

const TITLE: Font = Font::new(26.0, INK).bold();
const HEAD: Font = Font::new(13.0, INK).bold();
const SMALL: Font = Font::new(11.0, SOFT);

/// The page being drawn, and the run that it shows.
struct Plot<'a> {
    page: Page,
    trace: &'a RunTrace,
    analysis: &'a Analysis,
    /// The bottom edge of everything drawn so far.
    y: f64,
}

/// Draws a run.
pub fn draw(trace: &RunTrace, analysis: &Analysis, summary: &RunSummary) -> String {
    let mut plot = Plot { page: Page::default(), trace, analysis, y: 0.0 };
    plot.header(summary);
    plot.faults();
    plot.operations();
    plot.latency();
    plot.key_sets();
    plot.servers();
    plot.axis();
    plot.outages();
    let height = plot.y + 30.0;
    plot.page.finish(WIDTH, height, PAPER)
}

impl Plot<'_> {
    /// The position of `at` on the axis.
    fn x(&self, at: Time) -> f64 {
        let total = self.trace.end.since(self.trace.begin).0.max(1) as f64;
        let part = at.since(self.trace.begin).0 as f64 / total;
        LEFT + part.min(1.0) * (RIGHT - LEFT)
    }

    /// Begins the next panel: its name, its height, and the grid lines of the time axis.
    fn panel(&mut self, name: &str, note: &str, height: f64) -> Rect {
        self.page.text(LEFT, self.y + 14.0, HEAD, name);
        let indent = LEFT + 9.0 * name.len() as f64 + 14.0;
        self.page.text(indent, self.y + 14.0, SMALL, note);
        let rect = Rect { x: LEFT, y: self.y + 24.0, width: RIGHT - LEFT, height };
        self.page.rect(rect, "#ffffff", 1.0, 4.0, "");
        for (at, _) in self.ticks() {
            let x = self.x(at);
            self.page.line((x, rect.y), (x, rect.y + height), GRID, "");
        }
        for at in [self.trace.baseline_end, self.trace.chaos_end] {
            let x = self.x(at);
            self.page.line((x, rect.y), (x, rect.y + height), SOFT, "2 3");
        }
        self.y = rect.y + height + 16.0;
        rect
    }

    /// The labelled times on the axis, in seconds.
    fn ticks(&self) -> Vec<(Time, u64)> {
        let length = self.trace.end.since(self.trace.begin).as_millis() / 1_000;
        let steps = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_800];
        let step = steps.into_iter().find(|it| length / it <= 15).unwrap_or(3_600);
        (0..=length)
            .step_by(step as usize)
            .map(|it| (self.trace.begin + tandem_protocol::time::Span(it * 1_000_000_000), it))
            .collect()
    }

    fn axis(&mut self) {
        let y = self.y;
        for (at, second) in self.ticks() {
            self.page.text(self.x(at), y, SMALL.middle(), &format!("{second} s"));
        }
        self.y += 26.0;
    }

    fn header(&mut self, summary: &RunSummary) {
        self.page.text(40.0, 48.0, TITLE, "Tandem under chaos");
        let (colour, caption) = if summary.passed() {
            (GOOD, "linearizable, nothing lost, all checks passed".to_owned())
        } else {
            let first = summary.broken.first().map_or("", String::as_str);
            (BAD, format!("BROKEN: {}", first.lines().next().unwrap_or_default()))
        };
        let width = 8.0 * caption.chars().count() as f64 + 30.0;
        let chip = Rect { x: 370.0, y: 26.0, width: width.min(1_190.0), height: 30.0 };
        self.page.rect(chip, colour, 1.0, 15.0, "");
        self.page.text(385.0, 46.0, Font::new(14.0, "#ffffff").bold(), &caption);
        let config = summary.config_line();
        self.page.text(40.0, 76.0, Font::new(13.0, SOFT), config);
        let headline_numbers = self.headline_numbers();
        let width = (RIGHT - 40.0) / headline_numbers.len() as f64;
        for (number, (value, caption)) in headline_numbers.iter().enumerate() {
            let x = 40.0 + width * number as f64;
            let card = Rect { x, y: 92.0, width: width - 12.0, height: 58.0 };
            self.page.rect(card, "#ffffff", 1.0, 6.0, "");
            self.page.text(x + 12.0, 120.0, Font::new(21.0, INK).bold(), value);
            self.page.text(x + 12.0, 140.0, SMALL, caption);
        }
        self.y = 172.0;
    }

    fn headline_numbers(&self) -> Vec<(String, &'static str)> {
        let longest = longest(&self.analysis.outages);
        let worst = longest.values().map(|it| it.length()).max().unwrap_or_default();
        let unknown =
            self.trace.samples.iter().filter(|it| it.status == crate::load::OpStatus::Unknown);
        vec![
            (grouped(self.trace.history.operations.len() as u64), "operations judged"),
            (format!("{:.0} /s", self.analysis.baseline_per_s), "done undisturbed"),
            (format!("{:.0} /s", self.analysis.chaos_per_s), "completed under faults"),
            (grouped(unknown.count() as u64), "of unknown outcome"),
            (grouped(self.trace.faults.len() as u64), "faults"),
            (grouped(self.trace.recoveries.len() as u64), "recoveries of servers"),
            (format!("{:.1} s", seconds(worst)), "longest pause of a key set"),
            (format!("{:.1} s", seconds(self.trace.grace)), "grace"),
        ]
    }
}

/// Formats a number with thousands separators.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut caption = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            caption.push('\u{202f}');
        }
        caption.push(digit);
    }
    caption
}

/// The colour of a kind of fault.
fn colour(kind: FaultKind) -> &'static str {
    match kind {
        FaultKind::Cut => "#4c78d8",
        FaultKind::Flap => "#7a9be6",
        FaultKind::Isolate => "#2f4fb0",
        FaultKind::Loss => "#8a63d2",
        FaultKind::Delay => "#b08be8",
        FaultKind::Duplicate => "#c774b6",
        FaultKind::Corrupt => "#a8418f",
        FaultKind::Rate => "#6b7fa8",
        FaultKind::Kill => "#d13438",
        FaultKind::Pause => "#e8843c",
        FaultKind::KillMeta => "#93212d",
        FaultKind::PauseMeta => "#c9653a",
        FaultKind::Restart => "#2a9d8f",
        FaultKind::Floor => "#4f8a3c",
        FaultKind::Drain | FaultKind::Join | FaultKind::Copies | FaultKind::Rebalance => "#7fb069",
        FaultKind::Disk | FaultKind::MetaDisk => "#8c5a2b",
        FaultKind::Storm => "#333d4d",
        FaultKind::Power => "#111111",
    }
}

#[cfg(test)]
mod tests {
    //! Goal: large numbers get thousands separators.
    //! Method: numbers of several lengths.

    use super::*;

    #[test]
    fn thousands_are_separated() {
        assert_eq!(grouped(7), "7");
        assert_eq!(grouped(1_234), "1\u{202f}234");
        assert_eq!(grouped(1_234_567), "1\u{202f}234\u{202f}567");
    }
}
