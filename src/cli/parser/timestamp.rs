//! Parses the argument of `restore --at`: a date and time, a Unix timestamp, or an age.
//!
//! Dates are accepted as `date`, logs and databases print them. The parser ignores nothing and
//! guesses nothing, because a wrong point in time restores the wrong data.

use std::time::Duration;

use tandem_os::clock;
use time::{Date, Month, OffsetDateTime};

use super::values::means_months;

const FORMS: &str = "expected a time such as '2026-12-23 09:30:00' (UTC) or \
                     2026-12-23T10:30:00+01:00, a Unix timestamp such as @1798018200, or an age \
                     such as 15m";

const MONTHS: [&str; 12] =
    ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
const WEEKDAYS: [&str; 7] = ["MON", "TUE", "WED", "THU", "FRI", "SAT", "SUN"];

/// Abbreviations that have one meaning in the time zone database, by hours east of UTC.
const ZONES: [(i64, &[&str]); 14] = [
    (0, &["Z", "UTC", "UT", "GMT", "WET"]),
    (1, &["CET", "WEST"]),
    (2, &["CEST", "EET"]),
    (3, &["EEST", "MSK"]),
    (8, &["HKT", "AWST"]),
    (9, &["JST", "KST"]),
    (10, &["AEST"]),
    (11, &["AEDT"]),
    (12, &["NZST"]),
    (13, &["NZDT"]),
    (-4, &["EDT"]),
    (-5, &["EST"]),
    (-6, &["MDT"]),
    (-7, &["MST", "PDT"]),
];

/// Abbreviations that several time zones use.
const AMBIGUOUS_ZONES: [&str; 6] = ["AST", "BST", "CDT", "CST", "IST", "PST"];

/// Returns the Unix time in milliseconds. A time in the future is an error.
pub fn parse_timestamp(text: &str) -> Result<u64, String> {
    parse(text, clock::wall_clock())
}

fn parse(text: &str, now: OffsetDateTime) -> Result<u64, String> {
    let text = text.trim();
    let now_ms = now.unix_timestamp_nanos() / 1_000_000;
    let at_ms = if let Some(ago) = ago(text)? {
        now_ms - ago.as_millis().cast_signed()
    } else if let Some(at_ms) = unix_time(text) {
        at_ms
    } else {
        date_time(&text.to_ascii_uppercase())?
    };
    if at_ms > now_ms {
        let ahead = Duration::from_secs(u64::try_from((at_ms - now_ms) / 1_000 + 1).unwrap_or(0));
        return Err(format!(
            "the time is {} in the future; a time without an offset such as +01:00 is read as UTC",
            humantime::format_duration(ahead)
        ));
    }
    u64::try_from(at_ms).map_err(|_| "the time is before 1970".to_owned())
}

fn ago(text: &str) -> Result<Option<Duration>, String> {
    if text.eq_ignore_ascii_case("now") {
        return Ok(Some(Duration::ZERO));
    }
    let text = text.strip_suffix(" ago").or_else(|| text.strip_prefix('-')).unwrap_or(text);
    match humantime::parse_duration(text) {
        Ok(_) if means_months(text) => {
            Err("the unit M is ambiguous: write m for minutes, or months".to_owned())
        }
        parsed => Ok(parsed.ok()),
    }
}

/// The number of digits gives the unit. A short number needs `@`: it may be a duration without a
/// unit, or a date without dashes.
fn unix_time(text: &str) -> Option<i128> {
    let number = text.strip_prefix('@').unwrap_or(text);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let per_second = match whole.len() {
        1..=8 if text.starts_with('@') => 1,
        9 | 10 => 1,
        13 => 1_000,
        16 => 1_000_000,
        19 => 1_000_000_000,
        _ => return None,
    };
    let scaled = i128::from(digits(whole, 1..=19)?) * 1_000 + i128::from(thousandths(fraction)?);
    Some(scaled / per_second)
}

