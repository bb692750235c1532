//! What an ACL permits once it is parsed, and which ACLs are refused.

#![expect(clippy::unwrap_used, reason = "tests")]

use magpie_access::Policy;
use magpie_codec::Text;
use serde_json::json;

use super::*;

fn client(username: &'static str, acl: &Value) -> Result<Subject, Invalid> {
    let mut subject = Subject::user(Text::from_static(username), Text::from_static("phone"));
    subject.own_rules = parse(Some(acl), &subject)?;
    Ok(subject)
}

/// A client that may do everything but what this rule denies.
fn denied(username: &'static str, mut rule: Value) -> Subject {
    rule["permission"] = json!("deny");
    client(username, &json!([{"topic": "#"}, rule])).unwrap()
}

fn publishes<const N: usize>(subject: &Subject, topics: [&str; N]) -> [bool; N] {
    topics.map(|topic| Policy::default().publish_modes(subject, topic) != Modes::NONE)
}

fn subscribes<const N: usize>(subject: &Subject, filters: [&str; N]) -> [bool; N] {
    filters.map(|filter| Policy::default().may_subscribe_at(subject, filter, QoS::AtLeastOnce))
}

#[test]
fn a_rule_allows_both_actions_by_default() {
    let acl =
        json!([{"topic": "a/%u"}, {"effect": "allow", "action": "pub", "topics": ["b", "c"]}]);
    let ann = client("ann", &acl).unwrap();
    let topics = ["a/ann", "a/bob", "b", "c"];
    assert_eq!(publishes(&ann, topics), [true, false, true, true]);
    assert_eq!(subscribes(&ann, topics), [true, false, false, false]);
}

#[test]
fn null_is_no_acl_and_an_empty_one_allows_nothing() {
    for (acl, is_allowed) in [(json!(null), true), (json!([]), false), (json!({}), false)] {
        assert_eq!(
            publishes(&client("ann", &acl).unwrap(), ["a"]),
            [is_allowed]
        );
    }
}

#[test]
fn a_deny_with_placeholders_denies() {
    let ann = denied(
        "ann",
        json!({"topics": ["s/${username}", "c-${clientid}/#"]}),
    );
    let topics = ["s/ann", "s/bob", "c-phone/x", "c-other/x"];
    assert_eq!(publishes(&ann, topics), [false, true, false, true]);
    assert_eq!(subscribes(&ann, topics), [false, true, false, true]);
}

#[test]
fn a_name_with_a_slash_escapes_no_deny_and_gains_no_allow() {
    let nested = denied("a/%c", json!({"topic": "s/${username}/#"}));
    assert_eq!(publishes(&nested, ["s/a/%c/x", "s/a/phone"]), [false, true]);
    let nested = client("a/b", &json!([{"topic": "s/${username}"}])).unwrap();
    assert_eq!(publishes(&nested, ["s/a/b"]), [false]);
}

#[test]
fn eq_takes_wildcards_and_placeholders_literally() {
    let ann = denied("ann", json!({"topic": "eq s"}));
    assert_eq!(publishes(&ann, ["s", "t"]), [false, true]);
    assert_eq!(
        subscribes(&ann, ["s", "+", "#", "t"]),
        [false, false, false, true]
    );
    let ann = denied("ann", json!({"topic": "eq a/#"}));
    assert_eq!(publishes(&ann, ["a", "a/b"]), [true, true]);
    assert_eq!(subscribes(&ann, ["a/#", "#", "a/+"]), [false, false, true]);
    let ann = client("ann", &json!([{"topics": ["eq a/${username}", "eq b/%u"]}])).unwrap();
    let topics = ["a/${username}", "a/ann", "b/%u", "b/ann"];
    assert_eq!(publishes(&ann, topics), [true, false, true, false]);
}

#[test]
fn qos_and_retain_limit_a_rule_in_every_spelling() {
    let [zero, one] = [QoS::AtMostOnce, QoS::AtLeastOnce].map(Modes::with_qos);
    let [live, retained] = [false, true].map(Modes::with_retain);
    for (mut rule, modes) in [
        (json!({"qos": [0], "retain": false}), zero & live),
        (json!({"qos": 1, "retain": 1}), one & retained),
        (json!({"qos": "0,1", "retain": "all"}), zero | one),
        (json!({"qos": ["0", 1], "retain": null}), zero | one),
        (json!({"qos": null, "retain": "true"}), retained),
    ] {
        rule["topic"] = json!("s");
        let allowed = |subject| Policy::default().publish_modes(&subject, "s");
        assert_eq!(allowed(client("ann", &json!([rule])).unwrap()), modes);
        assert_eq!(allowed(denied("ann", rule)), Modes::ALL - modes);
    }
}

#[test]
fn the_object_form_lists_all_that_is_allowed() {
    let acl = json!({"pub": ["p/${clientid}"], "sub": ["s/#"], "all": ["eq a"]});
    let ann = client("ann", &acl).unwrap();
    let topics = ["p/phone", "s/x", "a", "b"];
    assert_eq!(publishes(&ann, topics), [true, false, true, false]);
    assert_eq!(subscribes(&ann, topics), [false, true, true, false]);
    assert!(ann.own_rules.unwrap().is_exhaustive);
}

