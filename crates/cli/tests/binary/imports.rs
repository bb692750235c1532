//! Importing users and ACL rules from other brokers. The unit tests of the importers cover the formats; these tests cover the effect.

use std::fmt::Write as _;

use magpie_tests::Node;
use serde_json::Value;
use tempfile::NamedTempFile;

/// Hashes of `secret` with the salt `s4lt`; PBKDF2 with 4096 iterations.
const SHA256_PREFIX: &str = "56fb59a0918a8e898cc46532428936acd1717e608c197eef668b7c6ef2f3c655";
const PBKDF2_SHA256: &str = "73fa1de8ceaa809327880c195f14ebe74452aaa941e6ef921070b1e6deeee9e3";
/// A hash of `secret` with a salt of 64 bytes, as Mosquitto 2.1 makes them.
const ARGON2ID: &str = "$argon2id$v=19$m=1024,t=1,p=1$Lj/Od8+MTHR4qW0gfBw5cViSyshKGMvsm2NPS8IrOQtIzTCk3y5+u67mXDRqZixb4tEkQTIvekusgho4LErwkQ$aB1fdXz10NhutSh+7ZeVs+CSlYAOzBprHL06BJkQwRpskQuui5re4Wq6TrhCE+k2q4zpG1+SykSr/7ngGokXfA";

/// Saves a file as a Windows editor does: in UTF-16, with CR LF.
fn save(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let bytes: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(file.path(), bytes).unwrap();
    file
}

/// Runs `ctl COMMAND FILE`. Returns the exit code and all output.
fn import(node: &Node, command: &str, text: &str) -> (i32, String) {
    let file = save(text);
    let (code, out, error) = node.run(&format!("ctl {command} {}", file.path().display()));
    (code, out + &error)
}

#[track_caller]
fn imports(node: &Node, command: &str, text: &str) -> String {
    let (code, output) = import(node, command, text);
    assert_eq!(code, 0, "{output}");
    output
}

/// The dry run and the real run both fail for the same reason.
#[track_caller]
fn refuses(node: &Node, command: &str, text: &str, reason: &str) {
    for flag in ["--dry-run", "--yes"] {
        let (code, output) = import(node, &format!("{command} {flag}"), text);
        assert!(
            code == 1 && output.contains(reason),
            "{flag}: {code}, {output}"
        );
        assert!(!output.contains("hunter2"), "{output}");
    }
}

fn logs_in(node: &Node, user: &str, password: &str) -> bool {
    let (code, _, error) = node.run(&format!("pub -u {user} -P {password} -t a/1 -n -q 1"));
    assert!(code == 0 || code == 4, "{code}: {error}");
    code == 0
}

/// One field of each row of `ctl user list` or `ctl acl list`.
fn listed(node: &Node, command: &str, rows: &str, field: &str) -> Vec<String> {
    let list = node.prints(&format!("ctl --json {command} list"));
    let list: Value = serde_json::from_str(&list).unwrap();
    let rows = list[rows].as_array().unwrap().iter();
    rows.map(|row| row[field].as_str().unwrap().to_owned())
        .collect()
}

fn users(node: &Node) -> Vec<String> {
    listed(node, "user", "users", "name")
}

fn patterns(node: &Node) -> Vec<String> {
    listed(node, "acl", "rules", "pattern")
}

#[test]
fn users_are_imported_with_their_passwords() {
    let node = Node::anonymous();
    let file = "user_id;password;password_hash;is_superuser\nann;secret;;TRUE\nben;;$8$101$c2FsdA==$aGFzaA==;\n";
    let plan = imports(&node, "user import --dry-run", file);
    assert!(plan.contains("line 2: ann, a superuser"), "{plan}");
    assert!(plan.contains("line 3: ben is LEFT OUT"), "{plan}");
    assert!(users(&node).is_empty());

    let output = imports(&node, "user import", file);
    assert!(output.contains("added 1 of 2 users"), "{output}");
    assert_eq!(users(&node), ["ann"]);
    assert!(logs_in(&node, "ann", "secret") && !logs_in(&node, "ann", "wrong"));
    refuses(&node, "user import", file, "already exists");

    let plan = imports(&node, "user import --dry-run", "eve:one\rjoe:two\r");
    assert_eq!(plan, "line 1: eve\nline 2: joe\n");
}

