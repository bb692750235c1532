#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;

/// Each line as `ctl acl import` tells it, without what was said there.
fn told(text: &str) -> Vec<String> {
    let mut imported = read(text).unwrap();
    settle::settle(&mut imported.lines);
    imported.lines.sort_by_key(|line| line.line);
    let tell = |line: &Line| match &line.becomes {
        Becomes::Rule(rule) if line.stricter.is_some() => format!("{} stricter: {rule}", line.line),
        Becomes::Rule(rule) => format!("{} {rule}", line.line),
        Becomes::LeftOut(why) => format!("{} left out: {why}", line.line),
    };
    imported.lines.iter().map(tell).collect()
}

#[test]
fn an_acl_file_of_mosquitto_means_the_same_here() {
    let text = "# ours\r\ntopic read news/#\r\n\r\nuser jane doe\r\ntopic rooms/1\r\ntopic deny rooms/1/secret\r\ntopic write %u/x\r\n\
                pattern readwrite inbox/%u/#\r\npattern deny rooms/+\r\npattern write rooms/#\r\ntopic blue a\r\n";
    let told = told(text);
    let expected = [
        "2 allow subscribe anonymous news/#",
        "5 allow all user:jane doe rooms/1",
        "6 deny all user:jane doe rooms/1/secret",
        "7 left out: %u and %c",
        "8 allow all everybody inbox/%u/#",
        // Jane may still use rooms/1 there: her own lines come first.
        "9 stricter: deny all everybody rooms/+",
        "10 allow publish everybody rooms/#",
        "11 left out: \"blue\"",
    ];
    assert_eq!(told.len(), expected.len(), "{told:#?}");
    for (told, expected) in told.iter().zip(expected) {
        assert!(told.starts_with(expected), "{told}, not {expected}");
    }
}

#[test]
fn lines_of_mosquitto_may_be_indented() {
    let text = "  # ours\nuser ann\n  topic read a\n\tuser ben\n\ttopic read b\n";
    let expected = [
        "3 allow subscribe user:ann a",
        "5 allow subscribe user:ben b",
    ];
    assert_eq!(told(text), expected);
    assert_eq!(told(&text.replace("user", " user")), expected);
}

#[test]
fn rules_of_emqx_are_read_from_json_and_tables() {
    let api = r#"{"data": [
        {"username": "ann", "rules": [
            {"topic": "a/${clientid}/#", "permission": "allow", "action": "publish", "qos": [0, 1, 2], "retain": "all"},
            {"topic": "a/#", "permission": "allow", "action": "subscribe", "qos": [1]},
            {"topic": "\#", "permission": "deny", "action": "all"}]},
        {"clientid": "c1", "rules": [{"topic": "eq b/+", "permission": "allow", "action": "all"}]}], "meta": {"count": 2}}"#
        .replace("\\#", "#");
    let expected = [
        "1 allow publish user:ann a/%c/#",
        "2 left out: a rule cannot be about qos 1 alone",
        "3 left out: line 1 allows some of it and comes first there, but here a deny always wins. The rest is refused as long as no rule allows it",
        "4 left out: a wildcard cannot stand for itself",
    ];
    assert_eq!(told(&api), expected);
    let export = r#"{"version": "4.4", "acl_mnesia": [
        {"type": "username", "type_value": "ann", "topic": "a/b", "action": "pubsub", "access": "allow", "created_at": 1},
        {"type": "all", "topic": "x/#", "action": "sub", "access": "deny", "created_at": 2}]}"#;
    let expected = ["1 allow all user:ann a/b", "2 deny subscribe everybody x/#"];
    assert_eq!(told(export), expected);
    let table = "username;clientid;topic;permission;action;ipaddr\r\nann;;a/b;ALLOW;all;\r\n;;x/#;deny;subscribe;\r\n;c;y;allow;all;10.0.0.1\r\n";
    let expected = [
        "2 allow all user:ann a/b",
        "3 deny subscribe everybody x/#",
        "4 left out: a rule cannot depend on ipaddr",
    ];
    assert_eq!(told(table), expected);
}

#[test]
fn a_page_of_emqx_is_not_taken_for_all_rules() {
    let page = |has_next: bool| {
        let meta = format!(r#"{{"page": 1, "limit": 100, "count": 120, "hasnext": {has_next}}}"#);
        let rule = r#"{"topic": "rooms/secret", "permission": "deny", "action": "all"}"#;
        read(&format!(
            r#"{{"data": [{{"rules": [{rule}]}}], "meta": {meta}}}"#
        ))
    };
    let last = page(false).unwrap();
    assert_eq!(last.lines.len(), 1);
    assert!(last.text().contains("subscribe to rooms/# although"));
    let error = page(true).err().unwrap().to_string();
    assert!(error.contains("page 1 of several"), "{error}");
}

/// There the first rule that matches decides, here any deny.
#[test]
fn a_deny_that_would_win_too_much_is_told() {
    let rule = |who: &str, topic: &str, permission: &str| format!("{who},{topic},{permission}\n");
    let table = |rules: [String; 3]| String::from("username,topic,permission\n") + &rules.concat();
    let last = [
        rule("ann", "a/1", "allow"),
        rule("ann", "a/#", "deny"),
        rule("", "b/#", "allow"),
    ];
    assert!(told(&table(last))[1].starts_with("3 left out: line 2 allows"));
    let between = [
        rule("ann", "a/1", "allow"),
        rule("ann", "a/#", "deny"),
        rule("", "a/2", "allow"),
    ];
    // Without it, Ann could use a/2.
    assert_eq!(
        told(&table(between))[1],
        "3 stricter: deny all user:ann a/#"
    );
    let first = [
        rule("ann", "a/1", "deny"),
        rule("ann", "a/#", "allow"),
        rule("", "a/2", "allow"),
    ];
    assert_eq!(told(&table(first))[0], "2 deny all user:ann a/1");
}

#[test]
fn a_mistyped_user_line_gives_nobody_else_its_rights() {
    let file = |user: &str| format!("topic read news/#\n{user}\ntopic\treadwrite\t#\n");
    for user in ["User admin", "usr admin", "user"] {
        let error = read(&file(user)).err().unwrap().to_string();
        assert!(error.starts_with("line 2 is none of"), "{error}");
    }
    assert_eq!(told(&file("user\tadmin"))[1], "3 allow all user:admin #");
}

#[test]
fn a_rule_about_somebody_never_becomes_one_about_everybody() {
    let table = "type,username,clientid,topic,permission\n\
                 username,ann,,a,allow\nclientid,,c1,a,allow\nusername,,,a,allow\nclientid,,,a,allow\n";
    let expected = [
        "2 allow all user:ann a",
        "3 allow all client:c1 a",
        "4 left out: it names no user",
        "5 left out: it names no client id",
    ];
    assert_eq!(told(table), expected);
    let nested = r#"[{"username": {"re": "^a"}, "topic": "a", "permission": "allow"},
        {"topic": {"eq": "a"}, "permission": "deny"}]"#;
    let expected = [
        "1 left out: a rule cannot depend on nested username",
        "2 left out: it has no topic",
    ];
    assert_eq!(told(nested), expected);
}
