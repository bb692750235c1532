//! What a set of runs must have reached, so that it cannot pass by testing nothing.

use std::collections::BTreeMap;

/// Beginnings of the names of [counts](crate::story::count), one per line.
const EXPECTED: &str = include_str!("coverage.txt");

/// The expected counts that are zero.
pub(crate) fn missing(counts: &BTreeMap<String, u64>) -> Vec<&'static str> {
    let expected = EXPECTED
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'));
    expected
        .filter(|it| !counts.keys().any(|name| name.starts_with(it)))
        .collect()
}
