#![expect(clippy::unwrap_used, reason = "tests")]

use magpie_admin::api::acl::AclRule;

use super::*;

/// Imports `text` into a cluster with the `existing` rules. Compares each outcome with its expected beginning.
#[track_caller]
fn check_with(existing: &[&str], text: &str, expected: &[&str]) {
    let rule = |(id, rule): (u64, &&str)| {
        let words: Vec<&str> = rule.split(' ').collect();
        let rule =
            json!({ "effect": words[0], "action": words[1], "who": words[2], "pattern": words[3] });
        AclRule {
            id,
            rule: serde_json::from_value(rule).unwrap(),
        }
    };
    let existing: Vec<AclRule> = (1..).zip(existing).map(rule).collect();
    let mut imported = read(text, None).unwrap();
    precedence::resolve(&mut imported, &existing);
    let outcome = |line: &Line| {
        let (Place::Line(number) | Place::Entry(number)) = line.place;
        match (&line.becomes, &line.stricter) {
            (Becomes::Rule(rule), Some(why)) => format!("{number} stricter: {rule}: {why}"),
            (Becomes::Rule(rule), None) => format!("{number} {rule}"),
            (Becomes::LeftOut(_), _) if line.is_redundant => format!("{number} redundant"),
            (Becomes::LeftOut(why), _) => format!("{number} left out: {why}"),
        }
    };
    let found: Vec<String> = imported.lines.iter().map(outcome).collect();
    let matches = |(found, expected): (&String, &&str)| match expected.contains(": ") {
        true => found.starts_with(expected),
        false => found == expected,
    };
    let is_equal = found.len() == expected.len() && found.iter().zip(expected).all(matches);
    assert!(is_equal, "{found:#?}");
}

#[track_caller]
fn check(text: &str, expected: &[&str]) {
    check_with(&[], text, expected);
}

/// The text may contain the password `hunter2`, which must not be quoted.
#[track_caller]
fn check_refused(text: &str, expected: &str) {
    let error = format!("{:#}", read(text, None).err().expect(text));
    assert!(error.contains(expected), "{text}\n{error}");
    assert!(!error.contains("hunter"), "{error}");
}

#[test]
fn a_vernemq_file_keeps_its_meaning_or_causes_a_warning() {
    let text = "topic read news\npattern %m/%u\npattern in/%c\npattern to-%u\n";
    let report = |dialect| {
        let imported = read(text, dialect).unwrap();
        imported.report(&imported.notes())
    };
    let left_out = "line 2: LEFT OUT, a rule cannot express VerneMQ's mountpoint";
    let named = report(Some(Dialect::Vernemq));
    for line in [
        "line 1: allow subscribe everybody news",
        left_out,
        "line 3: allow all everybody in/%c",
        "line 4: LEFT OUT, a rule cannot express a literal %u",
    ] {
        assert!(named.contains(line), "{named}");
    }
    let assumed = report(None);
    for line in [
        "line 1: allow subscribe anonymous news",
        left_out,
        "--from vernemq",
    ] {
        assert!(assumed.contains(line), "{assumed}");
    }
    assert!(!report(Some(Dialect::Mosquitto)).contains("VerneMQ"));
    assert!(read("topic deny a\n", Some(Dialect::Vernemq)).is_err());
}

#[test]
fn a_mosquitto_acl_file_keeps_its_meaning() {
    let text = "# ours\ntopic read news/#\n\nuser jane doe\ntopic rooms/1\ntopic deny rooms/1/secret\ntopic write %u/x\n\
                pattern readwrite inbox/%u/#\npattern deny rooms/+\npattern write rooms/#\ntopic blue a\ntopic deny b/%c\n";
    let expected = [
        "2 allow subscribe anonymous news/#",
        "5 allow all user:jane doe rooms/1",
        "6 deny all user:jane doe rooms/1/secret",
        "7 left out: a rule cannot express a literal %u",
        "8 allow all everybody inbox/%u/#",
        // In Mosquitto, Jane may use rooms/1, since her own lines come first.
        "9 stricter: deny all everybody rooms/+: a deny always wins here, even over line 5",
        "10 allow publish everybody rooms/#",
        "11 left out: \"blue\"",
        "12 stricter: deny all user:jane doe b/+: ",
    ];
    check(text, &expected);
}

