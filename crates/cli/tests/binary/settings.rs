//! Settings that differ between nodes, or from the configuration file.

use magpie_tests::{Cluster, Node, until};
use serde_json::json;

#[test]
fn an_alarm_names_the_setting_and_the_node_that_differ() {
    let mut cluster = Cluster::new(Cluster::CALM);
    cluster.nodes[0].set("cluster.push_filters", "chat/#,inbox/#");
    cluster.nodes[1].set("cluster.push_filters", "inbox/#,chat/#");
    cluster.nodes[1].set("max_connections", 500);
    cluster.start();
    until("all nodes are up", || {
        cluster.nodes[2]
            .http
            .get("/nodes")
            .to_string()
            .matches(r#""up""#)
            .count()
            == 3
    });
    let alarms = cluster.nodes[2].http.get("/alarms");
    let texts = alarms["alarms"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["text"].as_str().unwrap());
    let texts = Vec::from_iter(texts.filter(|it| it.contains("setting")));
    let expected =
        r#"cluster.push_filters is [] on node3, but ["chat/#", "inbox/#"] on node1, node2"#;
    assert!(texts.len() == 1 && texts[0].contains(expected), "{texts:?}");
}

#[test]
fn a_reload_names_the_settings_that_need_a_restart() {
    let mut node = Node::new(&[("config", "magpie.toml")]);
    node.write("magpie.toml", "[cluster]\nerase_within = '1h'\n");
    node.start();
    // The flag overrides `partitions`, and the duration is the same.
    node.write(
        "magpie.toml",
        "partitions = 5\n[cluster]\nerase_within = '60m'\nevents = true\n",
    );
    assert_eq!(
        node.ctl("reload")["needs_restart"],
        json!(["cluster.events"])
    );
    assert!(
        node.prints("ctl reload")
            .contains("only after a restart: cluster.events")
    );
    node.write(
        "magpie.toml",
        "direct_filters = ['a']\n[cluster]\nerase_within = '1h'\n",
    );
    let reloaded = node.ctl("reload");
    assert_eq!(reloaded["needs_restart"], json!([]));
    assert_eq!(reloaded["warnings"][0]["setting"], "direct_filters");
    node.write("magpie.toml", "[cluster]\nevnts = true\n");
    let (code, _, warning) = node.run("ctl reload");
    assert!(
        code == 0 && warning.contains("next start will fail") && warning.contains("evnts"),
        "{warning}"
    );
}
