//! The file of `ctl acl add --file`: the output of `ctl acl list`, with or without `--json`, or the same typed by hand.

use std::path::Path;

use anyhow::{Context as _, bail};
use magpie_access::Rule;
use magpie_admin::api::lower_keywords;
use magpie_admin_client::NodeHttp;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::capacity;
use crate::ctl::import::{name, read_text};

/// The end of a word that was quoted for a shell, or by a word processor. A deny rule with one in its pattern would match nothing.
const QUOTES: [char; 4] = ['\'', '"', '’', '”'];

const USE_JSON: &str = "use the output of `magpie ctl --json acl list`";

/// Reads the rules; `-` is standard input.
///
/// # Errors
/// A line is invalid, or the cluster cannot take that many rules.
pub(super) fn read(node: &NodeHttp, path: &Path) -> anyhow::Result<Vec<Rule>> {
    let text = read_text(path, capacity::FILE_BYTES_MAX)?;
    let rules = parse(&text).with_context(|| name(path))?;
    if rules.is_empty() {
        bail!("{} has no rule", name(path));
    }
    capacity::check(&capacity::existing(node)?, &rules).with_context(|| name(path))?;
    Ok(rules)
}

fn parse(text: &str) -> anyhow::Result<Vec<Rule>> {
    if text.trim_start().starts_with(['{', '[']) {
        return from_json(text);
    }
    let lines = (1..).zip(text.lines());
    let rules = lines.filter(|(_, line)| !is_without_rule(line));
    rules
        .map(|(number, line)| from_line(line).with_context(|| format!("line {number}")))
        .collect()
}

fn from_json(text: &str) -> anyhow::Result<Vec<Rule>> {
    /// Unknown fields are refused, since ignoring a mistyped one would change the rule.
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "it only checks the names of the fields")]
    struct Listed {
        id: Option<u64>,
        effect: IgnoredAny,
        action: IgnoredAny,
        who: IgnoredAny,
        prefix: Option<bool>,
        pattern: IgnoredAny,
    }
    let file: Value = serde_json::from_str(text)
        .context("invalid JSON (for EMQX's acl.conf, use `magpie ctl acl import`)")?;
    let rules = file.as_array().or_else(|| file["rules"].as_array());
    let rules = rules.with_context(|| format!("expected a list of rules: {USE_JSON}"))?;
    let read = |(number, rule): (usize, &Value)| {
        // The error of serde would quote a value.
        anyhow::ensure!(rule.is_object(), "rule {number} is not an object");
        let parsed = Listed::deserialize(rule).and_then(|_| rule_of(rule.clone()));
        parsed.with_context(|| format!("rule {number}"))
    };
    (1..).zip(rules).map(read).collect()
}

/// Whether a line is empty, a comment, or the header of the table.
fn is_without_rule(line: &str) -> bool {
    let line = line.trim();
    line.is_empty() || line.starts_with('#') || line.starts_with("ID ")
}

/// Parses `[ID] EFFECT ACTION WHO PATTERN`. A line is quoted in an error only if it starts like a rule.
fn from_line(line: &str) -> anyhow::Result<Rule> {
    let mut words: Vec<&str> = line.split_whitespace().collect();
    if words[0].bytes().all(|byte| byte.is_ascii_digit()) {
        words.remove(0);
    }
    let effect = words.first().map(|it| it.to_ascii_lowercase());
    let (Some(effect @ ("allow" | "deny")), &[_, action, who, pattern]) =
        (effect.as_deref(), &words[..])
    else {
        bail!(
            "a rule is `allow|deny publish|subscribe|all|history WHO PATTERN`, where WHO is everybody, anonymous, user:NAME, client:ID, \
             user-prefix:TEXT or client-prefix:TEXT; for a name or a pattern with spaces, {USE_JSON}"
        );
    };
    for word in [who, pattern] {
        if word.ends_with(QUOTES) {
            bail!("write {word} without quotation marks; if they are part of it, {USE_JSON}");
        }
        // A table shows control characters like this.
        if ["\\u", "\\n", "\\r", "\\t"]
            .iter()
            .any(|it| word.contains(it))
        {
            bail!("{word} seems to contain an escaped character: {USE_JSON}");
        }
    }
    let rule = json!({ "effect": effect, "action": action, "who": who, "pattern": pattern });
    Ok(rule_of(rule)?)
}

fn rule_of(mut rule: Value) -> serde_json::Result<Rule> {
    lower_keywords::<Rule>(&mut rule);
    Rule::deserialize(rule)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn rule(effect: &str, action: &str, who: &str, pattern: &str) -> Rule {
        let rule = json!({ "effect": effect, "action": action, "who": who, "pattern": pattern });
        Rule::deserialize(rule).unwrap()
    }

    #[test]
    fn the_output_of_list_is_read_however_it_was_saved() {
        let expected = [
            rule("allow", "publish", "user:anna", "a/%u/#"),
            rule("deny", "all", "everybody", "#"),
        ];
        let table = "ID  EFFECT  ACTION   WHO        PATTERN\n 3  allow   publish  user:anna  a/%u/#\n12  deny    all      everybody  #\n";
        let typed =
            "# ours\r\n\r\nallow publish user:anna a/%u/#\r\n  deny\tall everybody\u{a0}#  ";
        let json = r##"{"rules": [{"id": 3, "effect": "allow", "action": "publish", "who": "user:anna", "pattern": "a/%u/#"},
            {"id": 12, "effect": "deny", "action": "all", "who": "everybody", "pattern": "#"}]}"##;
        let list = r##"[{"effect": "allow", "action": "publish", "who": "user:anna", "pattern": "a/%u/#"},
            {"effect": "deny", "action": "all", "who": "everybody", "pattern": "#"}]"##;
        for text in [table, typed, json, list] {
            assert_eq!(parse(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn a_prefix_survives_both_forms_of_the_list() {
        let rules = parse("allow all user-prefix:backend- a\nallow all user:backend-* a").unwrap();
        let listed = json!([
            {"effect": "allow", "action": "all", "who": "user:backend-", "prefix": true, "pattern": "a"},
            {"effect": "allow", "action": "all", "who": "user:backend-*", "pattern": "a"},
        ]);
        assert_eq!(json!(rules), listed);
        assert_eq!(parse(&listed.to_string()).unwrap(), rules);
        let nameless = r#"[{"effect": "deny", "action": "all", "who": "everybody", "prefix": true, "pattern": "a"}]"#;
        let error = format!("{:#}", parse(nameless).unwrap_err());
        assert!(error.starts_with("rule 1: `prefix` needs"), "{error}");
    }

    #[test]
    fn an_error_names_its_line() {
        for text in [
            "allow all everybody a/#\nallow all a/#",
            "\nallow all user:jane doe a/#",
            "\nalow all everybody a/#",
            "\nallow all everybody a/#/b",
            "\ndeny all everybody 'meters/+/secret'",
            "\ndeny all user:\"ann\" a",
            "\ndeny all everybody a\\u202eb",
            "\nann:hunter2 is my 'password'",
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.starts_with("line 2: "), "{error}");
            assert!(
                !error.contains("hunter") && !error.contains("password"),
                "{error}"
            );
        }
        let meant_for_anna =
            r#"[{"effect": "allow", "action": "all", "user": "anna", "pattern": "a"}]"#;
        let error = format!("{:#}", parse(meant_for_anna).unwrap_err());
        assert!(
            error.contains("rule 1") && error.contains("`user`"),
            "{error}"
        );
    }
}
