//! Prints durations for operators.

use std::time::Duration;

/// Each with its length in nanoseconds. Months and years are left out, because they are no whole
/// numbers of days.
const UNITS: [(&str, u128); 6] = [
    ("d", 86_400_000_000_000),
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("ns", 1),
];

/// A duration as a setting or a flag accepts it, such as `90d` or `1h 30m`.
pub fn format_duration(duration: Duration) -> String {
    let mut left = duration.as_nanos();
    let mut parts = Vec::new();
    for (unit, length) in UNITS {
        if left >= length {
            parts.push(format!("{}{unit}", left / length));
            left %= length;
        }
    }
    if parts.is_empty() {
        return "0s".to_owned();
    }
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_unit_is_a_day() {
        for (ms, text) in [(0, "0s"), (1500, "1s 500ms"), (90 * 86_400_000, "90d")] {
            assert_eq!(format_duration(Duration::from_millis(ms)), text);
        }
    }
}
