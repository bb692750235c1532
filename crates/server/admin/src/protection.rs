//! Keeps a cluster with logins from being open to every user, and chats from losing messages.
//!
//! Without ACL rules, every client may use every topic, so memberships restrict nothing. Closing
//! the cluster at its first membership would cut off its other clients and delete their queues.
//! The API therefore refuses the membership, and an alarm reports those that came in another way.

use axum::http::StatusCode;
use magpie_cluster::{Cluster, GroupStatus};
use magpie_codec::{TopicFilter, TopicName};
use magpie_state::HistoryRule;

use crate::alarms::{Alarm, Kind, Severity};
use crate::error::ApiError;
use crate::state::State;

/// It advises a narrow rule: one that allows everything would also free the clients that the rules
/// of their tokens confine.
const REMEDY: &str = "Add a narrow rule first, such as `magpie ctl acl add allow subscribe 'user/%u'`. \
                      Clients may then use only what a rule, a membership or their credentials allow";

/// Refuses new memberships while they would restrict nothing.
pub(crate) async fn check_new_memberships(state: &State) -> Result<(), ApiError> {
    if !is_open_to_users(state)? {
        return Ok(());
    }
    // The first rule may just have been added through another node.
    state.current_cluster().await?;
    if !is_open_to_users(state)? {
        return Ok(());
    }
    let what = format!(
        "nothing was changed, because the cluster has no ACL rule, so every user could read and write this group. {REMEDY}"
    );
    Err(ApiError::new(StatusCode::CONFLICT, what))
}

/// Refuses new memberships of chats whose offline members would miss messages.
pub(crate) async fn check_history(state: &State, groups: &[&TopicFilter]) -> Result<(), ApiError> {
    let cluster = state.formed_cluster()?;
    let first_unkept = || {
        let rules = cluster
            .memberships
            .has_chats()
            .then(|| cluster.history.rules())?;
        let mut chats = groups
            .iter()
            .filter_map(|it| TopicName::try_from(it.as_str()).ok());
        chats.find(|it| {
            cluster.direct.is_direct(it) || !rules.iter().any(|rule| rule.filter.matches(it))
        })
    };
    if first_unkept().is_none() {
        return Ok(());
    }
    // The rule may just have been set through another node.
    state.current_cluster().await?;
    let Some(chat) = first_unkept() else {
        return Ok(());
    };
    let remedy = match cluster.direct.is_direct(&chat) {
        true => {
            "It matches direct_filters, which `magpie ctl history set` cannot override: choose another topic"
        }
        false => "Cover it with `magpie ctl history set FILTER --for TIME --chats`",
    };
    let what = format!(
        "nothing was changed, because no history rule keeps the chat {:?}, so its offline members would miss messages. {remedy}, or add the membership with the history \"none\"",
        chat.as_str()
    );
    Err(ApiError::new(StatusCode::CONFLICT, what).field("filter"))
}

/// The risk of adding the [closing rule](magpie_access::Rule::closing) to an open cluster.
pub(crate) async fn risk_of_closing(cluster: &Cluster) -> Result<Option<&'static str>, ApiError> {
    let sessions = cluster.inspector.sessions(None, 1).await?;
    Ok(sessions.first().map(|_| {
        "chats need an ACL rule, and the first one denies everything that no rule, membership or token allows. \
         That cuts off the clients and sessions that the cluster has, unless you add their rules first"
    }))
}

/// The risk of removing a rule, or only its flag `chats`, if its chats may have members.
pub(crate) fn risk_of_ending_chats(cluster: &Cluster, rule: &HistoryRule) -> Option<&'static str> {
    if !rule.has_chats || !cluster.memberships.are_used() {
        return None;
    }
    let groups = cluster.status().groups;
    let replicas = groups.iter().filter(|it| it.holds.is_some()).count();
    (replicas < cluster.partitions().into() || groups.iter().any(has_members)).then_some(
        "the rule's chats may have members. Without the flag chats on any rule, chats are off unless cluster.chats is set. \
         Without the rule, its history is deleted, and offline members miss messages",
    )
}

fn has_members(group: &GroupStatus) -> bool {
    group.holds.as_ref().is_some_and(|it| it.memberships > 0)
}

/// Whether a replica of this node has memberships that restrict nothing.
pub(crate) fn has_exposed_groups(state: &State, cluster: &Cluster) -> bool {
    cluster.memberships.are_used()
        && is_open_to_users(state).unwrap_or(false)
        && cluster.status().groups.iter().any(has_members)
}

/// The alarm for [exposed groups](has_exposed_groups).
pub(crate) fn alarm(state: &State, cluster: &Cluster) -> Option<Alarm> {
    has_exposed_groups(state, cluster).then(|| {
        let text = format!(
            "The cluster has memberships but no ACL rule, so every user can read and write every group. {REMEDY}"
        );
        Alarm::about_cluster(Kind::GroupsExposed, Severity::Critical, text)
    })
}

/// Whether clients must log in, and may then use every topic.
fn is_open_to_users(state: &State) -> Result<bool, ApiError> {
    let policy = state.policy()?;
    Ok(policy.is_open() && state.node()?.requires_login(&policy))
}
