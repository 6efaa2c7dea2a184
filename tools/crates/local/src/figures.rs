//! Figures as results tell them: medians, worst cases, and rounding.

use tandem_protocol::time::Span;

/// The median and the longest of some spans; both zero if there are none.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Spread {
    /// Of an even number the lower middle one.
    pub median: Span,
    pub worst: Span,
}

impl Spread {
    #[must_use]
    pub fn of(spans: impl IntoIterator<Item = Span>) -> Spread {
        let mut sorted: Vec<Span> = spans.into_iter().collect();
        sorted.sort_unstable();
        let middle = sorted.len().saturating_sub(1) / 2;
        Spread {
            median: sorted.get(middle).copied().unwrap_or_default(),
            worst: sorted.last().copied().unwrap_or_default(),
        }
    }
}

/// The median; of an even number the mean of the two middle figures.
#[must_use]
pub fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    match (figures.len() % 2, figures.get(middle)) {
        (0, Some(upper)) => f64::midpoint(figures[middle - 1], *upper),
        (_, Some(middle)) => *middle,
        (_, None) => 0.0,
    }
}

/// Milliseconds with one decimal.
#[must_use]
pub fn ms(span: Span) -> f64 {
    (span.0 as f64 / 100_000.0).round() / 10.0
}

/// The figure with one decimal.
#[must_use]
pub fn tenth(figure: f64) -> f64 {
    (figure * 10.0).round() / 10.0
}

/// The figure with two decimals.
#[must_use]
pub fn hundredth(figure: f64) -> f64 {
    (figure * 100.0).round() / 100.0
}

/// The figure with three decimals, for shares and ratios.
#[must_use]
pub fn thousandth(figure: f64) -> f64 {
    (figure * 1_000.0).round() / 1_000.0
}

#[cfg(test)]
mod tests {
    //! Goal: medians and worst cases are right, and spans are rounded.
    //! Method: small examples, out of order.

    use super::*;

    #[test]
    fn the_median_is_the_middle() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(Vec::new()), 0.0);
    }

    #[test]
    fn the_worst_is_the_longest() {
        let spread = |spans: &[u64]| Spread::of(spans.iter().copied().map(Span));
        assert_eq!(spread(&[5, 1, 3]), Spread { median: Span(3), worst: Span(5) });
        assert_eq!(spread(&[4, 1, 2, 3]), Spread { median: Span(2), worst: Span(4) });
        assert_eq!(spread(&[]), Spread::default());
    }

    #[test]
    fn spans_are_rounded() {
        assert_eq!(ms(Span::from_micros(1_260)), 1.3);
    }
}
