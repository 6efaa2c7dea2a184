//! The colours, the fonts and the heading of the benchmarks' charts.

use tandem_local::svg::{Font, Page};

pub const INK: &str = "#1f2933";
pub const PAPER: &str = "#fbfcfe";
pub const BLUE: &str = "#2b6cb0";
pub const ORANGE: &str = "#d1632f";
pub const GREEN: &str = "#1a9c5b";

pub const HEAD: Font = Font::new(13.0, INK).bold();
pub const LABEL: Font = Font::new(11.0, "#66758a");

/// A page with a title and a subtitle.
pub fn page(title: &str, subtitle: &str) -> Page {
    let mut page = Page::default();
    page.text(24.0, 36.0, Font::new(20.0, INK).bold(), title);
    page.text(24.0, 56.0, LABEL, subtitle);
    page
}
