//! What `ctl` says before a change, and what `ctl explain` says after it, is what happens to clients.

use magpie_tests::Node;

const LOCKOUT: &str = "clients without credentials cannot connect any more";

fn add_user(node: &Node, name: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "secret").unwrap();
    let file = file.path().display();
    let (code, _, warning) = node.run(&format!("ctl user add {name} --password-file {file}"));
    assert_eq!(code, 0, "{warning}");
    warning
}

/// Asserts that `explain` gives this reason, and that a client fares as it says.
fn explains(node: &Node, user: &str, reason: &str) {
    let told = node.prints(&format!("ctl explain publish {user} a"));
    assert!(told.contains(reason), "{told}");
    let login = match user {
        "-" => String::new(),
        user => format!(" -u {user} -P secret"),
    };
    let (code, _, error) = node.run(&format!("pub -q 1 -t a -n{login}"));
    assert_eq!(code == 0, told.starts_with("allowed"), "{told}{error}");
}

#[test]
fn the_first_rule_warns_that_it_locks_out_clients_without_credentials() {
    let node = Node::new(&[]).started();
    explains(&node, "-", "allowed: there is no rule");
    let (_, _, warning) = node.run("ctl acl add allow all #");
    assert!(warning.contains(LOCKOUT), "{warning}");
    explains(&node, "-", "refused: a client without credentials");
    let second = node.prints("ctl acl add allow all b --dry-run");
    assert!(!second.contains(LOCKOUT), "{second}");
}

#[test]
fn a_cluster_with_logins_is_not_left_open_to_every_user() {
    let node = Node::new(&[]).started();
    // Anonymous clients can use every topic anyway.
    node.ctl("membership add ann chat/1");
    assert!(!node.has_alarm("groups_exposed"));

    add_user(&node, "eve");
    assert!(node.has_alarm("groups_exposed"));
    assert_eq!(node.http.metric("magpie_groups_exposed"), Some(1));
    let why = node.try_ctl("membership add ann chat/2", "").unwrap_err();
    assert!(why.contains("allow subscribe 'user/%u'"), "{why}");
    assert_eq!(node.ctl("membership remove ann chat/1")["changed"], 1);
    assert!(!node.has_alarm("groups_exposed"));

    let rule = node.ctl("acl add allow subscribe user/%u")["id"].clone();
    assert_eq!(node.ctl("membership add ann chat/2")["changed"], 1);
    let preview = node.prints(&format!("ctl acl remove {rule} --dry-run"));
    assert!(preview.contains("--open"), "{preview}");
    let why = node.try_ctl(&format!("acl remove {rule}"), "").unwrap_err();
    assert!(why.contains("--open"), "{why}");
    let (code, _, _) = node.run("pub -q 1 -t chat/2 -n -u eve -P secret");
    assert_ne!(code, 0, "a user who is no member can publish");
    assert!(!node.has_alarm("groups_exposed"));

    assert_eq!(node.ctl(&format!("acl remove {rule} --open"))["left"], 0);
    assert!(node.has_alarm("groups_exposed"));
}

#[test]
fn an_anonymous_listener_does_not_open_the_groups_to_the_users_of_another() {
    let mut node = Node::new(&[("listeners.internal.allow_anonymous", "true")]);
    node.listen("listeners.internal.listen");
    node.start();
    add_user(&node, "eve");
    let why = node.try_ctl("membership add ann chat/1", "").unwrap_err();
    assert!(why.contains("no ACL rule"), "{why}");
}

#[test]
fn the_first_user_warns_that_it_locks_out_clients_without_credentials() {
    let node = Node::new(&[]).started();
    assert!(add_user(&node, "ann").contains(LOCKOUT));
    assert_eq!(add_user(&node, "ben"), "");
    explains(&node, "-", "refused: a client without credentials");
    explains(&node, "ann", "allowed");
    explains(&node, "eve", "refused: there is no such user");
    node.prints("ctl ban add user:ann");
    explains(&node, "ann", "is banned");
}

#[test]
fn nothing_locks_them_out_where_they_are_allowed() {
    let node = Node::anonymous();
    let (_, _, warning) = node.run("ctl acl add allow all # --user ann");
    assert!(warning.contains("no rule yet") && !warning.contains(LOCKOUT));
    explains(&node, "ann", "counts as anonymous");
    assert_eq!(add_user(&node, "ann"), "");
    explains(&node, "ann", "allowed: a rule allows it");
}

#[test]
fn clients_that_are_away_are_named_with_the_subscription_they_lose() {
    let node = Node::anonymous();
    node.prints("ctl acl add allow all #");
    node.prints("sub -c -i owl -q 1 -t day -t night/# -E");
    node.prints("sub -c -i lark -q 1 -t day -E");
    // Their sessions count as away a moment after they have left.
    let started = std::time::Instant::now();
    let told = loop {
        let told = node.prints("ctl acl add deny all night/+ --dry-run");
        if told.contains("of 2 offline clients") || started.elapsed().as_secs() > 60 {
            break told;
        }
    };
    assert!(told.contains("1 of 2 offline clients"), "{told}");
    let row = told.lines().last().unwrap().split_whitespace();
    assert!(row.eq(["owl", "-", "night/#"]), "{told}");
    let told = node.prints("ctl acl add allow all $events/# --dry-run");
    assert!(!told.contains("away"), "{told}");
}