#[test]
fn a_file_of_another_format_creates_no_users() {
    let node = Node::anonymous();
    let unknown = "not a known format";
    for (text, reason) in [
        ("accounts:\n  - name: ann\n    password: hunter2\n", unknown),
        ("Created: Monday\nLogin,Kennwort\nann,hunter2\n", unknown),
        (
            "username,password,namespace\nann,hunter2,north\n",
            "`namespace`",
        ),
        (r#"{"data": [{"user_id": "ann"}]}"#, "REST API"),
    ] {
        refuses(&node, "user import", text, reason);
    }
    let commented = "// backup\n[{\n\"user_id\": \"ann\",\n\"password\": \"secret\",\n\"is_superuser\": false\n}]";
    imports(&node, "user import", commented);
    assert_eq!(users(&node), ["ann"]);
    assert!(logs_in(&node, "ann", "secret"));
}

#[test]
fn the_password_logs_in_and_its_hash_does_not() {
    let node = Node::anonymous();
    let sql = format!("username,password,salt\nann,{SHA256_PREFIX},s4lt\n");
    refuses(&node, "user import", &sql, "hold hashes");
    imports(
        &node,
        "user import --hash-algorithm sha256 --salt-position prefix",
        &sql,
    );

    let pbkdf2 = format!("user_id,password_hash,salt\nben,{PBKDF2_SHA256},s4lt\n");
    refuses(
        &node,
        "user import",
        &pbkdf2,
        "--hash-algorithm pbkdf2-sha256",
    );
    let guess = imports(
        &node,
        "user import --salt-position prefix --dry-run",
        &pbkdf2,
    );
    assert!(guess.contains("ASSUMED"), "{guess}");
    imports(
        &node,
        "user import --hash-algorithm pbkdf2-sha256 --iterations 4096",
        &pbkdf2,
    );

    imports(&node, "user import", &format!("eve:{ARGON2ID}\n"));
    for (user, hash) in [
        ("ann", SHA256_PREFIX),
        ("ben", PBKDF2_SHA256),
        ("eve", ARGON2ID),
    ] {
        assert!(
            !logs_in(&node, user, hash) && logs_in(&node, user, "secret"),
            "{user}"
        );
    }
}

#[test]
fn mosquitto_rules_are_reported_and_then_apply() {
    let node = Node::anonymous();
    let file =
        "topic read news/#\n\nuser ann\ntopic write news/#\ntopic deny news/closed\ntopic odd a\n";
    let plan = imports(&node, "acl import --dry-run", file);
    for expected in [
        "line 1: allow subscribe anonymous news/#",
        "line 5: deny all user:ann news/closed",
        "line 6: LEFT OUT",
        "will is checked at CONNECT",
    ] {
        assert!(plan.contains(expected), "{plan}");
    }
    let plan = imports(&node, "--json acl import --dry-run", file);
    assert!(plan.contains("will is checked at CONNECT"), "{plan}");
    // Without a terminal, nobody can confirm that a line is left out.
    let (code, output) = import(&node, "acl import", file);
    assert!(code == 1 && output.contains("--yes"), "{output}");
    assert!(patterns(&node).is_empty());

    imports(&node, "acl import --yes", file);
    assert_eq!(patterns(&node), ["news/#", "news/#", "news/closed"]);
    assert_eq!(node.run("sub -t news/# -E").0, 0);
    assert_ne!(node.run("sub -t other -E").0, 0);
    assert_eq!(node.run("pub -q 1 -t news/a -m x").0, 1);
    let (code, _, error) = node.run("sub -t news/# -E --will-topic gone --will-payload x");
    assert!(code != 0 && error.contains("not authorized"), "{error}");
}

#[test]
fn a_closing_deny_in_a_second_file_locks_nobody_out() {
    let node = Node::anonymous();
    imports(&node, "user import", "ann:secret\n");
    let own = r#"{"data": [{"username": "ann", "rules": [{"topic": "a/+", "permission": "allow", "action": "publish"}]}]}"#;
    imports(&node, "acl import", own);
    let closing = r##"{"rules": [{"action": "all", "permission": "deny", "topic": "#"}]}"##;
    let (code, output) = import(&node, "acl import", closing);
    assert!(
        code == 1 && output.contains("even over the cluster's rule 1"),
        "{output}"
    );
    imports(&node, "acl import --yes", closing);
    assert_eq!(node.run("pub -u ann -P secret -q 1 -n -t a/1").0, 0);
    assert_eq!(node.run("pub -u ann -P secret -q 1 -n -t b").0, 1);
}

#[test]
fn everything_that_an_acl_conf_denies_stays_denied() {
    let node = Node::anonymous();
    let file = r##"% Denies that a rule cannot express exactly.
        {deny, all, subscribe, ["$SYS/#", {eq, "#"}]}.
        {deny, {ipaddr, "127.0.0.0/8"}, {publish, [{qos, 1}]}, ["valves/#"]}.
        {allow, all}."##;
    imports(&node, "acl import --yes", file);
    for (command, is_allowed) in [
        ("sub -E -t #", false),
        ("sub -E -t $SYS/#", false),
        ("pub -q 1 -n -t valves/1", false),
        ("sub -E -t valves/#", true),
        ("pub -q 1 -n -t lamps/1", true),
    ] {
        assert_eq!(node.run(command).0 == 0, is_allowed, "{command}");
    }
}

#[test]
fn rules_for_a_prefix_apply_to_the_names_that_start_with_it() {
    let node = Node::anonymous();
    imports(&node, "user import", "backend-1:secret\nann:secret\n");
    let file = r#"{deny, {clientid, {re, "^test-"}}, all, ["jobs/#"]}.
        {allow, {username, {re, "^backend-"}}, all, ["jobs/#"]}."#;
    imports(&node, "acl import", file);
    node.prints("ctl acl add allow publish jobs/own --user-prefix an");
    let subjects = listed(&node, "acl", "rules", "who");
    assert_eq!(subjects, ["client:test-", "user:backend-", "user:an"]);
    for (client, is_allowed) in [
        ("-u backend-1 -i live-1 -t jobs/1", true),
        ("-u backend-1 -i test-1 -t jobs/1", false),
        ("-u ann -i live-1 -t jobs/1", false),
        ("-u ann -i live-1 -t jobs/own", true),
    ] {
        let code = node.run(&format!("pub -P secret -q 1 -n {client}")).0;
        assert_eq!(code == 0, is_allowed, "{client}");
    }
}

#[test]
fn a_dry_run_predicts_the_limits_on_rules() {
    let node = Node::anonymous();
    let lines = |count: usize, start: &str| {
        (0..count).fold(String::new(), |mut text, number| {
            writeln!(text, "{start}/{number}").unwrap();
            text
        })
    };
    let (import, add) = ("acl import", "acl add --dry-run --file");
    refuses(&node, import, &lines(50_000, "topic a"), "can have 10000");
    let (code, output) = self::import(&node, add, &lines(50_000, "allow all everybody a"));
    assert!(code == 1 && output.contains("can have 10000"), "{output}");
    let long = format!("topic {}", "x".repeat(3000));
    refuses(&node, import, &lines(1000, &long), "2 MiB");

    imports(&node, "acl import --dry-run", &lines(10_000, "topic a"));
    imports(&node, import, &lines(10_000, "topic a"));
    refuses(&node, import, "topic b\n", "10001 rules");
    assert_eq!(patterns(&node).len(), 10_000);
}
