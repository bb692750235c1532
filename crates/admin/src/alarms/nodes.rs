//! Alarms about missing replicas, relayed nodes, and about cluster secrets that differ between nodes.

use magpie_cluster::{SecretMatch, Status};

use super::{Alarm, NAMED_MAX, Severity};

/// The alarm for under-replicated partitions, if there are any.
pub(super) fn of_replicas(partitions: &[u16]) -> Option<Alarm> {
    let subject = match partitions {
        [] => return None,
        [one] => format!("Partition {one} has"),
        several => format!("Partitions {} have", list(several)),
    };
    Some(Alarm {
        severity: Severity::Warning,
        node: None,
        text: format!(
            "{subject} fewer replicas than the cluster's members allow, so the loss of a disk may lose messages: unless replicas are still being \
             copied, start the nodes that are down, and check their free disk space"
        ),
    })
}

/// The reporting node's alarms about the members that it reaches only through another node.
pub(super) fn of_relays(status: &Status) -> impl Iterator<Item = Alarm> {
    let reachable = status.members.iter().filter(|it| it.reachable);
    reachable.filter_map(|member| {
        let name = &member.name;
        let address = &member.cluster_addr;
        let relay = member.relay.as_ref()?;
        Some(Alarm {
            severity: Severity::Warning,
            node: Some(status.node_name.clone()),
            text: format!(
                "reaches {name} only through {relay}: check the network and the firewall between it \
                 and {address}, and do not stop {relay} meanwhile"
            ),
        })
    })
}

/// The member at the other end of the link, if the text is that of an alarm of [`of_relays`].
pub(super) fn relayed_member(text: &str) -> Option<&str> {
    let (name, _) = text
        .strip_prefix("reaches ")?
        .split_once(" only through ")?;
    Some(name)
}

/// The reporting node's alarms about the nodes whose cluster secret is not its own.
pub(super) fn of_secrets(status: &Status) -> impl Iterator<Item = Alarm> {
    let members = |wanted| -> Vec<String> {
        let members = status.members.iter();
        let matching = members.filter(|it| it.cluster_secret == Some(wanted));
        matching.map(|it| it.name.clone()).collect()
    };
    let alarm = |severity, what: &str, nodes: &[String], remedy: &str| {
        (!nodes.is_empty()).then(|| Alarm {
            severity,
            node: Some(status.node_name.clone()),
            text: format!("{what} {}: {remedy}", list(nodes)),
        })
    };
    let refusals = &status.secret_refusals;
    let alarms = [
        alarm(
            Severity::Critical,
            "has no cluster secret in common with",
            &[members(SecretMatch::Refused), refusals.seeds.clone()].concat(),
            "these nodes refuse it. Give all nodes the same secret, and reload them",
        ),
        alarm(
            Severity::Warning,
            "refuses calls with a wrong cluster secret from",
            &refusals.callers,
            "if that node should join, give it this cluster's secret; otherwise correct its seeds",
        ),
        alarm(
            Severity::Warning,
            "has another first cluster secret than",
            &members(SecretMatch::Different),
            "give all nodes the same new secret, and remove no old one until magpie ctl secrets passes",
        ),
    ];
    alarms.into_iter().flatten()
}

pub(super) fn list(items: &[impl ToString]) -> String {
    let named = items.iter().take(NAMED_MAX).map(ToString::to_string);
    let named = named.collect::<Vec<_>>().join(", ");
    match items.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
