//! Divides a large operation into parts of bounded work.
//!
//! ```text
//!   part 1: items 0..64 --> part 2: items 64..128 --> ... --> last part: the rest, and the ending
//! ```
//!
//! The code of an operation runs once for each part, on the same working copy. It passes each of
//! its loops through `Part`, which returns the items that belong to this run. An operation with
//! several loops numbers them as *sections*, in ascending order.
//!
//! Invariant: the parts of a section are consecutive and cover it, if each run names the same
//! length for it. Every part makes progress, whatever its budget.

use std::ops::Range;

/// The unit of work is reading one entry of a range. These are the costs of everything else.
pub(crate) mod cost {
    pub const RANGE_ENTRY: u64 = 1;
    /// Finding one entry by key or rank.
    pub const DESCENT: u64 = 2;
    /// Changing one leaf and the nodes above it.
    pub const EDIT: u64 = 8;
    /// Decoding or encoding one page of the usual size.
    pub const PAGE: u64 = 16;
    /// The estimate for an element that is looked up and changed, which decides the size of a part.
    pub const ELEMENT: u64 = 16;
    /// Copying this many bytes is one unit.
    pub const BYTES_PER_UNIT: u64 = 1_024;
}

/// Identifies a loop of an operation. The second number is for nested loops.
pub(crate) type Section = (u64, u64);

/// The section of an operation with one loop.
pub(crate) const FIRST: Section = (0, 0);

/// Where a part starts.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub(crate) struct PartStart {
    section: Section,
    offset: u64,
    totals: PartTotals,
}

/// What an operation counts across its parts.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub(crate) struct PartTotals {
    pub found: u64,
    /// Removing entries shifts the ranks of later parts.
    pub removed: u64,
    pub bytes: u64,
}

/// The items that one run of an operation processes.
pub(crate) struct Part {
    start: PartStart,
    /// The first item that did not fit.
    end: Option<(Section, u64)>,
    budget: u64,
    pub totals: PartTotals,
}

impl Part {
    pub fn new(start: PartStart, budget: u64) -> Part {
        Part { start, end: None, budget: budget.max(1), totals: start.totals }
    }

    /// Where the next part starts, unless this is the last.
    pub fn next(&self) -> Option<PartStart> {
        self.end.map(|(section, offset)| PartStart { section, offset, totals: self.totals })
    }

    /// Whether all items so far have fit. After its last loop, an operation then does its ending.
    pub fn is_last(&self) -> bool {
        self.end.is_none()
    }

    /// Ends the operation with this part, because the remaining items are not needed.
    pub fn skip_rest(&mut self) {
        self.end = None;
    }

    /// Earlier parts have completed all sections below this one.
    pub fn first_section(&self) -> Section {
        self.start.section
    }

    /// An upper bound on the number of sections of elements that this part can still enter.
    pub fn sections_left(&self) -> u64 {
        self.budget.div_ceil(cost::ELEMENT)
    }

    /// This part's share of `ranks`, or `None` if the section belongs to other parts entirely.
    pub fn enter(&mut self, section: Section, ranks: Range<u64>, cost: u64) -> Option<Range<u64>> {
        if section < self.start.section || self.end.is_some() {
            return None;
        }
        let len = ranks.end.saturating_sub(ranks.start);
        let from = if section == self.start.section { self.start.offset.min(len) } else { 0 };
        if self.budget == 0 {
            self.end = Some((section, from));
            return None;
        }
        let count = (len - from).min(self.budget.div_ceil(cost));
        self.budget = self.budget.saturating_sub(count.max(1).saturating_mul(cost));
        self.end = (from + count < len).then_some((section, from + count));
        Some(ranks.start + from..ranks.start + from + count)
    }

    /// This part's share of ranks whose entries are looked up or changed one by one.
    pub fn ranks(&mut self, section: Section, ranks: Range<u64>) -> Range<u64> {
        self.enter(section, ranks, cost::ELEMENT).unwrap_or_default()
    }

    /// This part's share of a list.
    pub fn items<'o, T>(&mut self, section: Section, items: &'o [T]) -> &'o [T] {
        let indexes = self.ranks(section, 0..items.len() as u64);
        &items[indexes.start as usize..indexes.end as usize]
    }

    /// `count` in the last part and otherwise 0, because the counts of parts are added up.
    pub fn count_once(&self, count: u64) -> u64 {
        if self.is_last() { count } else { 0 }
    }
}
