//! Summary statistics and rounding.

use tandem_protocol::time::Span;

/// The median and the maximum of some spans; both zero if there are none.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct MedianMax {
    /// For an even count, the lower of the two middle values.
    pub median: Span,
    pub worst: Span,
}

impl MedianMax {
    #[must_use]
    pub fn of(spans: impl IntoIterator<Item = Span>) -> MedianMax {
        let mut sorted: Vec<Span> = spans.into_iter().collect();
        sorted.sort_unstable();
        let middle = sorted.len().saturating_sub(1) / 2;
        MedianMax {
            median: sorted.get(middle).copied().unwrap_or_default(),
            worst: sorted.last().copied().unwrap_or_default(),
        }
    }
}

/// The median; for an even count, the mean of the two middle values.
#[must_use]
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match (values.len() % 2, values.get(middle)) {
        (0, Some(upper)) => f64::midpoint(values[middle - 1], *upper),
        (_, Some(middle)) => *middle,
        (_, None) => 0.0,
    }
}

/// Milliseconds with one decimal.
#[must_use]
pub fn ms(span: Span) -> f64 {
    (span.0 as f64 / 100_000.0).round() / 10.0
}

/// Rounds to one decimal.
#[must_use]
pub fn tenth(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// Rounds to two decimals.
#[must_use]
pub fn hundredth(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

/// Rounds to three decimals, for ratios.
#[must_use]
pub fn thousandth(value: f64) -> f64 {
    (value * 1_000.0).round() / 1_000.0
}

#[cfg(test)]
mod tests {
    //! Goal: medians and maxima are correct, and spans are rounded.
    //! Method: small unsorted examples.

    use super::*;

    #[test]
    fn the_median_is_the_middle() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(Vec::new()), 0.0);
    }

    #[test]
    fn the_worst_is_the_longest() {
        let spread = |spans: &[u64]| MedianMax::of(spans.iter().copied().map(Span));
        assert_eq!(spread(&[5, 1, 3]), MedianMax { median: Span(3), worst: Span(5) });
        assert_eq!(spread(&[4, 1, 2, 3]), MedianMax { median: Span(2), worst: Span(4) });
        assert_eq!(spread(&[]), MedianMax::default());
    }

    #[test]
    fn spans_are_rounded() {
        assert_eq!(ms(Span::from_micros(1_260)), 1.3);
    }
}
