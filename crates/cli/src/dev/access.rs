//! Finds out whether the commands that `magpie dev` suggests need credentials. The settings, and the
//! users and ACL rules of a kept data directory, can all require them.

use std::time::Duration;

use magpie_admin::api::page::Page;
use magpie_admin::api::users::AnonymousAccess;
use magpie_admin_client::NodeHttp;

use super::plan::Plan;

/// Asks the first node. If it does not answer, the usual commands are suggested.
pub(super) async fn refuses_anonymous(plan: &Plan) -> bool {
    let address = plan.nodes[0].http.clone();
    let token_file = plan.token_file.clone();
    let asked = tokio::task::spawn_blocking(move || {
        let token = token_file.and_then(|it| magpie_config::read_secret(it.as_ref()).ok());
        let node = NodeHttp::open(&address, None, token, Duration::from_secs(5)).ok()?;
        let page = Page {
            limit: Some(1),
            after: None,
        };
        node.users(&page).read().ok()?.anonymous
    });
    asked.await.ok().flatten() == Some(AnonymousAccess::Refused)
}
