//! The searches and filters of the lists, and the resource usage of the nodes.

use magpie_client::Client;
use magpie_codec::{ProtocolVersion, Text};
use magpie_tests::Cluster;

use super::operators::{chat, column};

#[tokio::test(flavor = "multi_thread")]
async fn clients_are_found_by_substring_node_and_address() {
    let mut cluster = Cluster::calm();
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
        let page = asked.http.get(&path);
        assert_eq!(column(&page, "clients", "id"), expected, "{path}");
        assert_eq!(page["total"], expected.len(), "{path}");
        let listed = asked.ctl(&format!("clients --all-nodes {}", flags.join(" ")));
        assert_eq!(column(&listed, "clients", "id"), expected, "{flags:?}");
    }
    let page = asked.http.get("/clients?node=node3");
    assert_eq!(column(&page, "clients", "node"), ["node3"]);
    for (field, value) in [("node", "node9"), ("address", "127.0.0")] {
        let request = format!("GET /clients?nodes=all&{field}={value}");
        assert_eq!(asked.http.expect(&request, "", 400)["field"], field);
    }
    let page = asked.http.get("/topics?search=BEN");
    assert_eq!(column(&page, "topics", "filter"), ["chat/ben/#"]);

    // Without a quorum, the dead nodes are missing and this one still responds.
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let asked = &cluster.nodes[0];
    let text = asked.try_ctl("clients --node node2", "").unwrap_err();
    assert!(text.contains("node2 does not answer"), "{text}");
    let usage = asked.http.get("/resources");
    assert_eq!(column(&usage, "nodes", "name"), ["node1"]);
    assert_eq!(column(&usage, "missing", "node").len(), 2, "{usage}");
    for field in ["cpu_cores", "memory_bytes", "disk_free_bytes"] {
        assert!(usage["nodes"][0][field].as_u64() > Some(0), "{usage}");
    }
}
