//! Counts the connected clients by what the cluster-wide settings require of a CONNECT, so that an
//! operator learns how many a change would lock out.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::{Duration, UNIX_EPOCH};

use magpie_auth::{By, Identity};
use magpie_codec::Text;
use serde::{Deserialize, Serialize};

use crate::registry::Registry;

/// The most users that a census names.
const USERS_MAX: usize = 1000;

/// The connected clients of one node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Census {
    /// The number of all of them.
    pub connected: usize,
    /// The number of those with a persistent session.
    pub persistent: usize,
    /// The number of those whose client id `auth.bind_client_ids` would refuse.
    pub unbound: usize,
    /// The number of unbound clients that `auth.certificate_client_id` would exempt.
    #[serde(default)]
    pub unbound_certified: usize,
    /// The number of clients whose client id `auth.certificate_client_id` would refuse.
    #[serde(default)]
    pub misnamed: usize,
    /// The longest lifetime of a token; `u64::MAX` if one lacks `iat` or `exp`.
    #[serde(default)]
    pub token_lifetime_s: u64,
    /// The users with the most clients, and the number of their clients. Users with a session limit of their own are left out.
    pub users: Vec<(String, usize)>,
}

pub(crate) fn take(registry: &Registry, jwt_leeway: Duration) -> Census {
    let mut census = Census::default();
    let mut users = HashMap::<Text, usize>::new();
    for handle in registry.shards().flatten() {
        let Some(identity) = handle.identity().filter(|_| handle.epoch().is_some()) else {
            continue;
        };
        census.connected += 1;
        census.persistent += usize::from(handle.is_persistent());
        let is_bound = handle.has_assigned_id() || identity.has_bound_id();
        census.unbound += usize::from(!is_bound);
        if identity.by == By::Certificate {
            census.unbound_certified += usize::from(!is_bound);
            census.misnamed += usize::from(!identity.has_name_as_id());
        }
        if identity.by == By::Jwt {
            let lifetime_s = lifetime_s(&identity, jwt_leeway).unwrap_or(u64::MAX);
            census.token_lifetime_s = census.token_lifetime_s.max(lifetime_s);
        }
        if let Some(name) = &identity.subject.username
            && identity.extras.limits.user_sessions_max.is_none()
        {
            *users.entry(name.clone()).or_default() += 1;
        }
    }
    let mut users = Vec::from_iter(
        users
            .into_iter()
            .map(|(name, count)| (Reverse(count), name)),
    );
    users.sort_unstable();
    let heaviest = users.into_iter().take(USERS_MAX);
    census.users = Vec::from_iter(heaviest.map(|(count, name)| (name.to_string(), count.0)));
    census
}

/// The time from the `iat` of a client's token to its `exp`.
fn lifetime_s(identity: &Identity, leeway: Duration) -> Option<u64> {
    let ends = identity.expires_at?.duration_since(UNIX_EPOCH).ok()?;
    ends.saturating_sub(leeway)
        .as_secs()
        .checked_sub(identity.issued_s?)
}