/// The parts of a date and time. Each may appear once.
#[derive(Default)]
struct TimestampParts {
    year: Option<i64>,
    month: Option<i64>,
    day: Option<i64>,
    /// Days after Monday.
    weekday: Option<i64>,
    hour: Option<i64>,
    /// Milliseconds after the full hour.
    in_hour_ms: i64,
    /// 0 for AM, 12 for PM.
    half_day: Option<i64>,
    /// Minutes east of UTC, from a number and from an abbreviation.
    offset: Option<i64>,
    zone: Option<i64>,
    ambiguous_zone: Option<&'static str>,
}

fn date_time(text: &str) -> Result<i128, String> {
    let mut parts = TimestampParts::default();
    let rest = parts.numeric_date(text).or_else(|| parts.log_date(text)).unwrap_or(text);
    for word in rest.split_whitespace() {
        parts.word(word.strip_suffix(',').unwrap_or(word)).ok_or(FORMS)?;
    }
    if let Some(zone) = parts.ambiguous_zone.filter(|_| parts.offset.is_none()) {
        return Err(format!(
            "{zone} is ambiguous because several time zones use it; give a numeric offset, as \
             printed by `date -Iseconds`"
        ));
    }
    if parts.year.and(parts.month).and(parts.day).is_none() {
        return Err(FORMS.to_owned());
    }
    parts.unix_ms().ok_or_else(|| "invalid date or time".to_owned())
}

