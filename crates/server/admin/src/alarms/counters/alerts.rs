//! Generates the end of `deploy/monitoring/alerts.yml`. Only tests compile this module.

use std::path::Path;

use super::{RISING, Rising};

/// The line after which the generated rules follow.
const MARKER: &str = "# Generated from crates/server/admin/src/alarms/counters.rs, from here to the end of the file.\n";

#[test]
fn the_rules_are_current() {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let path = Path::new(&package).join("../../../deploy/monitoring/alerts.yml");
    let found = std::fs::read_to_string(&path).expect("the file can be read");
    let (by_hand, generated) = found.split_once(MARKER).expect("the file has the marker");
    let expected: String = RISING.iter().filter_map(rule).collect();
    if std::env::var_os("MAGPIE_WRITE_DOCS").is_some() {
        let text = [by_hand, MARKER, &expected].concat();
        std::fs::write(&path, text).expect("the file can be written");
    } else {
        assert!(
            generated == expected,
            "alerts.yml is out of date; run: MAGPIE_WRITE_DOCS=1 cargo test -p magpie-admin alerts"
        );
    }
}

fn rule(rising: &Rising) -> Option<String> {
    let (expression, summary) = rising.alert?;
    let series = match rising.label {
        Some((name, value)) => format!("$counter{{{name}={value:?}}}"),
        None => String::from("$counter"),
    };
    let mut expression = expression
        .replace("$series", &series)
        .replace("$counter", rising.counter);
    if expression.contains('\n') {
        expression = format!(">-\n{expression}").replace('\n', "\n          ");
    }
    let mut rule = format!("      - alert: Magpie{:?}\n", rising.kind);
    rule += &format!("        expr: {expression}\n");
    if let Some(delay) = rising.alert_delay {
        rule += &format!("        for: {delay}\n");
    }
    let severity = format!("{:?}", rising.severity).to_lowercase();
    rule += &format!("        labels: {{severity: {severity}}}\n");
    rule += &format!("        annotations:\n          summary: {summary:?}\n");
    Some(rule)
}