#[test]
fn an_invalid_acl_is_refused_with_the_reason() {
    for (acl, why) in [
        (json!([{"access": "deny", "topic": "s"}]), UNKNOWN_FIELD),
        (
            json!([{"topic": "s", "ipaddr": "10.0.0.0/8"}]),
            UNKNOWN_FIELD,
        ),
        (
            json!([{"topic": "s", "permission": "allow", "effect": "deny"}]),
            REPEATED_FIELD,
        ),
        (json!([{"topic": "s", "topics": ["t"]}]), REPEATED_FIELD),
        (
            json!([{"topic": "s", "permission": "Deny"}]),
            BAD_PERMISSION,
        ),
        (json!([{"topic": "s", "permission": null}]), BAD_PERMISSION),
        (json!([{"topic": "s", "action": "read"}]), BAD_ACTION),
        (json!([{"topic": "a/#/b"}]), BAD_TOPIC),
        (json!([{"topic": "eq "}]), BAD_TOPIC),
        (json!([{"topics": []}]), BAD_TOPIC),
        (json!([{"permission": "deny"}]), BAD_TOPIC),
        (
            json!([{"topic": "s/${client_attrs.group}"}]),
            BAD_PLACEHOLDER,
        ),
        (json!([{"topic": "s", "qos": [3]}]), BAD_QOS),
        (json!([{"topic": "s", "qos": []}]), BAD_QOS),
        (json!([{"topic": "s", "retain": "no"}]), BAD_RETAIN),
        (json!(["s"]), NO_ACL),
        (json!("all"), NO_ACL),
        (json!({"deny": ["s"]}), NO_ACL),
        (json!({"pub": "s"}), NO_ACL),
        (json!([{"topics": vec!["a"; RULES_MAX + 1]}]), TOO_MANY),
    ] {
        assert_eq!(client("ann", &acl).unwrap_err().why, why, "{acl}");
    }
    assert!(client("ann", &json!(vec![json!({"topic": "a"}); RULES_MAX])).is_ok());
    assert!(TOO_MANY.contains(&RULES_MAX.to_string()));
}

fn history(acl: &Value, topic: &str) -> Vec<(u64, u64)> {
    let periods = Policy::default().history_periods(&client("ann", acl).unwrap(), topic);
    periods.iter().map(|it| (it.from_ms, it.until_ms)).collect()
}

#[test]
fn history_needs_its_own_allow_and_no_deny_of_subscribing() {
    let always = [(0, u64::MAX)];
    assert_eq!(history(&json!([{"topic": "#"}]), "a"), []);
    assert_eq!(history(&json!({"sub": ["#"], "all": ["#"]}), "a"), []);
    assert_eq!(history(&json!({"history": ["a/%u"]}), "a/ann"), always);
    for (action, is_denied) in [
        ("history", true),
        ("sub", true),
        ("all", true),
        ("pub", false),
    ] {
        let deny = json!({"permission": "deny", "action": action, "topic": "a/x"});
        let acl = json!([{"action": "history", "topic": "a/#"}, deny]);
        for filter in ["a/x", "a/+"] {
            assert_eq!(history(&acl, filter).is_empty(), is_denied, "{action}");
        }
        assert_eq!(history(&acl, "a/y"), always);
    }
    let reader = client("ann", &json!({"history": ["a"]})).unwrap();
    assert_eq!(
        (publishes(&reader, ["a"]), subscribes(&reader, ["a"])),
        ([false], [false])
    );
}

#[test]
fn each_allow_of_history_adds_its_period() {
    let acl = json!([
        {"action": "history", "topic": "a", "from": 10, "until": 1_700_000_000.123},
        {"action": "history", "topic": "+", "from": "2030-01-01T02:00:00+02:00", "until": null},
    ]);
    let later = (1_893_456_000_000, u64::MAX);
    assert_eq!(history(&acl, "a"), [(10_000, 1_700_000_000_123), later]);
    assert_eq!(history(&acl, "b"), [later]);
}

#[test]
fn a_period_that_would_be_ignored_or_misread_is_refused() {
    for (rule, why) in [
        (
            json!({"action": "history", "until": 1_700_000_000_123_u64}),
            BAD_TIME,
        ),
        (json!({"action": "history", "from": -1}), BAD_TIME),
        (json!({"action": "history", "from": "yesterday"}), BAD_TIME),
        (json!({"action": "history", "qos": 1}), BAD_CONDITION),
        (
            json!({"action": "history", "permission": "deny", "from": 1}),
            BAD_CONDITION,
        ),
        (json!({"action": "subscribe", "until": 1}), BAD_CONDITION),
    ] {
        let mut rule = rule;
        rule["topic"] = json!("a");
        assert_eq!(
            client("ann", &json!([rule])).unwrap_err().why,
            why,
            "{rule}"
        );
    }
}
