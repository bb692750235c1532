//! The limits that a node applies to a list of new ACL rules. Checking them first gives a dry run the same outcome as the real one.

use std::collections::HashSet;

use anyhow::bail;
use magpie_access::{RULES_MAX, Rule};
use magpie_admin::api::LIST_BYTES_MAX;
use magpie_admin::api::acl::{AclRule, Params};
use magpie_admin_client::NodeHttp;
use serde_json::json;

/// The largest file of rules.
pub(super) const FILE_BYTES_MAX: usize = 16 << 20;

/// All rules of the cluster.
///
/// # Errors
/// A request fails.
pub(super) fn existing(node: &NodeHttp) -> anyhow::Result<Vec<AclRule>> {
    let mut rules = Vec::new();
    let mut after = Some(0);
    while after.is_some() {
        let limit = Some(1000);
        let page = node.rules(&Params { limit, after }).read()?;
        rules.extend(page.rules);
        after = page.next;
    }
    Ok(rules)
}

/// # Errors
/// The cluster would refuse to add these rules in one request.
pub(super) fn check(existing: &[AclRule], rules: &[Rule]) -> anyhow::Result<()> {
    let all: HashSet<&Rule> = existing.iter().map(|it| &it.rule).chain(rules).collect();
    let count = all.len().max(rules.len());
    if count > RULES_MAX {
        bail!(too_many(count));
    }
    // A node closes the connection on a larger request before the client can read why. The preview is the larger of the two requests, and
    // both are sent with indentation.
    let bytes = format!("{:#}", json!({ "add": rules })).len();
    if bytes > LIST_BYTES_MAX {
        bail!(
            "the rules take {bytes} bytes as JSON, and the limit of one request is {} MiB: add them in parts, the deny rules first",
            LIST_BYTES_MAX >> 20
        );
    }
    Ok(())
}

pub(super) fn too_many(count: usize) -> String {
    format!(
        "that makes {count} rules, and a cluster can have {RULES_MAX}: replace rules for single users or clients by patterns with %u or %c"
    )
}
