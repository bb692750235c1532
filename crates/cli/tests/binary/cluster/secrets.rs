//! A rotation of the cluster secret in which one node gets another new secret than the others.

use magpie_tests::{Cluster, Node};
use rustix::process::Signal;

use super::split::answers;

const OLD: &str = "the old secret of a test";
const NEW: &str = "the new secret of a test";
const TYPO: &str = "the new secret of a tset";

fn set_secrets(node: &Node, first: &str, second: &str) {
    node.write("first", first);
    node.write("second", second);
    node.process().signal(Signal::HUP);
}

#[test]
fn unequal_secrets_fail_the_check_and_are_named_by_alarms() {
    let mut cluster = Cluster::new(Cluster::CALM);
    for node in &mut cluster.nodes {
        node.unset("cluster_secret");
        node.set("cluster_secret_file", "first");
        node.set("second_cluster_secret_file", "second");
        node.write("first", OLD);
        node.write("second", "");
    }
    cluster.start();
    let [one, two, three] = &cluster.nodes;
    for (node, first) in [(one, NEW), (two, NEW), (three, TYPO)] {
        set_secrets(node, first, OLD);
    }
    for node in &cluster.nodes {
        answers(node, "/metrics", "magpie_cluster_secrets 2");
    }
    answers(
        one,
        "/api/v1/alarms",
        "has another first cluster secret than node3:",
    );
    answers(
        three,
        "/metrics",
        r#"secret_mismatches{state="different"} 2"#,
    );
    let why = one.try_ctl("secrets", "").unwrap_err();
    assert!(why.contains("node3"), "{why}");

    // The operator ignores the check.
    set_secrets(three, TYPO, "");
    answers(
        one,
        "/api/v1/alarms",
        "has no cluster secret in common with node3:",
    );
    answers(three, "/metrics", r#"secret_mismatches{state="refused"} 2"#);
    answers(three, "/readyz", "refuses this node's cluster secret");
    assert!(one.try_ctl("secrets", "").is_err());

    // The node is replaced, but still has the wrong secret.
    cluster.nodes[2].wipe();
    cluster.nodes[2].spawn();
    let [one, _, three] = &cluster.nodes;
    answers(three, "/metrics", r#"secret_mismatches{state="refused"} 2"#);
    answers(
        one,
        "/api/v1/alarms",
        "refuses calls with a wrong cluster secret from 127.0.0.1",
    );
}

#[test]
fn equal_secrets_pass_the_check() {
    let cluster = Cluster::shared();
    let node = &cluster.nodes[0];
    let output = node.prints("ctl --json secrets");
    assert_eq!(output.matches(r#""cluster_secret": "same""#).count(), 3);
    assert_eq!(output.matches(r#""has_second_secret": false"#).count(), 3);
}
