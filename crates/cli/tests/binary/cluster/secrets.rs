//! A rotation of the cluster secret in which one node gets another new secret than the others.

use super::nodes::Cluster;
use super::split::answers;

const OLD: &str = "the old secret of a test";
const NEW: &str = "the new secret of a test";
const TYPO: &str = "the new secret of a tset";

#[tokio::test(flavor = "multi_thread")]
async fn unequal_secrets_fail_the_check_and_are_named_by_alarms() {
    let mut cluster = Cluster::start_with_secret(OLD).await;
    let [one, two, three] = &cluster.nodes[..] else {
        unreachable!()
    };
    for (node, first) in [(one, NEW), (two, NEW), (three, TYPO)] {
        node.set_secrets([first, OLD]);
    }
    for node in &cluster.nodes {
        answers(node, "GET /metrics", "magpie_cluster_secrets 2").await;
    }
    answers(
        one,
        "GET /api/v1/alarms",
        "has another first cluster secret than node3:",
    )
    .await;
    answers(
        three,
        "GET /metrics",
        r#"secret_mismatches{state="different"} 2"#,
    )
    .await;
    let (is_ok, why) = one.ctl(&["secrets"], "");
    assert!(!is_ok && why.contains("node3"), "{why}");

    // The operator ignores the check.
    three.set_secrets([TYPO, ""]);
    answers(
        one,
        "GET /api/v1/alarms",
        "has no cluster secret in common with node3:",
    )
    .await;
    answers(
        three,
        "GET /metrics",
        r#"secret_mismatches{state="refused"} 2"#,
    )
    .await;
    answers(three, "GET /readyz", "refuses this node's cluster secret").await;
    assert!(!one.ctl(&["secrets"], "").0);

    // The node is replaced, but still has the wrong secret.
    cluster.nodes[2].wipe();
    cluster.nodes[2].start();
    let [one, _, three] = &cluster.nodes[..] else {
        unreachable!()
    };
    answers(
        three,
        "GET /metrics",
        r#"secret_mismatches{state="refused"} 2"#,
    )
    .await;
    answers(
        one,
        "GET /api/v1/alarms",
        "refuses calls with a wrong cluster secret from 127.0.0.1",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_secrets_pass_the_check() {
    let cluster = Cluster::shared().await;
    let node = &cluster.nodes[0];
    let (is_ok, output) = node.ctl(&["secrets"], "");
    assert!(is_ok, "{output}");
    assert_eq!(output.matches(r#""cluster_secret": "same""#).count(), 3);
    assert_eq!(output.matches(r#""has_second_secret": false"#).count(), 3);
}
