//! Formats numbers and names for the operator.

use std::collections::BTreeSet;

/// `1,234,567`
pub(crate) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() * 4 / 3);
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// `1 queue`, `2,000 queues`. `name`: of one.
pub(crate) fn many(number: u64, name: &str) -> String {
    let plural = match name.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None => format!("{name}s"),
    };
    format!("{} {}", count(number), if number == 1 { name } else { &plural })
}

/// `1.2 GB`
pub(crate) fn bytes(number: u64) -> String {
    let units = ["bytes", "kB", "MB", "GB", "TB"];
    let (mut value, mut unit) = (number, 0);
    let mut tenths = 0;
    while value >= 1000 && unit + 1 < units.len() {
        (tenths, value, unit) = (value % 1000 / 100, value / 1000, unit + 1);
    }
    if unit == 0 || value >= 10 {
        format!("{value} {}", units[unit])
    } else {
        format!("{value}.{tenths} {}", units[unit])
    }
}

/// A time in seconds: `40 s`, `12 min`, `3 h 20 min`.
pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        0..=90 => format!("{seconds} s"),
        91..=5400 => format!("{} min", seconds.div_ceil(60)),
        _ => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
    }
}

/// The first few names, and the number of the others.
pub(crate) fn some<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    const SHOWN: usize = 5;
    let names: BTreeSet<&str> = names.into_iter().collect();
    let shown = names.iter().take(SHOWN).copied().collect::<Vec<_>>().join(", ");
    if names.len() > SHOWN { format!("{shown} and {} more", names.len() - SHOWN) } else { shown }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_abbreviated() {
        assert_eq!(some(["b", "a"]), "a, b");
        assert_eq!(some(["1", "2", "3", "4", "5", "6", "7"]), "1, 2, 3, 4, 5 and 2 more");
    }

    #[test]
    fn numbers_are_easy_to_read() {
        assert_eq!([0, 999, 1000, 1_234_567].map(count), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!([many(1, "policy"), many(2, "policy"), many(0, "queue")], ["1 policy", "2 policies", "0 queues"]);
        assert_eq!([999, 1500, 20_400, 3_210_000_000].map(bytes), ["999 bytes", "1.5 kB", "20 kB", "3.2 GB"]);
        assert_eq!([90, 91, 7300].map(duration), ["90 s", "2 min", "2 h 1 min"]);
    }
}
