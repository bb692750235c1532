//! Users and rules that come from other brokers.

use crate::clients::node::Node;

/// As an editor of Windows saves it.
fn save(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let bytes: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(file.path(), bytes).unwrap();
    file
}

#[test]
fn rules_of_mosquitto_are_told_and_then_hold() {
    let node = Node::start();
    let file = save(
        "topic read news/#\n\nuser ann\ntopic write news/#\ntopic deny news/closed\ntopic odd a\n",
    );
    let import = format!("ctl acl import {}", file.path().display());
    let told = node.prints(&format!("{import} --dry-run"));
    assert!(
        told.contains("line 1: allow subscribe anonymous news/#"),
        "{told}"
    );
    assert!(
        told.contains("line 5: deny all user:ann news/closed"),
        "{told}"
    );
    assert!(told.contains("line 6: LEFT OUT"), "{told}");
    // Nobody is there to be asked whether it may go without a line.
    let (code, _, error) = node.run(&import);
    assert_eq!(code, 1);
    assert!(error.contains("--yes"), "{error}");
    assert!(!node.prints("ctl acl list").contains("news"));

    node.prints(&format!("{import} --yes"));
    let rules = node.prints("ctl acl list");
    assert_eq!(rules.matches("news/").count(), 3, "{rules}");
    assert_eq!(node.run("sub -t news/# -E").0, 0);
    assert_ne!(node.run("sub -t other -E").0, 0);
    assert_eq!(node.run("pub -q 1 -t news/a -m x").0, 1);
}

#[test]
fn users_come_with_their_passwords() {
    let node = Node::start();
    let hash = "$argon2id$v=19$m=19456,t=2,p=1$bm9ib2R5aGFzdGhpcw$aU5JjsqyTnLEbTcPDWWVNOxJDCOwsPUo7WiZH9A0Jwg";
    let file = save(&format!(
        "user_id;password;password_hash;is_superuser\nann;secret;;TRUE\nben;;$8$101$c2FsdA==$aGFzaA==;\neve;;{hash};\n"
    ));
    let import = format!("ctl user import {}", file.path().display());
    let told = node.prints(&format!("{import} --dry-run"));
    assert!(told.contains("line 2: ann, a superuser"), "{told}");
    assert!(told.contains("line 3: ben is LEFT OUT"), "{told}");
    assert!(!node.prints("ctl user list").contains("ann"));

    let added = node.prints(&import);
    assert!(added.contains("2 users are added"), "{added}");
    let users = node.prints("ctl user list");
    assert!(
        users.contains("ann") && users.contains("eve") && !users.contains("ben"),
        "{users}"
    );
    assert_eq!(node.run("pub -u ann -P secret -t a -n -q 1").0, 0);
    assert_eq!(node.run("pub -u ann -P wrong -t a -n -q 1").0, 4);
    // Whoever is there stays as it is.
    let (code, _, error) = node.run(&import);
    assert_eq!(code, 1);
    assert!(error.contains("stays as it is"), "{error}");
}

#[test]
fn lines_may_end_with_a_carriage_return_alone() {
    let node = Node::start();
    let file = save("ann:one\rben:two\r");
    let import = format!("ctl user import {} --dry-run", file.path().display());
    assert_eq!(node.prints(&import), "line 1: ann\nline 2: ben\n");
}
