//! The first user or rule ends the admission of clients without credentials. The operator is told before.

use serde_json::Value;

use crate::node_http::NodeHttp;

/// What the operator is told.
pub(super) const WARNING: &str = "After this, clients without credentials cannot connect any more. To let them in, start the nodes with --allow-anonymous \
                                  (magpie dev -- --allow-anonymous).";

/// Warns on standard error if the next user is the one who locks them out.
pub(super) fn warn_before_adding_users(node: &NodeHttp) {
    // A node that does not answer will not add a user either, and that error is told.
    let users: Value = node.get("/users?limit=1").unwrap_or_default();
    if users["anonymous"] == "until_set_up" {
        eprintln!("{WARNING}");
    }
}
