//! A file with rules: what `ctl acl list` prints, with `--json` or without, or the same typed by hand.

use std::path::Path;

use anyhow::{Context as _, bail};
use serde::Deserialize;
use serde_json::{Value, json};

use super::NewRule;
use crate::ctl::import::read_text;

/// What ends a word that was quoted as for a shell, or by a word processor. A deny with them in its pattern would match nothing.
const QUOTES: [char; 4] = ['\'', '"', '’', '”'];

/// Reads the rules; `-` is standard input.
///
/// # Errors
/// What is wrong, and in which line.
pub(super) fn read(path: &Path) -> anyhow::Result<Vec<NewRule>> {
    let text = read_text(path)?;
    let rules = parse(&text).with_context(|| format!("{}", path.display()))?;
    match rules.is_empty() {
        true => bail!("{} has no rule", path.display()),
        false => Ok(rules),
    }
}

fn parse(text: &str) -> anyhow::Result<Vec<NewRule>> {
    if text.trim_start().starts_with(['{', '[']) {
        return from_json(text);
    }
    let lines = (1..).zip(text.lines());
    let rules = lines.filter(|(_, line)| !is_without_rule(line));
    rules
        .map(|(number, line)| from_line(line).with_context(|| format!("line {number}")))
        .collect()
}

fn from_json(text: &str) -> anyhow::Result<Vec<NewRule>> {
    /// As strict as the API: a key that is mistyped would make another rule.
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Listed {
        #[serde(rename = "id")]
        _id: Option<u64>,
        effect: String,
        action: String,
        who: String,
        pattern: String,
    }
    let file: Value = serde_json::from_str(text).context("it begins like JSON and is not")?;
    let rules = file.as_array().or_else(|| file["rules"].as_array());
    let rules = rules.context("this is not what `magpie ctl --json acl list` prints")?;
    let read = |(number, rule): (usize, &Value)| {
        let place = || format!("rule {number}");
        let rule = Listed::deserialize(rule).with_context(place)?;
        let rule = NewRule {
            effect: rule.effect,
            action: rule.action,
            who: rule.who,
            pattern: rule.pattern,
        };
        checked(rule).with_context(place)
    };
    (1..).zip(rules).map(read).collect()
}

/// An empty line, a comment, or the heads of the table.
fn is_without_rule(line: &str) -> bool {
    let line = line.trim();
    line.is_empty() || line.starts_with('#') || line.starts_with("ID ")
}

/// `[ID] EFFECT ACTION WHO PATTERN`, with any space between.
fn from_line(line: &str) -> anyhow::Result<NewRule> {
    let mut words: Vec<&str> = line.split_whitespace().collect();
    if words[0].bytes().all(|byte| byte.is_ascii_digit()) {
        words.remove(0);
    }
    let [effect, action, who, pattern] = words[..] else {
        bail!(
            "a rule is `allow|deny publish|subscribe|all WHO PATTERN`, with WHO one of everybody, anonymous, user:NAME and client:ID; \
             for spaces within a name or a pattern, use what `magpie ctl --json acl list` prints"
        );
    };
    if let Some(word) = [who, pattern].iter().find(|it| it.ends_with(QUOTES)) {
        bail!(
            "write {word} without quotation marks; if they are a part of it, use what `magpie ctl --json acl list` prints"
        );
    }
    checked(NewRule {
        effect: effect.to_owned(),
        action: action.to_owned(),
        who: who.to_owned(),
        pattern: pattern.to_owned(),
    })
}

/// A node would refuse the same rules, but cannot name their lines.
fn checked(rule: NewRule) -> anyhow::Result<NewRule> {
    magpie_access::Rule::deserialize(json!(rule))?;
    Ok(rule)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn rule(effect: &str, action: &str, who: &str, pattern: &str) -> NewRule {
        NewRule {
            effect: effect.to_owned(),
            action: action.to_owned(),
            who: who.to_owned(),
            pattern: pattern.to_owned(),
        }
    }

    #[test]
    fn what_list_prints_is_read_however_it_was_saved() {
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
    fn what_is_not_understood_is_named_with_its_line() {
        for text in [
            "allow all everybody a/#\nallow all a/#",
            "\nallow all user:jane doe a/#",
            "\nalow all everybody a/#",
            "\nallow all everybody a/#/b",
            "\ndeny all everybody 'meters/+/secret'",
            "\ndeny all user:\"ann\" a",
        ] {
            let error = format!("{:#}", parse(text).unwrap_err());
            assert!(error.starts_with("line 2: "), "{error}");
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
