//! Changes of settings in a running cluster, by command and by file.

use magpie_tests::{Cluster, Node, until};
use serde_json::{Value, json};

/// The value and its source.
fn setting(node: &Node, name: &str) -> Value {
    let list = node.http.get("/settings");
    let mut all = list["settings"].as_array().unwrap().iter();
    let setting = all.find(|it| it["name"] == name).unwrap();
    json!([setting["value"], setting["source"]])
}

fn alarms(node: &Node) -> Vec<String> {
    let alarms = node.prints("ctl alarms");
    alarms
        .lines()
        .filter(|it| it.contains("The setting"))
        .map(str::to_owned)
        .collect()
}

fn reload(node: &Node, file: &str) -> Value {
    node.write("magpie.toml", file);
    node.ctl("reload")
}

fn retain(node: &Node, topic: &str) -> bool {
    let message = json!({ "topic": topic, "payload": "x", "qos": 1, "retain": true });
    node.http.call("POST /publish", message).status == 200
}

#[test]
fn files_decide_when_they_agree_unless_a_value_is_set() {
    const NAME: &str = "cluster.erase_within";
    let mut cluster = Cluster::new(Cluster::CALM);
    for (node, value) in cluster.nodes.iter_mut().zip(["2h", "120m"]) {
        node.set("config", "magpie.toml");
        node.write("magpie.toml", format!("{NAME} = '{value}'"));
    }
    cluster.start();
    let [first, second, bare] = &cluster.nodes;
    assert_eq!(setting(bare, NAME), json!(["2h", "file"]));
    assert_eq!(alarms(bare), [""; 0]);

    let file = format!("{NAME} = '3h'");
    assert_eq!(reload(first, &file)["warnings"][0]["setting"], NAME);
    assert_eq!(setting(first, NAME), json!(["2h", "file"]));
    let expected = r#"is "3h" in the configuration of node1, but all nodes use "2h""#;
    assert!(matches!(&alarms(first)[..], [one] if one.contains(expected)));
    assert_eq!(reload(second, &file)["warnings"], json!([]));
    assert_eq!(setting(bare, NAME), json!(["3h", "file"]));

    let changed = bare.ctl(&format!("settings set {NAME} 4h"));
    assert!(changed["warnings"].to_string().contains("node1, node2"));
    for node in &cluster.nodes {
        assert_eq!(node.http.get("/erasures")["within_s"], 4 * 3600);
    }
    assert_eq!(
        first.ctl(&format!("settings set {NAME} 240m"))["changes"],
        json!([])
    );
    first.ctl(&format!("settings unset {NAME}"));
    assert_eq!(setting(bare, NAME), json!(["3h", "file"]));
    reload(first, "");
    reload(second, "");
    assert_eq!(setting(bare, NAME), json!(["1h", "default"]));
    assert_eq!(alarms(bare), [""; 0]);
}

#[test]
fn a_change_is_validated_confirmed_and_audited() {
    let mut node = Node::new(&[("partitions", "1"), ("cluster.retained_max", "1")]).started();
    assert!(retain(&node, "old"));
    let mut topics = (0..).map(|it: u32| it.to_string());
    until("the limit refuses", || {
        !retain(&node, &topics.next().unwrap())
    });
    node.ctl("settings set cluster.retained_max 100000");
    until("the limit is raised", || retain(&node, "new"));
    assert!(node.wait_for("settings.change").contains("100000"));

    let before = node.http.get("/settings");
    for (arguments, error) in [
        ("cluster.chts true", "did you mean cluster.chats"),
        ("cluster.chats maybe", "true or false"),
        ("cluster.share_window 0", "at least 1"),
        ("cluster.route_linger 9999years", "at most"),
        ("cluster.log_retain 18446744073709551615s1000ms", "at most"),
        ("cluster.down_after 1m", "not cluster-wide"),
        ("publish_check.filters a", "no publish_check.url"),
        ("cluster.message_hold_age 1h", "--yes"),
    ] {
        let (code, _, text) = node.run(&format!("ctl settings set {arguments}"));
        assert!(code == 1 && text.contains(error), "{arguments}: {text}");
    }
    let both = json!({ "set": { "cluster.events": true, "cluster.message_hold_age": "1h" } });
    node.http.expect("POST /settings", both, 409);
    assert_eq!(node.http.get("/settings"), before);
    node.ctl("settings set cluster.message_hold_age 1h --yes");
    node.kill();
    node.start();
    assert_eq!(
        setting(&node, "cluster.message_hold_age"),
        json!(["1h", "set"])
    );
}

#[test]
fn a_reload_names_the_settings_that_need_a_restart() {
    let mut node = Node::new(&[("config", "magpie.toml")]);
    node.write("magpie.toml", "[cluster]\nerase_within = '1h'\n");
    node.start();
    // The flag overrides `partitions`, and the duration is the same.
    node.write(
        "magpie.toml",
        "partitions = 5\n[cluster]\nerase_within = '60m'\npause_max = '1s'\n",
    );
    assert_eq!(
        node.ctl("reload")["needs_restart"],
        json!(["cluster.pause_max"])
    );
    assert!(
        node.prints("ctl reload")
            .contains("only after a restart: cluster.pause_max")
    );
    node.write(
        "magpie.toml",
        "direct_filters = ['a']\n[cluster]\nerase_within = '1h'\n",
    );
    let reloaded = node.ctl("reload");
    assert_eq!(reloaded["needs_restart"], json!([]));
    assert_eq!(reloaded["warnings"][0]["setting"], "direct_filters");
    reload(&node, "log_level = 'info,magpie_broker=debug'");
    until("the level has changed", || {
        node.run("pub -t a -m b");
        node.process().log().contains("DEBUG")
    });
    node.write("magpie.toml", "[cluster]\nevnts = true\n");
    let (code, _, warning) = node.run("ctl reload");
    assert!(
        code == 0 && warning.contains("next start will fail") && warning.contains("evnts"),
        "{warning}"
    );
}