#[test]
fn mosquitto_lines_may_have_any_white_space() {
    let text = "  # ours\nuser\tann\n  topic\tread\ta\n\tuser\tben\n\ttopic\tread\tb\n";
    check(
        text,
        &[
            "3 allow subscribe user:ann a",
            "5 allow subscribe user:ben b",
        ],
    );
}

#[test]
fn a_mistyped_user_line_does_not_give_its_rules_to_others() {
    for user in ["User admin", "usr admin", "user", "admin:hunter2"] {
        let text = format!("topic read news/#\n{user}\ntopic readwrite #\n");
        check_refused(&text, "line 2 is none of");
    }
}

#[test]
fn emqx_rules_are_read_from_json_and_csv() {
    let api = r##"{"data": [
        {"username": "ann", "rules": [
            {"topic": "a/${clientid}/#", "permission": "allow", "action": "publish", "qos": [0, 1, 2], "retain": "all"},
            {"topic": "a/#", "permission": "allow", "action": "subscribe", "qos": [1]},
            {"topic": "#", "permission": "deny", "action": "all"}]},
        {"clientid": "c1", "rules": [{"topic": "eq b/+", "permission": "allow", "action": "all"}]}], "meta": {"count": 2}}"##;
    let expected = [
        "1 allow publish user:ann a/%c/#",
        "2 left out: a rule cannot express a condition on qos",
        "3 redundant",
        "4 left out: a rule cannot express a literal wildcard",
    ];
    check(api, &expected);
    let table = "user list\nusername;clientid;topic;permission;action;ipaddr\nann;;a/b;ALLOW;all;\n$all;;x/#;deny;subscribe;\n;c;y;allow;all;10.0.0.1\n";
    let expected = [
        "3 allow all user:ann a/b",
        "4 deny subscribe everybody x/#",
        "5 left out: a rule cannot express a condition on ipaddr",
    ];
    check(table, &expected);
}

#[test]
fn the_newest_rule_of_emqx_4_comes_first() {
    let export = r#"{"version": "4.4", "acl_mnesia": [
        {"type": "username", "type_value": "ann", "topic": "a/#", "action": "pubsub", "access": "allow", "created_at": 1},
        {"type": "username", "type_value": "ann", "topic": "a/b", "action": "sub", "access": "deny", "created_at": 2}]}"#;
    check(
        export,
        &["1 allow all user:ann a/#", "2 deny subscribe user:ann a/b"],
    );
}

#[test]
fn an_allow_for_one_client_never_applies_to_all() {
    let table = "type,username,clientid,topic,permission\n\
                 username,ann,,a,allow\nclientid,,c1,a,allow\nusername,,,a,allow\nclientid,,,a,allow\n,ann,c1,a,allow\n";
    let expected = [
        "2 allow all user:ann a",
        "3 allow all client:c1 a",
        "4 left out: a rule cannot express a subject without a name",
        "5 left out: a rule cannot express a subject without a name",
        "6 left out: a rule cannot express a combination",
    ];
    check(table, &expected);
    let nested = r#"[{"username": {"re": "^a"}, "topic": "a", "permission": "allow"}]"#;
    check(
        nested,
        &["1 left out: a rule cannot express a condition on nested username"],
    );
    let single = r#"{"username": "ann", "rules": [{"topic": "a", "permission": "allow"}]}"#;
    check(single, &["1 allow all user:ann a"]);
    for unnamed in [
        single.replace("ann", ""),
        r#"{"data": [{"rules": [{"topic": "a", "permission": "allow"}]}]}"#.to_owned(),
    ] {
        check(
            &unnamed,
            &["1 left out: a rule cannot express a subject without a name"],
        );
    }
}

