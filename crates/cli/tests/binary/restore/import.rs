//! The result of `magpie import` is ordinary history in a restored cluster.

use std::fs;

use magpie_failpoint::wall_ms;
use magpie_tests::{Node, scratch_dir};
use serde_json::{Value, json};

use super::gaps::page;
use super::offline;

const DAY_S: u64 = 86_400;

fn lines() -> String {
    let message = |id: u64, topic: &str, days: u64, sender: &str, payload: &str| {
        json!({
            "type": "message", "id": id, "topic": topic, "sender": sender, "payload": payload,
            "time_ms": wall_ms() - days * DAY_S * 1000,
        })
    };
    let mut edit = message(4, "chat/1", 10, "ann", "edit");
    edit["edits"] = 3.into();
    let lines = [
        edit,
        message(3, "chat/1", 20, "ann", "third"),
        message(2, "chat/1", 300, "cy", "second"),
        message(1, "chat/1", 900, "ann", "first"),
        message(1, "old/1", 2, "ann", "expired"),
        json!({"type": "membership", "user": "ben", "filter": "chat/1", "read": 1, "muted_until": "2100-01-01T00:00:00Z"}),
        json!({"type": "rule", "filter": "chat/+", "for_s": 1000 * DAY_S, "edit_within_s": 60}),
        json!({"type": "rule", "filter": "old/+", "for_s": DAY_S}),
    ];
    lines.map(|it| it.to_string()).join("\n")
}

#[test]
fn imported_messages_page_count_expire_and_can_be_removed() {
    let scratch = scratch_dir();
    let home = scratch.path();
    fs::write(home.join("chats"), lines()).unwrap();
    fs::write(home.join("bad"), "\n{}").unwrap();
    let refusal = offline(home, "import chats bad --to backup", 1);
    assert!(refusal.contains("bad:2: \"type\" is missing"), "{refusal}");
    let report = offline(home, "import chats --to backup --dry-run", 0);
    assert!(
        report.contains("\"for_s\": 1, first at chats:5"),
        "{report}"
    );
    assert!(!home.join("backup").exists());

    offline(home, "import - --to backup --partitions 2 < chats", 0);
    assert!(offline(home, "import chats --to backup", 1).contains("not empty"));
    let restored = offline(home, "restore backup --data-dir new --partitions 4", 0);
    assert!(!restored.contains("warning"), "{restored}");
    let node = Node::at(home, "new", &[("cluster.chats", "true")]).started();
    let map = fs::read_to_string(home.join("backup/ids.jsonl")).unwrap();
    let new_id = |id: &str| {
        let mut lines = map.lines().map(|it| it.parse::<Value>().unwrap());
        lines
            .find(|it| it["topic"] == "chat/1" && it["id"] == id)
            .unwrap()["new_id"]
            .take()
    };

    let from = format!("from={}", wall_ms() - 999 * DAY_S * 1000);
    assert_eq!(page(&node, 1, &from), "first second third edit");
    assert_eq!(node.http.get("/messages/old%2F1")["messages"], json!([]));
    let chat = &node.http.get("/users/ben/chats")["chats"][0];
    assert_eq!(chat["unread"], 2);
    assert_eq!(chat["read"], new_id("1"));
    assert_eq!(chat["newest_edit"]["edits"], new_id("3"));
    assert_eq!(chat["muted_until_ms"], 4_102_444_800_000_u64);

    let delete = json!({"topic": "chat/1", "deletes": new_id("3"), "payload": "delete"});
    node.http.expect("POST /publish", delete, 200);
    node.http
        .expect("DELETE /users/cy/data?messages=true", "", 200);
    assert_eq!(page(&node, 1, ""), "delete first");
}

#[test]
fn a_restore_refuses_what_does_not_fit_into_memory_and_sets_the_replication_factor() {
    let scratch = scratch_dir();
    let home = scratch.path();
    let data = "x".repeat(500);
    let membership = |number: u32| {
        let (user, filter) = (format!("u{}", number / 50), format!("chat/{number}"));
        json!({"type": "membership", "user": user, "filter": filter, "data": data}).to_string()
    };
    let lines = Vec::from_iter((0..20_000).map(membership));
    fs::write(home.join("chats"), lines.join("\n")).unwrap();
    offline(home, "import chats --to backup --partitions 2", 0);

    // An empty cluster needs 128 MiB, and these memberships take 11 MiB.
    let restore = "restore backup --data-dir new --replication-factor 5 --memory-max";
    let refusal = offline(home, &format!("{restore} 140MiB"), 1);
    assert!(refusal.contains("--memory-max is only 140"), "{refusal}");
    let restored = offline(home, &format!("{restore} 160MiB"), 0);
    assert!(restored.contains("need about 14"), "{restored}");
    let mut node = Node::at(home, "new", &[("cluster.chats", "true")]).started();
    assert_eq!(node.http.get("/replication")["factor"], 5);
    node.kill();

    let restore = "restore --from-data-dir new --data-dir newer --yes --memory-max";
    let refusal = offline(home, &format!("{restore} 140MiB"), 1);
    assert!(refusal.contains("needs about 14"), "{refusal}");
    let restored = offline(home, &format!("{restore} off"), 0);
    assert!(restored.contains("replication factor is 5"), "{restored}");
}
