//! Parses and adds numbers that are stored as text, as Redis does.

/// As in Redis, a longer text is not a number. This bounds the cost of parsing a value.
const FLOAT_BYTES_MAX: usize = 5 * 1_024 - 1;

/// Parses a decimal integer without a plus sign, spaces or leading zeros.
#[must_use]
pub fn canonical_integer(text: &[u8]) -> Option<i64> {
    let is_canonical = matches!(text, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    // A batch can increment one large value thousands of times, so the cost must not grow with it.
    if !is_canonical || text.len() > "-9223372036854775808".len() {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Parses a floating-point number, which may be infinite.
#[must_use]
pub fn float(text: &[u8]) -> Option<f64> {
    let text = Some(text).filter(|it| it.len() <= FLOAT_BYTES_MAX)?;
    std::str::from_utf8(text).ok()?.parse().ok().filter(|it: &f64| !it.is_nan())
}

/// The sum of two decimal numbers as text. `None` if an operand is invalid or the sum is not
/// finite.
///
/// Uses fixed-point arithmetic where possible, so that 0.1 + 0.2 is 0.3.
#[must_use]
pub fn sum(one: &[u8], other: &[u8]) -> Option<String> {
    let (one, other) = (std::str::from_utf8(one).ok()?, std::str::from_utf8(other).ok()?);
    if let Some(exact) = Decimal::read(one).zip(Decimal::read(other)).and_then(|it| it.0.plus(it.1))
    {
        return Some(exact.text());
    }
    // Adding zero turns -0 into 0.
    let sum = float(one.as_bytes())? + float(other.as_bytes())? + 0.0;
    sum.is_finite().then(|| format!("{sum}"))
}

/// A fixed-point number with up to 17 decimal places.
#[derive(Clone, Copy)]
struct Decimal {
    digits: i128,
    scale: u32,
}

const SCALE_MAX: u32 = 17;

impl Decimal {
    fn read(text: &str) -> Option<Decimal> {
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (integral, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        if !fraction.bytes().all(|it| it.is_ascii_digit()) {
            return None;
        }
        let digits: i128 = format!("{integral}{fraction}").parse().ok()?;
        let scale = i32::try_from(fraction.len()).ok()?.checked_sub(exponent.parse().ok()?)?;
        match u32::try_from(scale) {
            Ok(scale) => (scale <= SCALE_MAX).then_some(Decimal { digits, scale }),
            Err(_) => {
                let digits = digits.checked_mul(10i128.checked_pow(scale.unsigned_abs())?)?;
                Some(Decimal { digits, scale: 0 })
            }
        }
    }

    fn plus(self, other: Decimal) -> Option<Decimal> {
        let scale = self.scale.max(other.scale);
        let scaled = |it: Decimal| it.digits.checked_mul(10i128.pow(scale - it.scale));
        Some(Decimal { digits: scaled(self)?.checked_add(scaled(other)?)?, scale })
    }

    fn text(self) -> String {
        let (unit, sign) = (10u128.pow(self.scale), if self.digits < 0 { "-" } else { "" });
        let digits = self.digits.unsigned_abs();
        if digits.is_multiple_of(unit) {
            return format!("{sign}{}", digits / unit);
        }
        let width = self.scale as usize;
        let text = format!("{sign}{}.{:0width$}", digits / unit, digits % unit);
        text.trim_end_matches('0').to_owned()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: sums have no binary rounding artifacts, and integers must be canonical.
    //! Method: hand-picked numbers.

    use super::*;

    #[test]
    fn decimal_fractions_are_added_exactly() {
        for (one, other, wanted) in [
            ("0.1", "0.2", "0.3"),
            ("1", "-1.1", "-0.1"),
            ("10.50", "0.1", "10.6"),
            ("3", "1.5", "4.5"),
            ("1.5", "1.5", "3"),
            ("-0.5", "0.5", "0"),
            ("-2.2514", "5.0E-1", "-1.7514"),
            ("+9223372036854775807", ".5", "9223372036854775807.5"),
            ("5.0e3", "2.0e2", "5200"),
            ("17179869184", "1.5", "17179869185.5"),
        ] {
            assert_eq!(sum(one.as_bytes(), other.as_bytes()).as_deref(), Some(wanted));
        }
        for wrong in ["", " 1", "1 ", "a", "nan", "1e400", "0x1"] {
            assert_eq!(sum(wrong.as_bytes(), b"1"), None, "{wrong}");
        }
    }

    #[test]
    fn only_canonical_integers_are_accepted() {
        assert_eq!(canonical_integer(b"-12"), Some(-12));
        for wrong in ["", "+1", " 1", "1 ", "01", "-0", "9223372036854775808"] {
            assert_eq!(canonical_integer(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
