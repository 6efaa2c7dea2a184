//! The figures of each size, and their ratios to those of the first size.

use std::fmt::Write;

use serde_json::{Map, Value};
use tandem_local::stats::hundredth;

pub struct Figure {
    /// The name in JSON, which ends with the unit.
    pub name: String,
    pub label: String,
    pub value: f64,
}

/// The figures of one size. All columns have the same figures in the same order.
pub struct Column {
    pub keys: u64,
    pub figures: Vec<Figure>,
}

fn ratio(value: f64, first: f64) -> Option<f64> {
    (first > 0.0).then(|| hundredth(value / first))
}

pub fn markdown(columns: &[Column]) -> String {
    let Some(first) = columns.first() else { return String::new() };
    let row = |label: &str, values: Vec<f64>| {
        let mut row = format!("| {label} | {} |", values[0]);
        for &value in &values[1..] {
            let ratio = ratio(value, values[0]).map_or("-".to_owned(), |it| format!("{it:.2}"));
            let _ = write!(row, " {value} | {ratio} |");
        }
        row + "\n"
    };
    let others = columns.len() - 1;
    let mut text = format!("| | {} keys |", first.keys);
    for column in &columns[1..] {
        let _ = write!(text, " {} keys | Ratio |", column.keys);
    }
    let _ = writeln!(text, "\n|---|---|{}", "---|---|".repeat(others));
    for (index, figure) in first.figures.iter().enumerate() {
        text += &row(&figure.label, columns.iter().map(|it| it.figures[index].value).collect());
    }
    text
}

/// The figures of `column` by name, and under `ratios` their ratios to those of `first`.
pub fn json(column: &Column, first: &Column) -> Value {
    let (mut figures, mut ratios) = (Map::new(), Map::new());
    for (figure, base) in column.figures.iter().zip(&first.figures) {
        figures.insert(figure.name.clone(), figure.value.into());
        ratios.insert(figure.name.clone(), ratio(figure.value, base.value).into());
    }
    figures.insert("ratios".to_owned(), ratios.into());
    figures.into()
}

#[cfg(test)]
mod tests {
    //! Goal: ratios refer to the first size, and a figure of zero has none.
    //! Method: two small columns.

    use serde_json::json;

    use super::*;

    #[test]
    fn ratios_refer_to_the_first_size() {
        let column = |keys, values: [f64; 2]| {
            let figure = |(name, value): (&str, f64)| Figure {
                name: name.to_owned(),
                label: name.to_uppercase(),
                value,
            };
            Column { keys, figures: ["a", "b"].into_iter().zip(values).map(figure).collect() }
        };
        let columns = [column(10, [2.0, 0.0]), column(100, [3.0, 0.5])];
        assert_eq!(
            markdown(&columns),
            "| | 10 keys | 100 keys | Ratio |\n|---|---|---|---|\n\
             | A | 2 | 3 | 1.50 |\n| B | 0 | 0.5 | - |\n"
        );
        assert_eq!(
            super::json(&columns[1], &columns[0]),
            json!({ "a": 3.0, "b": 0.5, "ratios": { "a": 1.5, "b": null } })
        );
    }
}
