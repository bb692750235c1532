//! Alarms for cluster-wide limits that are nearly reached.

use std::collections::BTreeSet;

use magpie_cluster::GroupStatus;

use super::{Alarm, Severity};

/// A limit raises an alarm when this part of a partition's share is used.
const USED_MAX: f64 = 0.8;

/// The text names no partition and no figure, so that the alarms of all leaders are equal and shown once.
pub(super) fn of_limits(groups: &[GroupStatus]) -> impl Iterator<Item = Alarm> {
    let led = groups
        .iter()
        .filter(|it| it.leading)
        .filter_map(|it| it.holds.as_ref());
    let full = led
        .flat_map(|it| &it.limits_used)
        .filter(|(_, used)| *used >= USED_MAX);
    BTreeSet::from_iter(full.map(|(setting, _)| *setting)).into_iter().map(|setting| Alarm {
        severity: Severity::Warning,
        node: None,
        text: format!("A partition has used 80 % or more of its share of cluster.{setting}, and refuses requests at 100 %: raise that limit on all nodes"),
    })
}
