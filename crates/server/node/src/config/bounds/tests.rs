//! Tries extreme values for every setting, from every source.

#![expect(clippy::unwrap_used, reason = "tests")]

use serde_json::json;

use super::*;
use crate::config::{Layers, NodeConfig, cluster_wide, keys};

const DURATIONS: [&str; 8] = [
    "0s",
    "1ns",
    // This has more nanoseconds than 64 bits hold.
    "600years 1ns",
    "1000years",
    "9999years",
    "500000000000years",
    "18446744073709551615s 999999999ns",
    "18446744073709551615s 1000ms",
];
const NUMBERS: [&str; 6] = [
    "-1",
    "0",
    "65535",
    "4294967295",
    "18446744073709551615",
    "18446744073709551616",
];

/// As an environment variable has them.
fn extremes(key: Key) -> Vec<String> {
    let texts = |all: &[&str]| Vec::from_iter(all.iter().map(|&it| it.to_owned()));
    match key.value_type {
        "Duration" => texts(&DURATIONS),
        "RetentionRule" => Vec::from(DURATIONS.map(|it| format!("[{{filter=a,age={it}}}]"))),
        "ByteSize" | "MemoryMax" => texts(&["0", "18446744073709551615", "99999999999EiB"]),
        "u8" | "u16" | "u32" | "u64" | "usize" => texts(&NUMBERS),
        "String" if key.is_cluster_wide() => vec![format!("{0},b{0}", "a".repeat(40_000))],
        _ => Vec::new(),
    }
}

#[test]
fn all_sources_have_the_same_bounds() {
    let mut accepted = 0;
    for key in keys::known() {
        for text in extremes(key) {
            let name = key.path();
            let case = format!("{name} = {text:.50}");
            let requested = cluster_wide::parse(&name, &json!(text));
            let Ok(config) = NodeConfig::load(&Layers::default().with(&name, &text)) else {
                continue;
            };
            accepted += 1;
            assert!(!text.contains("9999years"), "{case}");
            assert!(!text.contains("500000000000years"), "{case}");
            if key.is_cluster_wide() {
                let vote = &config.start_values.votes[&name];
                assert_eq!(requested.as_ref(), Ok(vote), "{case}");
                assert_eq!(
                    cluster_wide::parse(&name, vote).as_ref(),
                    Ok(vote),
                    "{case}"
                );
                assert_eq!(cluster_wide::check_alone(&name, vote), Ok(()), "{case}");
            }
        }
    }
    assert!(accepted > 200, "{accepted}");
}

#[test]
fn a_stored_value_of_an_earlier_release_is_made_safe() {
    for (stored, expected) in [
        ("182625000000000d", "366000d"),
        ("18934560000000000001ns", "219150d 1ns"),
        ("30s", "30s"),
    ] {
        let safe = |name, value| cluster_wide::safe(name, &value);
        assert_eq!(safe("cluster.route_linger", json!(stored)), expected);
        let rule = |age| json!([{ "filter": "a", "age": age }]);
        assert_eq!(safe("cluster.retention", rule(stored)), rule(expected));
    }
    let problem = cluster_wide::check_alone("cluster.share_window", &json!(0));
    assert_eq!(problem.unwrap_err(), "must be at least 1");
}
