//! Changes that would cost clients their queued messages, or lock them out.

use magpie_tests::Node;

const WORKER: &str = "-i worker -u worker -P secret -c -q 1 -V 5 -x 3600 -t orders/#";
const ALLOW: &str = "{ effect = 'allow', action = 'all', who = 'everybody', pattern = 'orders/#' }";

fn start() -> Node {
    let node = Node::new(&[("allow_anonymous", "true")]).started();
    node.add_user("worker", "secret");
    node
}

/// Asserts that `diff` marks the entry of a file that begins with `entry`, and that `apply` refuses it.
#[track_caller]
fn assert_risky(node: &Node, file: &str, entry: &str) {
    assert_forbids(node, file, entry, "orders/#");
}

#[track_caller]
fn assert_forbids(node: &Node, file: &str, entry: &str, filter: &str) {
    let before = node.http.get("/configuration");
    node.write("cluster.toml", file);
    let (_, diff, _) = node.run("ctl diff cluster.toml");
    let (marked, risk) = diff.split_once("    ! ").expect(&diff);
    let marked = marked.lines().rfind(|it| !it.starts_with(' ')).unwrap();
    assert!(marked.starts_with(entry), "{diff}");
    let example = format!("1 persistent session, such as {filter} of the client worker");
    assert!(risk.contains(&example), "{diff}");
    let (code, _, error) = node.run("ctl apply cluster.toml --prune");
    assert!(code == 1 && error.contains("--yes"), "{error}");
    assert_eq!(node.http.get("/configuration"), before);
}

#[test]
fn rules_that_forbid_a_stored_subscription_need_a_confirmation() {
    let node = start();
    node.prints(&format!("sub {WORKER} -E"));
    node.prints("pub -q 1 -t orders/1 -m queued");
    let mistyped = ALLOW.replace("orders", "order");
    assert_risky(&node, &format!("acl = [{mistyped}]"), "+ acl: allow");

    node.write("cluster.toml", format!("acl = [{ALLOW}, {mistyped}]"));
    node.ctl("apply cluster.toml");
    let check_all = || {
        let surplus = "? acl: allow all everybody orders/#";
        assert_risky(&node, &format!("acl = [{mistyped}]"), surplus);
        let deny = ALLOW.replace("allow", "deny");
        assert_risky(
            &node,
            &format!("acl = [{ALLOW}, {mistyped}, {deny}]"),
            "+ acl: deny",
        );
    };
    check_all();
    let mut worker = node.background(&format!("sub {WORKER}"));
    worker.wait_for("queued");
    check_all();

    // Neither a rule that stays, nor one that no session needs, is a risk.
    node.write("cluster.toml", format!("acl = [{mistyped}]"));
    node.ctl("apply cluster.toml");
    node.write("cluster.toml", format!("acl = [{ALLOW}]"));
    node.ctl("apply cluster.toml --prune");
    node.write("cluster.toml", format!("acl = [{mistyped}]"));
    node.ctl("apply cluster.toml --prune --yes");
    assert_eq!(node.ctl("acl list")["rules"][0]["pattern"], "order/#");
}

#[test]
fn so_do_rules_that_forbid_the_shared_subscription_of_an_offline_session() {
    let node = start();
    node.ctl("acl add allow all orders/#");
    let filter = "$share/g/orders/#";
    node.prints(&format!("sub {} -E", WORKER.replace("orders/#", filter)));
    let file = format!("acl = [{}]", ALLOW.replace("orders", "order"));
    assert_forbids(&node, &file, "? acl: allow all everybody orders/#", filter);
    let preview = node.ctl("acl add deny subscribe orders/# --dry-run");
    assert_eq!(preview["away"]["clients"][0]["filter"], filter, "{preview}");
}

#[test]
fn so_does_a_superuser_that_becomes_an_ordinary_user() {
    let node = start();
    node.ctl("user superuser worker true");
    node.ctl("acl add allow all other");
    node.prints(&format!("sub {WORKER} -E"));
    let user = "[users.worker]\npassword = { env = 'UNSET', optional = true }";
    assert_risky(&node, user, "~ users: worker");
    let warning = node.prints("ctl user superuser worker false --dry-run");
    assert!(warning.contains("1 persistent session"), "{warning}");
    node.write("cluster.toml", format!("acl = [{ALLOW}]\n{user}"));
    node.ctl("apply cluster.toml");
}

#[test]
fn a_setting_reports_the_clients_that_it_locks_out() {
    let node = start();
    node.prints(&format!("sub {WORKER} -E"));
    node.prints("pub -q 1 -r -t ready -m ready");
    let _clients = ["-i worker-1 -c", "-i laptop", "-i worker-2"].map(|options| {
        let mut client = node.background(&format!("sub -u worker -P secret -t ready {options}"));
        client.wait_for("ready");
        client
    });
    for (name, value, expected) in [
        ("auth.bind_client_ids", "true", "1 of 3 connected clients"),
        ("cluster.sessions_max", "0", "2 of the 2 clients"),
        ("cluster.user_sessions_max", "1", "at least 2 connected"),
    ] {
        node.write("cluster.toml", format!("[settings]\n{name} = {value}"));
        for line in ["diff cluster.toml", "apply cluster.toml"] {
            let (_, _, warning) = node.run(&format!("ctl {line}"));
            assert_eq!(warning.matches(expected).count(), 1, "{line}: {warning}");
        }
        assert_eq!(node.run(&format!("ctl settings unset {name}")).2, "");
        let (code, _, warning) = node.run(&format!("ctl settings set {name} {value}"));
        assert!(code == 0 && warning.contains(expected), "{warning}");
    }
}
