//! Changes permissions in a healthy cluster, and checks that nothing outlives them. It has users and
//! topics of its own, so every outcome is certain.

mod chats;
mod wills;

use std::time::Duration;

use super::api::Request;
use super::changes::acl_rule;
use super::operator;
use super::slowness::violates;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

/// One node is dead for `downtime`.
pub(super) async fn observe(world: &World, downtime: Duration) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    if world.plan.has_chats() {
        chats::switch_receipts(world)
            .await
            .map_err(violates("a private marker stays private"))?;
        chats::deny_notices(world)
            .await
            .map_err(violates("a denied chat has no notices"))?;
        chats::deny_rows(world)
            .await
            .map_err(violates("the list over HTTP follows deny rules"))?;
        count("permissions: chats are checked");
    }
    wills::revoke(world, downtime)
        .await
        .map_err(violates("exactly the permitted wills are published"))?;
    count("permissions: wills are checked");
    Ok(())
}

/// Adds a deny rule, and returns the request that removes it.
async fn deny(world: &World, user: &str, action: &str, topic: &str) -> Request {
    let rule = acl_rule("deny", action, topic, &format!("user:{user}"));
    let added = Request::new("POST", "acl").with(rule).insist(world).await;
    Request::new("DELETE", format!("acl/{}", added["id"])).accepting(&[404])
}
