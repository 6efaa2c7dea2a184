//! Lays out a table whose columns are as wide as their contents.

/// The side of its column at which a cell is placed.
#[derive(Clone, Copy, Debug)]
pub enum Align {
    Left,
    Right,
}

/// The title and the alignment of a column.
pub type Column = (&'static str, Align);

/// Control characters are escaped, so that a cell cannot add a line or command the terminal.
pub fn render(header: &[Column], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut lines: Vec<Vec<String>> = vec![header.iter().map(|it| it.0.to_owned()).collect()];
    lines.extend(rows.map(|row| row.iter().map(|cell| escape(cell)).collect()));
    let width = |index: usize| lines.iter().map(|it| it[index].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..header.len()).map(width).collect();
    let mut text = String::new();
    for line in &lines {
        let cells = line.iter().zip(header).zip(&widths).map(|((cell, (_, align)), &width)| {
            let padding = " ".repeat(width - cell.chars().count());
            match align {
                Align::Left => format!("{cell}{padding}"),
                Align::Right => format!("{padding}{cell}"),
            }
        });
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

fn escape(cell: &str) -> String {
    if cell.contains(char::is_control) { cell.escape_debug().to_string() } else { cell.to_owned() }
}
