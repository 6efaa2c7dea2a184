//! Plots a comparison: one panel per row, one bar per system.

use tandem_local::svg::{Font, Page, Rect};

use super::row::{behind, cell};
use crate::harness::Report;
use crate::harness::chart::{self, BLUE, GREEN, HEAD, INK, LABEL, ORANGE, PAPER};

const WIDTH: f64 = 900.0;
const LEFT: f64 = 190.0;
const BARS: f64 = 560.0;
const BAR: f64 = 17.0;
const GAP: f64 = 16.0;

const TANDEM_OWN: &str = "#8fb8e3";
const LIMIT: &str = "#c5cdd8";

const VALUE: Font = Font::new(11.0, INK);

/// Draws `rows`.
#[must_use]
pub fn draw(rows: &[Report]) -> String {
    let mut page = chart::page(
        "Tandem, its peer and the bare network under the same load",
        "medians; each panel has its own scale; higher throughput and lower latency are better",
    );
    let mut y = 80.0;
    for row in rows {
        y = panel(&mut page, y, row) + GAP;
    }
    page.finish(WIDTH, y + 8.0, PAPER)
}

fn panel(page: &mut Page, top: f64, row: &Report) -> f64 {
    let relation =
        if row.text("unit") == "us" { "of the peer's latency" } else { "times the peer" };
    let ratio = cell(row, "ratio");
    let caption =
        format!("{} {}: {ratio} {relation}  {}", row.text("op"), row.text("load"), behind(row));
    page.text(24.0, top + 12.0, HEAD, caption.trim_end());
    let bars = [
        ("tandem", "Tandem", BLUE),
        ("tandem_own_connections", "Tandem, own connections", TANDEM_OWN),
        ("peer", row.text("peer_name"), ORANGE),
        ("etcd", row.text("etcd_name"), GREEN),
        ("limit", "bare QUIC echo", LIMIT),
        ("limit_own_connections", "echo, own connections", LIMIT),
    ];
    let most = bars.iter().filter_map(|bar| row.number(bar.0)).fold(f64::MIN_POSITIVE, f64::max);
    let mut y = top + 20.0;
    for (metric, name, colour) in bars {
        let Some(value) = row.number(metric) else { continue };
        let width = BARS * value / most;
        let label = cell(row, metric);
        page.text(LEFT - 8.0, y + BAR - 5.0, LABEL.end(), name);
        let rect = Rect { x: LEFT, y, width, height: BAR - 3.0 };
        page.rect(rect, colour, 1.0, 2.0, &format!("{name}: {label}"));
        page.text(LEFT + width + 6.0, y + BAR - 5.0, VALUE, &label);
        y += BAR;
    }
    y
}
