//! Keeps a cluster with logins from being open to every user.
//!
//! Without ACL rules, every client may use every topic, so memberships restrict nothing. Closing
//! the cluster at its first membership would cut off its other clients and delete their queues.
//! The API therefore refuses the membership, and an alarm reports those that came in another way.

use axum::http::StatusCode;
use magpie_cluster::{Cluster, GroupStatus};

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

/// Whether a replica of this node has memberships that restrict nothing.
pub(crate) fn has_exposed_groups(state: &State, cluster: &Cluster) -> bool {
    let has_members =
        |group: &GroupStatus| group.holds.as_ref().is_some_and(|it| it.memberships > 0);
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
