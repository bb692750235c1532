//! Alarms for cluster-wide limits that are nearly reached.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use magpie_access::{API_KEYS_MAX, BANS_MAX, REVOCATIONS_MAX, RULES_MAX, Snapshot, USERS_MAX};
use magpie_cluster::GroupStatus;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::counts::MINUTES;
use super::{Alarm, Kind, NAMED_MAX, Severity};

/// A limit raises an alarm when this part of a partition's share is used.
pub(super) const USED_MAX: f64 = 0.8;

/// The text names no partition and no figure, so that the alarms of all leaders are equal and shown once.
pub(super) fn of_limits(groups: &[GroupStatus]) -> impl Iterator<Item = Alarm> {
    let led = groups
        .iter()
        .filter(|it| it.leading)
        .filter_map(|it| it.holds.as_ref());
    let full = led
        .flat_map(|it| &it.limits_used)
        .filter(|(_, used)| *used >= USED_MAX);
    let settings = BTreeSet::from_iter(full.map(|(name, _)| format!("cluster.{name}")));
    settings.into_iter().map(|setting| {
        let text = format!("A partition has used 80 % or more of its share of {setting}, and refuses requests at 100 %: raise that limit with magpie ctl settings set");
        Alarm::about_cluster(Kind::LimitNearlyReached, Severity::Warning, text).with_subject(&setting)
    })
}

/// The users to whom `cluster.user_memberships_max` has last refused a membership through this node, the newest first.
#[derive(Default)]
pub(crate) struct FullUsers(Mutex<VecDeque<(String, Instant)>>);

impl FullUsers {
    pub(crate) fn record(&self, user: &str) {
        let mut users = self.0.lock();
        users.retain(|it| it.0 != user);
        users.push_front((user.to_owned(), Instant::now()));
        users.truncate(NAMED_MAX);
    }

    /// The alarms of all nodes for one user are equal, and so are shown once.
    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let mut users = self.0.lock();
        users.retain(|it| it.1.elapsed() < Duration::from_mins(MINUTES as u64));
        let setting = "cluster.user_memberships_max";
        let alarm = |(user, _): &(String, _)| {
            let text = format!(
                "The user {user:?} could not join a group because of {setting}: remove memberships of that user, or raise the limit with magpie ctl settings set"
            );
            Alarm::about_cluster(Kind::LimitNearlyReached, Severity::Warning, text)
                .with_subject(setting)
        };
        users.iter().map(alarm).collect()
    }
}

/// These limits have no setting.
pub(crate) fn of_access_limits(tables: &Snapshot) -> impl Iterator<Item = Alarm> {
    of_counts([
        (
            "users",
            tables.user_count(),
            USERS_MAX,
            "remove some, or let clients log in with tokens",
        ),
        (
            "ACL rules",
            tables.rules().len(),
            RULES_MAX,
            "remove some, or use placeholders or memberships",
        ),
        ("bans", tables.ban_count(), BANS_MAX, "remove some"),
        (
            "revocations of tokens",
            tables.revocation_count(),
            REVOCATIONS_MAX,
            "set or lower auth.jwt_lifetime_max, so that they end",
        ),
        (
            "API keys",
            tables.api_keys().count(),
            API_KEYS_MAX,
            "remove some",
        ),
    ])
}

fn of_counts<const N: usize>(
    counts: [(&'static str, usize, usize, &'static str); N],
) -> impl Iterator<Item = Alarm> {
    let full = counts
        .into_iter()
        .filter(|(_, count, max, _)| *count as f64 / *max as f64 >= USED_MAX);
    full.map(|(what, _, max, remedy)| {
        let text =
            format!("The cluster has 80 % or more of the {max} {what} that it allows: {remedy}");
        Alarm::about_cluster(Kind::AccessLimitNearlyReached, Severity::Warning, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_table_that_is_nearly_full_raises_an_alarm() {
        let texts = Vec::from_iter(
            of_counts([("users", 79, 100, "wait"), ("bans", 80, 100, "remove some")])
                .map(|it| it.text),
        );
        assert_eq!(
            texts,
            ["The cluster has 80 % or more of the 100 bans that it allows: remove some"]
        );
    }
}
