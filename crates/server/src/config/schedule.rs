//! When a log file is rotated: `log.file.rotation.date`, in RabbitMQ's notation.
//!
//! | | |
//! |---|---|
//! | `$D0`, `$D23` | every day, at that hour |
//! | `$H0`, `$H30` | every hour, at that minute |
//! | `$W0D23` | every week on that day (0 is Sunday), at that hour |
//! | `$M1D0` | every month on that day, at that hour |
//!
//! Each may end with the minute: `$D3H30`.

use std::time::{Duration, SystemTime};

use time::{Date, OffsetDateTime, Time};

use super::settings::{Period, Schedule};

/// Reads the notation.
///
/// # Errors
/// Says what is expected.
pub(super) fn parse(text: &str) -> Result<Schedule, String> {
    let expected = || {
        "expected $D0 (daily at midnight), $H30 (hourly at minute 30), $W0D23 (on Sundays at 23:00) or $M1D0 (on the \
         first of each month)"
            .to_owned()
    };
    let mut rest = text.strip_prefix('$').ok_or_else(expected)?;
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let (kind, after) = rest.split_at_checked(1).ok_or_else(expected)?;
        let end = after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len());
        let (number, after) = after.split_at(end);
        parts.push((kind, number.parse::<u8>().map_err(|_| expected())?));
        rest = after;
    }
    let (every, rest) = match parts.as_slice() {
        [("H", minute)] if *minute < 60 => return Ok(Schedule { every: Period::Hour, hour: 0, minute: *minute }),
        [("D", _), ..] => (Period::Day, &parts[..]),
        [("W", day @ 0..=6), rest @ ..] => (Period::Week(*day), rest),
        [("M", day @ 1..=31), rest @ ..] => (Period::Month(*day), rest),
        _ => return Err(expected()),
    };
    let (hour, minute) = match rest {
        [] => (0, 0),
        [("D", hour)] => (*hour, 0),
        [("H", minute)] => (0, *minute),
        [("D", hour), ("H", minute)] => (*hour, *minute),
        _ => return Err(expected()),
    };
    if hour > 23 || minute > 59 {
        return Err(expected());
    }
    Ok(Schedule { every, hour, minute })
}

impl Schedule {
    /// The last of its times that is not after this one.
    pub(crate) fn last_before(self, now: SystemTime) -> SystemTime {
        let now = OffsetDateTime::from(now);
        let at = Time::from_hms(self.hour, self.minute, 0).unwrap_or(Time::MIDNIGHT);
        let is_late = |date: Date| date.with_time(at).assume_utc() > now;
        let date = match self.every {
            Period::Hour => {
                let minute = Duration::from_secs(60 * u64::from(self.minute));
                let hour =
                    (now - minute).replace_time(Time::from_hms((now - minute).hour(), 0, 0).unwrap_or(Time::MIDNIGHT));
                return SystemTime::from(hour + minute);
            }
            Period::Day => before(now.date(), u8::from(is_late(now.date()))),
            Period::Week(weekday) => {
                let back = (now.weekday().number_days_from_sunday() + 7 - weekday) % 7;
                before(now.date(), if back == 0 && is_late(now.date()) { 7 } else { back })
            }
            Period::Month(day) => {
                let in_month = |date: Date| date.replace_day(day.min(date.month().length(date.year()))).unwrap_or(date);
                let this = in_month(now.date());
                if is_late(this) { in_month(before(now.date(), now.day())) } else { this }
            }
        };
        SystemTime::from(date.with_time(at).assume_utc())
    }
}

/// So many days earlier.
fn before(date: Date, days: u8) -> Date {
    date.saturating_sub(time::Duration::days(days.into()))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    /// Times are given as seconds since 1970; `date -u -d @N` shows them.
    fn last(notation: &str, now: u64) -> u64 {
        let last = parse(notation).expect(notation).last_before(UNIX_EPOCH + Duration::from_secs(now));
        last.duration_since(UNIX_EPOCH).expect("after 1970").as_secs()
    }

    /// Sunday 2024-03-31 12:34:56.
    const NOW: u64 = 1_711_888_496;

    #[test]
    fn each_notation_has_its_last_time() {
        for (notation, expected) in [
            ("$D0", 1_711_843_200),     // 2024-03-31 00:00
            ("$D13", 1_711_803_600),    // 2024-03-30 13:00
            ("$D3H30", 1_711_855_800),  // 2024-03-31 03:30
            ("$H30", 1_711_888_200),    // 2024-03-31 12:30
            ("$H40", 1_711_885_200),    // 2024-03-31 11:40
            ("$W0D12", 1_711_886_400),  // 2024-03-31 12:00
            ("$W0D13", 1_711_285_200),  // 2024-03-24 13:00
            ("$W5", 1_711_670_400),     // 2024-03-29 00:00
            ("$M1D0", 1_709_251_200),   // 2024-03-01 00:00
            ("$M31D6", 1_711_864_800),  // 2024-03-31 06:00
            ("$M31D23", 1_709_247_600), // 2024-02-29 23:00
        ] {
            assert_eq!(last(notation, NOW), expected, "{notation}");
        }
    }

    #[test]
    fn what_is_no_time_is_refused() {
        for text in ["", "D0", "$", "$D", "$D24", "$H60", "$W7", "$M0", "$M32", "$D0D1", "$X1", "$D0x", "$é1", "$D999"]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
