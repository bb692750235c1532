//! Changes permissions in a healthy cluster, and checks that nothing outlives them. It has users and
//! topics of its own, so every outcome is certain.

mod chats;
mod clearing;
pub(super) mod history;
mod lists;
mod support;
mod wills;

use std::time::Duration;

use anyhow::ensure;
use futures::future::join;
use serde_json::json;

use super::api::Request;
use super::changes::acl_rule;
use super::faults::isolate;
use super::operator;
use super::slowness::violates;
use crate::machine::name_of;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

/// A node misses a change for this long, which causes no election.
const LAG: Duration = Duration::from_millis(250);

/// One node is dead for `downtime`.
pub(super) async fn observe(world: &World, downtime: Duration) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    read_changes_everywhere(world)
        .await
        .map_err(violates("every node shows an answered change"))?;
    count("permissions: changes are read on every node");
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
        Box::pin(clearing::clear(world)).await.map_err(violates(
            "a chat is cleared for all devices of its user, and nobody else",
        ))?;
        Box::pin(history::with_rule(world, history::restrict))
            .await
            .map_err(violates("a history rule's restrictions hold"))?;
        Box::pin(history::with_rule(world, history::delete_while_silenced))
            .await
            .map_err(violates("a silenced member can only delete"))?;
        Box::pin(history::with_rule(world, history::change_older_messages))
            .await
            .map_err(violates("a client changes no message before its history"))?;
        Box::pin(lists::observe(world)).await?;
        Box::pin(support::explain(world)).await.map_err(violates(
            "each finding is true, and a missing message has one",
        ))?;
        count("permissions: chats are checked");
    }
    wills::revoke(world, downtime)
        .await
        .map_err(violates("exactly the permitted wills are published"))?;
    count("permissions: wills are checked");
    Ok(())
}

/// As a script does behind a load balancer.
async fn read_changes_everywhere(world: &World) -> anyhow::Result<()> {
    for node in world.nodes() {
        for (method, is_banned) in [("PUT", true), ("DELETE", false)] {
            let change = Request::new(method, "bans/user:listed").with(json!({}));
            let listing = async {
                change.accepting(&[404]).insist(world).await;
                Request::new("GET", "bans").text(node.index).await
            };
            let ((), bans) = join(isolate(world, node.index, LAG), listing).await;
            ensure!(
                bans.contains("\"bans\"") && bans.contains("user:listed") == is_banned,
                "after a {method} of a ban, {} lists {bans}",
                name_of(node.index)
            );
        }
    }
    Ok(())
}

/// Adds a deny rule, and returns the request that removes it.
async fn deny(world: &World, user: &str, action: &str, topic: &str) -> Request {
    let rule = acl_rule("deny", action, topic, &format!("user:{user}"));
    let added = Request::new("POST", "acl").with(rule).insist(world).await;
    Request::new("DELETE", format!("acl/{}", added["id"])).accepting(&[404])
}
