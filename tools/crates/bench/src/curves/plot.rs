//! Plots the curves: a throughput panel and a memory panel for each axis.

use tandem_local::svg::{Font, Page, Rect};

use super::Point;
use crate::harness::chart::{self, BLUE, GREEN, HEAD, INK, LABEL, ORANGE, PAPER};

const PANEL: f64 = 380.0;
const HEIGHT: f64 = 190.0;
const LEFT: f64 = 70.0;
const TOP: f64 = 80.0;
const ROW: f64 = HEIGHT + 70.0;
const GAP: f64 = 100.0;

/// The radius of a point marker, without which an axis with one point would be blank.
const DOT: f64 = 3.0;

/// The approximate width of a character in a legend.
const CHAR_WIDTH: f64 = 7.0;

const GRID: &str = "#e3e8ef";

/// One data series of a panel.
struct Curve<'a> {
    name: &'a str,
    colour: &'a str,
    values: Vec<f64>,
}

/// Draws the curves.
#[must_use]
pub fn draw(curves: &[(&str, Vec<Point>)]) -> String {
    let mut page = chart::page(
        "Throughput and memory as the work grows",
        "the x axis is logarithmic; the y axis starts at zero",
    );
    let mut top = TOP;
    for (title, points) in curves {
        let values = |of: fn(&Point) -> f64| points.iter().map(of).collect();
        let positions: Vec<u64> = points.iter().map(|it| it.at).collect();
        let rates = [
            Curve { name: "get/s", colour: BLUE, values: values(|it| it.gets) },
            Curve { name: "put/s", colour: ORANGE, values: values(|it| it.puts) },
        ];
        let memory = [Curve {
            name: "MiB in all servers",
            colour: GREEN,
            values: values(|it| it.bytes as f64 / f64::from(1 << 20)),
        }];
        panel(&mut page, (LEFT, top), title, &positions, &rates);
        panel(&mut page, (LEFT + PANEL + GAP, top), title, &positions, &memory);
        top += ROW;
    }
    page.finish(LEFT + 2.0 * PANEL + GAP + 60.0, top, PAPER)
}

fn panel(page: &mut Page, corner: (f64, f64), title: &str, positions: &[u64], lines: &[Curve<'_>]) {
    let (left, top) = (corner.0, corner.1 + 24.0);
    let bottom = top + HEIGHT - 40.0;
    page.text(left, corner.1 + 8.0, HEAD, title);
    let most = lines.iter().flat_map(|it| &it.values).copied().fold(f64::MIN_POSITIVE, f64::max);
    let log = |at: u64| (at.max(1) as f64).ln();
    let (first, last) = (positions.first().copied(), positions.last().copied());
    let (first, last) = (log(first.unwrap_or(1)), log(last.unwrap_or(1)));
    let x = |at: u64| left + PANEL * (log(at) - first) / (last - first).max(f64::MIN_POSITIVE);
    let y = |value: f64| bottom - (bottom - top) * value / most;
    for share in [0.0, 0.5, 1.0] {
        let (value, height) = (most * share, y(most * share));
        page.line((left, height), (left + PANEL, height), GRID, "");
        page.text(left - 6.0, height + 4.0, LABEL.end(), &short(value));
    }
    for &at in positions {
        page.text(x(at), bottom + 16.0, LABEL.middle(), &short(at as f64));
    }
    for line in lines {
        let points: Vec<(f64, f64)> =
            positions.iter().zip(&line.values).map(|(&at, &value)| (x(at), y(value))).collect();
        page.path(&points, line.colour, 2.0);
        for (&(x, y), (&at, &value)) in points.iter().zip(positions.iter().zip(&line.values)) {
            let dot = Rect { x: x - DOT, y: y - DOT, width: 2.0 * DOT, height: 2.0 * DOT };
            let hint = format!("{title} {at}: {value:.0} {}", line.name);
            page.rect(dot, line.colour, 1.0, DOT, &hint);
        }
    }
    legend(page, (left + PANEL, corner.1 + 8.0), lines);
}

/// The names of the lines, side by side, right-aligned to `corner`.
fn legend(page: &mut Page, corner: (f64, f64), lines: &[Curve<'_>]) {
    let (mut right, height) = corner;
    for line in lines.iter().rev() {
        page.note(right, height, Font::new(11.0, INK).end(), line.name);
        let left = right - CHAR_WIDTH * line.name.len() as f64;
        let middle = height - 4.0;
        page.path(&[(left - 26.0, middle), (left - 6.0, middle)], line.colour, 2.0);
        right = left - 44.0;
    }
}

/// Abbreviates a number.
fn short(value: f64) -> String {
    match value {
        it if it >= 1e6 => format!("{:.1} M", it / 1e6),
        it if it >= 1e4 => format!("{:.0} k", it / 1e3),
        it => format!("{it:.0}"),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: every axis has its panels, even with one point.
    //! Method: draw synthetic curves, and search for their text.

    use super::*;

    #[test]
    fn every_axis_is_drawn() {
        let point = |at| Point { at, gets: 1_234_567.0, puts: 20_000.0, bytes: 64 << 20 };
        let text = draw(&[("keys", vec![point(10), point(100)]), ("servers", vec![point(3)])]);
        for title in ["keys", "servers", "1.2 M", "put/s", "MiB in all servers"] {
            assert!(text.contains(title), "{title} is not drawn");
        }
        assert!(!text.contains("NaN") && !text.contains("inf"), "{text}");
    }
}
