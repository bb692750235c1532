//! Alarms about missing replicas, a standby's lag, relayed or broken links, and about cluster secrets that differ between nodes.

use magpie_cluster::{BrokenLink, Healing, MemberStatus, SecretMatch, Status};

use super::{Alarm, Kind, NAMED_MAX, Severity};

/// The alarm for under-replicated partitions, if there are any. Those whose replicas fit nowhere have their own.
pub(super) fn of_replicas(status: &Status, healing: &Healing) -> Option<Alarm> {
    let mut partitions = status.under_replicated.clone();
    partitions.retain(|partition| {
        healing
            .unplaced
            .iter()
            .all(|it| it.partition.0 != *partition)
    });
    let partitions = &partitions[..];
    let subject = match partitions {
        [] => return None,
        [one] => format!("Partition {one} has"),
        several => format!("Partitions {} have", list(several)),
    };
    let copying = status.missing_history.iter();
    let copying = copying.filter(|(_, lacking)| lacking.iter().any(|it| partitions.contains(it)));
    let names = Vec::from_iter(copying.map(|(name, _)| name.as_str()));
    let cause = if names.is_empty() {
        "unless replicas are still being copied".to_owned()
    } else {
        format!(
            "history is still being copied to {}. If this lasts",
            names.join(", ")
        )
    };
    let text = format!(
        "{subject} fewer replicas than the cluster's members allow, so the loss of a disk may lose messages: {cause}, \
         start the nodes that are down, and check their free disk space"
    );
    let alarm = Alarm::about_cluster(Kind::UnderReplicated, Severity::Warning, text);
    Some(alarm)
}

/// The alarm for a standby that is behind. The text has no lag, so that the alarms of all nodes are equal.
pub(super) fn of_standby(member: &MemberStatus, status: &Status) -> Option<Alarm> {
    if status.members.iter().all(|it| it.standby.is_some()) {
        let text = "is a standby, and no node serves clients: if it has a restored cluster, remove standby and the seeds from its configuration";
        return Some(Alarm::about_node(
            &member.name,
            Kind::NodeNotReady,
            Severity::Critical,
            text,
        ));
    }
    let standby = member.standby.as_ref().filter(|it| it.behind)?;
    let cause = match &standby.missing_partitions[..] {
        [] => "check that it runs, its link to the other nodes, and its disk".to_owned(),
        missing => format!(
            "it lacks the replicas or the history of the partitions {}. Unless these are still being copied, check its memory and its free disk space, \
start the nodes that are down, and have only one standby and a replication factor of 2 or more",
            list(missing)
        ),
    };
    let text = format!(
        "is a standby that lags by 30 s or more, so a restore from it would lose as much: {cause}"
    );
    Some(Alarm::about_node(
        &member.name,
        Kind::StandbyBehind,
        Severity::Warning,
        text,
    ))
}

/// The reporting node's alarms about the members that it reaches only through another node.
pub(super) fn of_relays(status: &Status) -> impl Iterator<Item = Alarm> {
    let reachable = status.members.iter().filter(|it| it.reachable);
    reachable.filter_map(|member| {
        let name = &member.name;
        let address = &member.cluster_addr;
        let relay = member.relay.as_ref()?;
        let text = format!(
            "reaches {name} only through {relay}: check the network and the firewall between it \
             and {address}, and do not stop {relay} meanwhile"
        );
        let reporter = &status.node_name;
        let alarm = Alarm::about_node(reporter, Kind::LinkRelayed, Severity::Warning, text);
        Some(alarm.with_subject(name))
    })
}

/// The alarms about the reporting node's links that no relay replaces. Each is about the node that
/// dials, so that both ends raise the same one.
pub(super) fn of_broken_links(status: &Status) -> impl Iterator<Item = Alarm> {
    let this = status.members.iter().find(|it| it.this);
    status.members.iter().filter_map(move |member| {
        let fault = member.broken_link?;
        let (from, to) = match fault {
            BrokenLink::Outgoing | BrokenLink::LargePackets => (this?, member),
            BrokenLink::Incoming => (member, this?),
        };
        let name = &to.name;
        let address = &to.cluster_addr;
        let text = if fault == BrokenLink::LargePackets {
            format!(
                "loses large packets on its connections to {name}, and no relay helps: check the \
                 MTU of the network between it and {address}"
            )
        } else {
            format!(
                "cannot connect to {name}, although {name} connects to it, and no relay helps: \
                 check the firewall between it and {address}, and that this is the right cluster_advertise of {name}"
            )
        };
        let alarm = Alarm::about_node(&from.name, Kind::LinkBroken, Severity::Critical, text);
        Some(alarm.with_subject(name))
    })
}

/// The reporting node's alarms about the nodes whose cluster secret is not its own.
pub(super) fn of_secrets(status: &Status) -> impl Iterator<Item = Alarm> {
    let members = |wanted| -> Vec<String> {
        let members = status.members.iter();
        let matching = members.filter(|it| it.cluster_secret == Some(wanted));
        matching.map(|it| it.name.clone()).collect()
    };
    let alarm = |kind, severity, what: &str, nodes: &[String], remedy: &str| {
        let text = format!("{what} {}: {remedy}", list(nodes));
        (!nodes.is_empty()).then(|| Alarm::about_node(&status.node_name, kind, severity, text))
    };
    let refusals = &status.secret_refusals;
    let alarms = [
        alarm(
            Kind::SecretRefused,
            Severity::Critical,
            "has no cluster secret in common with",
            &[members(SecretMatch::Refused), refusals.seeds.clone()].concat(),
            "these nodes refuse it. Give all nodes the same secret, and reload them",
        ),
        alarm(
            Kind::SecretWrongCaller,
            Severity::Warning,
            "refuses calls with a wrong cluster secret from",
            &refusals.callers,
            "if that node should join, give it this cluster's secret; otherwise correct its seeds",
        ),
        alarm(
            Kind::SecretsDiffer,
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