impl TimestampParts {
    /// Reads `2026-12-23` or `2026/12/23` and the separator after it; returns the rest.
    fn numeric_date<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        // systemd prints the weekday first.
        let first =
            text.split_once(' ').and_then(|(it, rest)| Some((index_of(it, &WEEKDAYS)?, rest)));
        let text = first.map_or(text, |(_, rest)| rest);
        let (date, rest) = text.split_once(['T', ' ']).unwrap_or((text, ""));
        let [year, month, day] = date.split(['-', '/']).collect::<Vec<_>>()[..] else {
            return None;
        };
        let date = [digits(year, 4..=4)?, digits(month, 2..=2)?, digits(day, 2..=2)?];
        self.weekday = first.map(|(weekday, _)| weekday);
        [self.year, self.month, self.day] = date.map(Some);
        Some(rest)
    }

    /// Reads `23/DEC/2026:`, as in the logs of web servers; returns the rest.
    fn log_date<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        let (date, rest) = text.split_once(':')?;
        let [day, month, year] = date.split('/').collect::<Vec<_>>()[..] else { return None };
        let date = [digits(year, 4..=4)?, index_of(month, &MONTHS)? + 1, digits(day, 1..=2)?];
        [self.year, self.month, self.day] = date.map(Some);
        Some(rest)
    }

    fn word(&mut self, word: &str) -> Option<()> {
        if let Some(year) = digits(word, 4..=4) {
            set(&mut self.year, year)
        } else if let Some(day) = digits(word, 1..=2) {
            set(&mut self.day, day)
        } else if let Some(month) = index_of(word, &MONTHS) {
            set(&mut self.month, month + 1)
        } else if let Some(weekday) = index_of(word, &WEEKDAYS) {
            set(&mut self.weekday, weekday)
        } else if let Some(half) = index_of(word, &["AM", "PM"]) {
            set(&mut self.half_day, 12 * half)
        } else if word.starts_with(|it: char| it.is_ascii_digit()) {
            let is_zone = |it: char| !it.is_ascii_digit() && !":.,".contains(it);
            let (time, zone) = word.split_at(word.find(is_zone).unwrap_or(word.len()));
            self.time(time)?;
            if zone.is_empty() { Some(()) } else { self.zone(zone) }
        } else {
            self.zone(word)
        }
    }

    /// Reads `09:30`, `09:30:15` or `09:30:15.123`.
    fn time(&mut self, text: &str) -> Option<()> {
        let (hour, rest) = text.split_once(':')?;
        let (minute, rest) = rest.split_once(':').unwrap_or((rest, "00"));
        let (second, fraction) = rest.split_once(['.', ',']).unwrap_or((rest, "0"));
        let minute = digits(minute, 2..=2).filter(|&it| it < 60)?;
        // Unix time has no leap seconds.
        let second = digits(second, 2..=2).filter(|&it| it <= 60)?.min(59);
        self.in_hour_ms = (minute * 60 + second) * 1_000 + thousandths(fraction)?;
        set(&mut self.hour, digits(hour, 1..=2)?)
    }

    /// Reads an abbreviation, or `+01`, `+0100`, `+01:00` or `UTC+01:00`.
    fn zone(&mut self, text: &str) -> Option<()> {
        if let Some((hours, _)) = ZONES.iter().find(|(_, names)| names.contains(&text)) {
            return set(&mut self.zone, hours * 60);
        }
        if let Some(name) = AMBIGUOUS_ZONES.into_iter().find(|&name| name == text) {
            return set(&mut self.ambiguous_zone, name);
        }
        let text = text.strip_prefix("UTC").or_else(|| text.strip_prefix("GMT")).unwrap_or(text);
        let (sign, rest) = text.split_at_checked(1)?;
        let (hours, minutes) = rest.split_at_checked(2)?;
        let minutes = match minutes {
            "" => 0,
            _ => {
                digits(minutes.strip_prefix(':').unwrap_or(minutes), 2..=2).filter(|&it| it < 60)?
            }
        };
        let east = digits(hours, 2..=2).filter(|&it| it < 24)? * 60 + minutes;
        match sign {
            "+" => set(&mut self.offset, east),
            "-" => set(&mut self.offset, -east),
            _ => None,
        }
    }

    /// None if the parts are out of range or contradict each other.
    fn unix_ms(&self) -> Option<i128> {
        let month = Month::try_from(u8::try_from(self.month?).ok()?).ok()?;
        let year = self.year?.try_into().ok()?;
        let day = self.day?.try_into().ok()?;
        let date = Date::from_calendar_date(year, month, day).ok()?;
        let hour = match (self.hour, self.half_day) {
            (None, None) => 0,
            (Some(hour @ 0..24), None) => hour,
            (Some(hour @ 1..=12), Some(half_day)) => hour % 12 + half_day,
            _ => return None,
        };
        let weekday = i64::from(date.weekday().number_days_from_monday());
        let offset = self.offset.or(self.zone).unwrap_or(0);
        if self.weekday.is_some_and(|it| it != weekday) || self.zone.is_some_and(|it| it != offset)
        {
            return None;
        }
        let seconds = date.midnight().assume_utc().unix_timestamp() + hour * 3_600 - offset * 60;
        Some(i128::from(seconds * 1_000 + self.in_hour_ms))
    }
}

fn set<T>(part: &mut Option<T>, value: T) -> Option<()> {
    part.replace(value).is_none().then_some(())
}

fn index_of(word: &str, names: &[&str]) -> Option<i64> {
    names.iter().position(|&name| name == word)?.try_into().ok()
}

fn digits(text: &str, count: std::ops::RangeInclusive<usize>) -> Option<i64> {
    let is_number = count.contains(&text.len()) && text.bytes().all(|it| it.is_ascii_digit());
    text.parse().ok().filter(|_| is_number)
}

/// The digits after a decimal point, rounded down to three.
fn thousandths(fraction: &str) -> Option<i64> {
    let is_number = !fraction.is_empty() && fraction.bytes().all(|it| it.is_ascii_digit());
    format!("{fraction:0<3.3}").parse().ok().filter(|_| is_number)
}

#[cfg(test)]
mod tests {
    //! Goal: the time formats of other programs are parsed correctly or rejected, never misread.
    //! Method: one point in time in many formats, with a fixed clock.

    use super::*;

