//! `ctl alarms`.

use magpie_admin::api::alarms::{AlarmList, Severity};
use magpie_admin_client::NodeHttp;
use magpie_audit::escape;

pub(super) fn alarms(node: &NodeHttp, json: bool) -> anyhow::Result<()> {
    let answer = node.alarms().send()?;
    if json {
        println!("{answer}");
    } else {
        print!("{}", text(&answer.parse()?));
    }
    Ok(())
}

fn text(list: &AlarmList) -> String {
    if list.alarms.is_empty() && list.missing.is_empty() {
        return "no alarms\n".to_owned();
    }
    let alarms = list.alarms.iter().map(|alarm| {
        let severity = match alarm.severity {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
        };
        (
            severity,
            alarm.node.as_deref().unwrap_or("cluster"),
            &alarm.text,
        )
    });
    let missing = list
        .missing
        .iter()
        .map(|it| ("unknown", &*it.node, &it.error));
    let line = |(severity, node, text)| {
        escape(&format!("{severity:8}  {node}: {text}")).into_owned() + "\n"
    };
    alarms.chain(missing).map(line).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_that_did_not_respond_is_not_reported_as_healthy() {
        let shown = |alarms, missing| {
            let list = json!({ "alarms": alarms, "missing": missing });
            text(&serde_json::from_value(list).expect("a valid response"))
        };
        assert_eq!(shown(json!([]), json!([])), "no alarms\n");
        let alarms =
            json!([{ "severity": "warning", "kind": "disk_full", "node": null, "text": "a\nb" }]);
        let missing = json!([{ "node": "node2", "error": "did not respond" }]);
        assert_eq!(shown(alarms, json!([])), "warning   cluster: a\\u000ab\n");
        assert_eq!(
            shown(json!([]), missing),
            "unknown   node2: did not respond\n"
        );
    }
}
