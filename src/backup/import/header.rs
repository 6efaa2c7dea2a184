//! The header row of a table: which column is the key, the value and the TTL.

use super::ttl::TtlFieldUnit;

/// The positions of the columns, from 0.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ColumnPositions {
    pub key: usize,
    pub value: usize,
    pub ttl: Option<(usize, TtlFieldUnit)>,
}

impl ColumnPositions {
    /// The columns of a table without a header.
    pub const DEFAULT: ColumnPositions = ColumnPositions { key: 0, value: 1, ttl: None };

    /// None if the row does not name both a key column and a value column.
    ///
    /// # Errors
    /// The row also names a column that cannot be imported.
    pub fn of_header(cells: &[String]) -> Option<Result<ColumnPositions, String>> {
        let key = cells.iter().position(|cell| is_key(cell.as_bytes()))?;
        let value = cells.iter().position(|cell| is_value(cell.as_bytes()))?;
        let mut columns = ColumnPositions { key, value, ttl: None };
        for (index, cell) in cells.iter().enumerate() {
            match TtlFieldUnit::named(cell.trim()) {
                _ if index == key || index == value => {}
                Some(field) if columns.ttl.is_none() => columns.ttl = Some((index, field)),
                Some(_) | None => {
                    return Some(Err(format!(
                        "is a header whose column {} cannot be imported: keep only key, value and \
                         ttl",
                        index + 1
                    )));
                }
            }
        }
        Some(Ok(columns))
    }

    pub fn count(self) -> usize {
        2 + usize::from(self.ttl.is_some())
    }

    /// The names in the order of the columns.
    pub fn names(self) -> String {
        let mut names = vec!["ttl"; self.count()];
        (names[self.key], names[self.value]) = ("key", "value");
        names.join(", ")
    }
}

/// Whether a cell is the name of a column.
pub fn is_column_name(cell: &str) -> bool {
    is_key(cell.as_bytes())
        || is_value(cell.as_bytes())
        || TtlFieldUnit::named(cell.trim()).is_some()
}

/// Whether two cells are the names of the two columns, in either order.
pub fn is_header(first: &[u8], second: &[u8]) -> bool {
    (is_key(first) && is_value(second)) || (is_value(first) && is_key(second))
}

fn is_key(cell: &[u8]) -> bool {
    is_one_of(cell, ["key", "keys"])
}

fn is_value(cell: &[u8]) -> bool {
    is_one_of(cell, ["value", "values"])
}

fn is_one_of(cell: &[u8], names: [&str; 2]) -> bool {
    names.iter().any(|name| cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
}