    /// 2026-12-23T09:30:00Z, a Wednesday.
    const AT: u64 = 1_798_018_200_000;

    fn parsed(text: &str) -> Result<u64, String> {
        let now = OffsetDateTime::from_unix_timestamp((AT / 1_000 + 900).cast_signed());
        parse(text, now.expect("a valid time"))
    }

    #[test]
    fn every_format_gives_the_same_time() {
        for text in [
            "2026-12-23 09:30",
            " 2026-12-23T09:30:00 ",
            "2026-12-23t09:30:00z",
            "2026-12-23T09:30Z",
            "2026-12-23T10:30:00+01:00",
            "2026-12-23T10:30:00+0100",
            "2026-12-23 10:30:00+01",
            "2026-12-23 15:00:00 +05:30",
            "2026-12-22T23:30:00-10:00",
            "2026-12-23 09:30:00 UTC",
            "2026-12-23 10:30:00 +0100 CET",
            "2026-12-23 03:30:00 -0600 CST",
            "2026/12/23 09:30:00",
            "Wed 2026-12-23 10:30:00 CET",
            "Wed Dec 23 09:30:00 UTC 2026",
            "Wed Dec 23 04:30:00 AM EST 2026",
            "Wed 23 Dec 2026 06:30:00 PM JST",
            "Wed, 23 Dec 2026 10:30:00 +0100",
            "Wed Dec 23 2026 10:30:00 GMT+0100",
            "23/Dec/2026:10:30:00 +0100",
            "1798018200",
            "@1798018200",
            "1798018200000",
            "15m",
            "-15m",
            "15 minutes ago",
            "14m 60s",
        ] {
            assert_eq!(parsed(text), Ok(AT), "{text}");
        }
        for text in [
            "2026-12-23 09:30:00.12",
            "2026-12-23T10:30:00.120+01:00",
            "2026-12-23T10:30:00,120999999+01:00",
            "2026-12-23 04:30:00.120456-05",
            "1798018200.12",
            "1798018200120",
            "1798018200120456",
            "1798018200120456789",
        ] {
            assert_eq!(parsed(text), Ok(AT + 120), "{text}");
        }
        assert_eq!(parsed("2026-12-23"), Ok(AT - 34_200_000));
        assert_eq!(parsed("2026-12-23 09:29:60"), Ok(AT - 1_000));
        assert_eq!([parsed("0"), parsed("now")], [Ok(AT + 900_000), Ok(AT + 900_000)]);
        assert_eq!(parsed("1month"), Ok(AT + 900_000 - 2_630_016_000));
    }

    #[test]
    fn ambiguous_input_is_rejected_with_the_cause() {
        for (text, cause) in [
            ("", "expected a time"),
            ("15", "expected a time"),
            ("20261223", "expected a time"),
            ("09:30", "expected a time"),
            ("yesterday", "expected a time"),
            ("2026-12-23T09:30:00Zjunk", "expected a time"),
            ("2026-12-23T09:30:00.1+ab:cd", "expected a time"),
            ("2026-12-23T09:30:00+01:00 x", "expected a time"),
            ("2026-12-23T09:30:00+25:00", "expected a time"),
            ("2026-12-23T09:30:00 01:00", "expected a time"),
            ("2026-12-23 09:30:00 é", "expected a time"),
            ("1798018200x", "expected a time"),
            ("15M", "m for minutes"),
            ("1h 15 M ago", "m for minutes"),
            ("Wed Dec 23 03:30:00 CST 2026", "several time zones"),
            ("2026-02-30", "invalid date"),
            ("2026-12-22 24:00", "invalid date"),
            ("Thu Dec 23 09:30:00 UTC 2026", "invalid date"),
            ("2026-12-23T09:30:00Z +01:00", "invalid date"),
            ("2026-12-23 10:30:00", "in the future"),
            ("100years", "before 1970"),
        ] {
            let error = parsed(text).expect_err(text);
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
