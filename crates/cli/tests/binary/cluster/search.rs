//! The searches and filters of the lists, and the resource usage of the nodes.

use magpie_client::Client;
use magpie_codec::{ProtocolVersion, Text};
use serde_json::Value;

use super::nodes::Cluster;
use super::operators::{chat, column, get};

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_found_by_substring_node_and_address() {
    let mut cluster = Cluster::start().await;
    let _connected = chat(&cluster).await;
    let mut options = cluster.nodes[1].options(ProtocolVersion::V5);
    options.client_id = Text::try_from("iPhone").unwrap();
    options.username = Some(Text::try_from("ben").unwrap());
    options.password = Some(String::from("ben's").into());
    let _phone = Client::connect(options).await.unwrap();
    let asked = &cluster.nodes[0];
    let all = ["ann-tablet", "ben-phone", "iPhone"];
    for (filters, expected) in [
        (&[("search", "PHONE")][..], &all[1..]),
        (&[("search", "Ben")], &all[1..]),
        (&[("search", "n-t")], &all[..1]),
        (&[("search", "zoe")], &[]),
        (&[("node", "node2")], &["ann-tablet", "iPhone"]),
        (&[("node", "node1")], &[]),
        (&[("node", "node2"), ("search", "phone")], &all[2..]),
        (&[("address", "127.0.0.1")], &all),
        (&[("address", "127.0.0.0/8")], &all),
        (&[("address", "127.0.0.2")], &[]),
        (&[("address", "::/0")], &[]),
    ] {
        let (mut path, mut flags) = (String::from("/clients?nodes=all"), Vec::new());
        for (name, value) in filters {
            path += &format!("&{name}={value}");
            flags.push(format!("--{name}={value}"));
        }
        let page = get(asked, &path).await;
        assert_eq!(column(&page, "clients", "id"), expected, "{path}");
        assert_eq!(page["total"], expected.len(), "{path}");
        let mut arguments = vec!["clients", "--all-nodes"];
        arguments.extend(flags.iter().map(String::as_str));
        let (_, text) = asked.ctl(&arguments, "");
        let listed: Value = serde_json::from_str(&text).expect(&text);
        assert_eq!(column(&listed, "clients", "id"), expected, "{flags:?}");
    }
    let page = get(asked, "/clients?node=node3").await;
    assert_eq!(column(&page, "clients", "node"), ["node3"]);
    for (field, value) in [("node", "node9"), ("address", "127.0.0")] {
        let request = format!("GET /api/v1/clients?nodes=all&{field}={value}");
        let answer = asked.http(&request, "").await;
        assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
        assert!(
            answer.contains(&format!(r#""field":"{field}""#)),
            "{answer}"
        );
    }
    let page = get(asked, "/topics?search=BEN").await;
    assert_eq!(column(&page, "topics", "filter"), ["chat/ben/#"]);

    // Without a quorum, the dead nodes are missing and this one still responds.
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let asked = &cluster.nodes[0];
    let (done, text) = asked.ctl(&["clients", "--node", "node2"], "");
    assert!(!done && text.contains("node2 does not answer"), "{text}");
    let usage = get(asked, "/resources").await;
    assert_eq!(column(&usage, "nodes", "name"), ["node1"]);
    assert_eq!(column(&usage, "missing", "node").len(), 2, "{usage}");
    for field in ["cpu_cores", "memory_bytes", "disk_free_bytes"] {
        assert!(usage["nodes"][0][field].as_u64() > Some(0), "{usage}");
    }
}