#[test]
fn a_deny_that_cannot_be_expressed_is_widened_or_refused() {
    let rules = r##"[{"username": "ann", "topic": "a", "permission": "deny", "action": "publish", "retain": true},
        {"topic": "b/${cert_common_name}/#", "permission": "deny", "ipaddr": "10.0.0.0/8"},
        {"username": "ann", "clientid": "c1", "topic": "c", "permission": "deny", "action": "write"},
        {"topic": "#", "permission": "allow"}]"##;
    let expected = [
        "1 stricter: deny publish user:ann a: a rule cannot express a condition on retain",
        "2 stricter: deny all everybody b/+/#: ",
        "3 stricter: deny all user:ann c: ",
        "4 allow all everybody #",
    ];
    check(rules, &expected);
    check_refused(
        "topic,permission\na/#/b,deny\n",
        "line 2: this deny rule is invalid",
    );
    check_refused("topic,permission\na,denied\n", "line 2: its permission");
    check_refused("topic deny a # old\n", "line 1: this deny rule is invalid");
    check_refused(
        r#"[{"topic": {"eq": "a"}, "permission": "deny"}]"#,
        "entry 1: this deny",
    );
}

#[test]
fn a_deny_is_left_out_only_if_no_later_rule_allows_its_topics() {
    let table = |rows: &str| format!("username,topic,permission\n{rows}");
    let (ann, other) = ("2 allow all user:ann a/1", "4 allow all everybody b/#");
    check(
        &table("ann,a/1,allow\nann,a/#,deny\n,b/#,allow"),
        &[ann, "3 redundant", other],
    );
    let expected = [
        ann,
        "3 stricter: deny all user:ann a/#: ",
        "4 allow all everybody a/2",
    ];
    check(&table("ann,a/1,allow\nann,a/#,deny\n,a/2,allow"), &expected);
    let expected = ["2 deny all user:ann a/1", "3 allow all user:ann a/#"];
    check(&table("ann,a/1,deny\nann,a/#,allow"), &expected);
    // In an SQL table the deny comes first; in the built-in database, the user's rule.
    let expected = [
        "2 stricter: deny all everybody a/1: ",
        "3 allow all user:ann a/#",
    ];
    check(&table(",a/1,deny\nann,a/#,allow"), &expected);
}

