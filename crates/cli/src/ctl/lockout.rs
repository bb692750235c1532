//! Warns the operator that the first user or ACL rule locks out anonymous clients.

use magpie_admin::api::page::Page;
use magpie_admin::api::users::AnonymousAccess;
use magpie_admin_client::NodeHttp;

pub(super) const WARNING: &str = "After this, clients without credentials cannot connect any more. To allow them, start the nodes with --allow-anonymous \
                                  (magpie dev -- --allow-anonymous).";

/// Warns on standard error if the next user locks out anonymous clients.
pub(super) fn warn_before_adding_users(node: &NodeHttp) {
    // A node that does not respond will not add a user either, and that error is reported.
    let page = Page {
        limit: Some(1),
        after: None,
    };
    let users = node.users(&page).read();
    if users.is_ok_and(|users| users.anonymous == Some(AnonymousAccess::UntilSetUp)) {
        eprintln!("{WARNING}");
    }
}