#[test]
fn conflicts_with_the_rules_of_the_cluster_are_reported() {
    let users =
        r#"{"data": [{"username": "ann", "rules": [{"topic": "a/#", "permission": "allow"}]}]}"#;
    let all =
        |topic: &str| format!(r#"{{"rules": [{{"topic": "{topic}", "permission": "deny"}}]}}"#);
    let (allow, deny) = ("allow all user:ann a/#", "deny all everybody a/b");
    check_with(&[allow], &all("#"), &["1 redundant"]);
    let overrides = "1 stricter: deny all everybody a/b: a deny always wins here, even over the cluster's rule 1";
    check_with(&[allow], &all("a/b"), &[overrides]);
    check_with(&[allow], &all("b"), &["1 deny all everybody b"]);
    let overridden = "1 stricter: allow all user:ann a/#: the cluster's rule 1 denies";
    check_with(&[deny], users, &[overridden]);
    check(
        &(all("#") + users),
        &["1 redundant", "2 allow all user:ann a/#"],
    );
    let again = "user ann\ntopic a/#\ntopic deny a/b\n";
    let expected = ["2 allow all user:ann a/#", "3 deny all user:ann a/b"];
    check_with(&[allow, "deny all user:ann a/b"], again, &expected);
}

#[test]
fn an_acl_conf_is_read() {
    let text = r##"%% Who's who: {allow, all}.
        {allow, {username, {re, "^monitor$"}}, subscribe, ["$SYS/#"]}.
        {allow, {ipaddr, "127.0.0.1"}, all, ["#"]}.
        {allow, {'or', [{user, "ann"}, {client, <<"c%1"/utf8>>}]}, % two subjects
            {publish, [{qos, [0, 1, 2]}, {retain, all}]}, ["up/${clientid}", {eq, "a \"b\""}]}.
        {allow, all, {publish, [{qos, 0}]}, ["fast"]}.
        {deny, all, subscribe, ["$SYS/#", {eq, "#"}]}.
        {deny, {'and', [{clientid, {re, "^test-\d"}}, {username, "ben"}]}, pubsub, ["live/%c"]}.
        {allow, all}.
        {deny, all, all, ["late"]}."##;
    let expected = [
        "2 allow subscribe user:monitor $SYS/#",
        "3 left out: a rule cannot express a condition on ipaddr",
        "4 allow publish user:ann up/%c",
        "4 allow publish user:ann a \"b\"",
        "4 allow publish client:c%1 up/%c",
        "4 allow publish client:c%1 a \"b\"",
        "6 left out: a rule cannot express a condition on qos",
        "7 redundant",
        "7 stricter: deny subscribe everybody (wildcard): ",
        "8 stricter: deny all user:ben live/%c: a rule cannot express a regular expression",
        "9 allow all everybody #",
        "10 left out: EMQX never reaches it after line 9",
    ];
    check(text, &expected);
}

#[test]
fn a_regular_expression_for_a_prefix_becomes_a_rule_for_that_prefix() {
    let text = r#"{deny, {clientid, {re, "^test\\.eu-.*$"}}, all, ["live/#"]}.
        {allow, {username, {re, "^backend-"}}, all, ["jobs/#"]}.
        {deny, {username, {re, "^guest-.*"}}, all, ["jobs/#"]}.
        {deny, {username, {re, "^back"}}, all, ["jobs/#"]}.
        {allow, {username, {re, "backend-"}}, all, ["a"]}.
        {allow, {username, {re, "^backend-?"}}, all, ["a"]}.
        {allow, {username, {re, "^backend.eu"}}, all, ["a"]}.
        {allow, {username, {re, "^backend-|ops"}}, all, ["a"]}.
        {allow, {username, {re, "^backend-\\d"}}, all, ["a"]}."#;
    let expected = [
        "1 deny all client-prefix:test.eu- live/#",
        "2 allow all user-prefix:backend- jobs/#",
        "3 deny all user-prefix:guest- jobs/#",
        // It would override line 2, which came first.
        "4 redundant",
        "5 left out: a rule cannot express a regular expression",
        "6 left out: a rule cannot express a regular expression",
        "7 left out: a rule cannot express a regular expression",
        "8 left out: a rule cannot express a regular expression",
        "9 left out: a rule cannot express a regular expression",
    ];
    check(text, &expected);
    let database = r#"{"rules": [{"permission": "allow", "action": "all", "topic": "a", "username_re": "^backend-"},
        {"permission": "deny", "action": "all", "topic": "b", "clientid_re": "^test-"}]}"#;
    let expected = [
        "1 allow all user-prefix:backend- a",
        "2 deny all client-prefix:test- b",
    ];
    check(database, &expected);
}

#[test]
fn a_deny_of_all_topics_includes_the_system_topics() {
    let text = r#"{deny, {user, "ben"}, all, all}. {allow, all, subscribe, "$SYS/#"}. {allow, {security_profile, legacy}}."#;
    let expected = [
        "1 deny all user:ben #",
        "1 left out: a rule cannot express the exception",
        "1 left out: a rule cannot express a condition on security_profile",
    ];
    check(text, &expected);
}

#[test]
fn a_broken_acl_conf_is_refused_with_its_line() {
    check_refused("{allow, all}.\n{deny, all}", "line 2: expected `.`");
    check_refused(
        "%\n{deny, all, all, [\"hunter2]}.\n",
        "line 2: a quotation mark",
    );
    check_refused(
        "{allow, all}.\n{password, \"hunter2\"}.",
        "line 2 is neither",
    );
    check_refused("{deny, all, all, [7]}.", "line 1: a topic is");
    check_refused(&format!("{{allow, {}", "[".repeat(100_000)), "nested");
    let many = |term: &str| vec![term; 1000].join(",");
    let product = format!(
        "{{allow, {{'or', [{}]}}, all, [{}]}}.",
        many("all"),
        many("\"a\"")
    );
    check_refused(&product, "a cluster can have 10000");
}

#[test]
fn an_unknown_column_is_not_printed() {
    let imported = read(
        "username,password,topic,permission\nann,hunter2,a,allow\n",
        None,
    )
    .unwrap();
    let printed = imported.report(&[]) + &json!(imported.lines).to_string();
    assert!(
        printed.contains("password=...") && !printed.contains("hunter"),
        "{printed}"
    );
}
