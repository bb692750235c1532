//! Alarms: what is wrong now and what to do, for operators who watch the dashboard and not Prometheus.
//!
//! `docs/reference/alarms.md` lists their kinds beside the rules of `deploy/monitoring/alerts.yml`.
//! A counter raises an alarm if it has risen in the last ten minutes.

use std::time::{Duration, UNIX_EPOCH};

use magpie_access::ApiKey;
use magpie_broker::Resender;
use magpie_cluster::{ForeignSeed, GroupStatus, Healing, Readiness, Status};
use magpie_state::ClientId;
use serde::{Deserialize, Serialize};

mod ceiling;
mod certificates;
mod counters;
mod counts;
mod dead_letters;
mod healing;
mod history;
mod kind;
mod limits;
mod memory;
mod nodes;
mod outages;
mod resources;
mod settings;
mod sinks;
mod slow;
mod time;
mod zones;

pub(crate) use ceiling::{of_lowered_offer, of_unfit_replicas};
pub(crate) use certificates::of_client_cas;
pub(crate) use counts::{Counts, Watched};
pub(crate) use dead_letters::of_dead_letters;
pub(crate) use healing::lacking;
pub(crate) use history::of_history;
pub(crate) use kind::Kind;
pub(crate) use limits::{FullUsers, of_access_limits};
pub(crate) use memory::of_memory;
pub(crate) use resources::resource_of;
pub use settings::export_digest;
pub(crate) use settings::{of_files, of_settings};
pub(crate) use sinks::{missing_source, of_sinks};
pub(crate) use slow::of_slow_node;
pub(crate) use time::of_time;

/// Log entries that a node may be behind.
const BEHIND_MAX: u64 = 10_000;
/// An alarm names at most this many clients.
const NAMED_MAX: usize = 5;
const DAY_S: u64 = 86_400;

/// How urgent an alarm is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Act now.
    Critical,
    /// Investigate today.
    Warning,
}

/// One thing that is wrong.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Alarm {
    /// How urgent it is.
    pub severity: Severity,
    /// The name of the affected node; null if the alarm is about the cluster.
    pub node: Option<String>,
    /// What is wrong, and what to do. It may be phrased to follow the name of the node.
    pub text: String,
    /// A stable identifier of the condition, such as `node_down`. Later releases add kinds.
    #[cfg_attr(test, schemars(with = "String"))]
    pub(crate) kind: Kind,
    /// The other node of `link_relayed` and `link_broken`, the setting of `limit_nearly_reached`, the largest part of `memory_low`, what the replicas of `replicas_unplaced` lack, the suggested cover of `routes_large`, or the listener of an alarm about its own certificate, its client CAs or its revocation list; otherwise null.
    pub(crate) subject: Option<String>,
}

impl Alarm {
    pub(crate) fn about_cluster(kind: Kind, severity: Severity, text: impl Into<String>) -> Self {
        Self {
            severity,
            node: None,
            text: text.into(),
            kind,
            subject: None,
        }
    }

    pub(crate) fn about_node(
        node: &str,
        kind: Kind,
        severity: Severity,
        text: impl Into<String>,
    ) -> Self {
        Self {
            node: Some(node.to_owned()),
            ..Self::about_cluster(kind, severity, text)
        }
    }

    fn with_subject(mut self, subject: &str) -> Self {
        self.subject = Some(subject.to_owned());
        self
    }
}

/// The alarms that one node raises, about itself and about the cluster.
pub(crate) fn of_node(
    status: &Status,
    healing: &Healing,
    readiness: &Readiness,
    is_draining: bool,
    watched: &Watched,
    now: &Counts,
    now_s: u64,
) -> Vec<Alarm> {
    let mut alarms = of_cluster(status, healing);
    alarms.extend(nodes::of_secrets(status));
    alarms.extend(nodes::of_relays(status));
    alarms.extend(nodes::of_broken_links(status));
    alarms.extend(limits::of_limits(&status.groups));
    alarms.extend(outages::of_outboxes(&status.groups));
    alarms.extend(ceiling::of_ceilings(status));
    let mut raise = |kind, severity, text: &str| {
        alarms.push(Alarm::about_node(&status.node_name, kind, severity, text));
    };
    match readiness {
        _ if is_draining => {
            let what = "accepts no clients because it is draining: after the maintenance, restart it or run magpie ctl undrain";
            raise(Kind::NodeDraining, Severity::Warning, what);
        }
        Readiness::NotReady(why) => {
            let is_standby = status
                .members
                .iter()
                .any(|it| it.this && it.standby.is_some());
            let effect = if is_standby {
                "is a standby that is not working"
            } else {
                "accepts no clients"
            };
            let what = format!("{effect}: {why}");
            raise(Kind::NodeNotReady, Severity::Critical, &what);
        }
        Readiness::Ready => {}
    }
    // A cluster of one reports a split as the reason why it is not ready.
    if let Some(split) =
        ForeignSeed::problem(&status.foreign_seeds).filter(|_| status.members.len() > 1)
    {
        let what = format!("is part of a {split}");
        raise(Kind::SplitCluster, Severity::Critical, &what);
    }
    if status.log.space != "ok" {
        let what = "The free disk space is below the reserve in magpie_disk_reserved_bytes, which grows with the stored data, so QoS 1 and 2 messages and new persistent sessions are refused: enlarge the disk, or delete other files, retained messages or sessions";
        raise(Kind::DiskFull, Severity::Critical, what);
    }
    let behind = status.groups.iter().map(|group| {
        let to_apply = group.committed.saturating_sub(group.applied);
        let to_serve = group
            .tail
            .map_or(0, |tail| group.applied.saturating_sub(tail));
        to_apply.max(to_serve)
    });
    let behind = behind.max().unwrap_or(0);
    if behind > BEHIND_MAX {
        let what = format!(
            "is {behind} log entries behind, and its subscribers get messages late: check its disk and CPU"
        );
        raise(Kind::NodeBehind, Severity::Warning, &what);
    }
    let differs = |group: &&GroupStatus| group.compared.is_some_and(|compared| !compared.equal);
    for group in status.groups.iter().filter(differs) {
        let what = format!(
            "has a replica of partition {} that differs from another one, and it is unknown which is correct: test the memory and the disks of both \
             machines",
            group.group
        );
        raise(Kind::ReplicasDiffer, Severity::Critical, &what);
    }
    alarms.extend(now.alarms(&watched.before(), status, now_s));
    alarms
}

/// The alarm for a node's members of shared subscriptions that acknowledge nothing, if it has any.
pub(crate) fn of_stalled_members(node: &str, clients: &[ClientId]) -> Option<Alarm> {
    let text = format!(
        "has members of shared subscriptions that have acknowledged nothing for 30 s ({}): restart or kick them, so that other members get their messages",
        names_of(clients)?
    );
    let kind = Kind::ShareMemberStalled;
    Some(Alarm::about_node(node, kind, Severity::Warning, text))
}

/// The alarm for client ids that keep being taken over on a node, if it has any.
pub(crate) fn of_conflicts(node: &str, clients: &[ClientId]) -> Option<Alarm> {
    let text = format!(
        "has clients whose connections keep being taken over ({}): several devices probably use the same client id, so give each its own. The node's log has their addresses",
        names_of(clients)?
    );
    let kind = Kind::ClientIdConflict;
    Some(Alarm::about_node(node, kind, Severity::Warning, text))
}

/// The alarm for a node's MQTT 3 clients that keep resending a message over a limit, if it has any.
pub(crate) fn of_resenders(node: &str, resenders: &[Resender]) -> Option<Alarm> {
    let describe = |it: &Resender| format!("{:?} to {:?}: {}", &*it.client.0, it.topic, it.why);
    let text = format!(
        "keeps disconnecting MQTT 3 clients that resend a message over a limit ({}): raise the limit, or fix the client. To discard such messages, set session.mqtt3_over_limit = \"drop\" and run magpie ctl reload",
        first_of(resenders, describe)?.join("; ")
    );
    let kind = Kind::OverLimitResends;
    Some(Alarm::about_node(node, kind, Severity::Warning, text))
}

/// The alarm for a node whose clients cause many routes, which `cover` would replace.
pub(crate) fn of_routes(node: &str, cover: &str) -> Alarm {
    let text = format!(
        "has clients with many different topic filters, which take memory on every node: if each node can receive all messages of {cover:?}, add that filter to route_covers, and restart the node"
    );
    Alarm::about_node(node, Kind::RoutesLarge, Severity::Warning, text).with_subject(cover)
}

/// Quotes the first client ids, and counts the others; `None` if there are none.
fn names_of(clients: &[ClientId]) -> Option<String> {
    Some(first_of(clients, |client| format!("{:?}", &*client.0))?.join(", "))
}

/// Describes the first items, and counts the others; `None` if there are none.
fn first_of<T>(items: &[T], describe: impl Fn(&T) -> String) -> Option<Vec<String>> {
    let mut names = Vec::from_iter(items.iter().take(NAMED_MAX).map(describe));
    if items.len() > NAMED_MAX {
        names.push(format!("and {} more", items.len() - NAMED_MAX));
    }
    (!names.is_empty()).then_some(names)
}

/// The alarm for an API key that expires soon. Its text does not depend on the node's clock, so that the nodes' alarms are equal.
pub(crate) fn of_api_key(key: &ApiKey, now_ms: u64) -> Option<Alarm> {
    key.expires_soon_in_ms(now_ms)?;
    let at = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(key.expires_ms?));
    let text = format!(
        "The API key {} expires at {at}: add a new key, give it to the programs that use this one, and remove this one",
        key.name
    );
    let alarm = Alarm::about_cluster(Kind::ApiKeyExpires, Severity::Warning, text);
    Some(alarm)
}

/// The alarms that every node raises with the same text.
fn of_cluster(status: &Status, healing: &Healing) -> Vec<Alarm> {
    let is_led = |group: &GroupStatus| group.has_quorum && group.leader.is_some();
    let are_all_led = status.groups.iter().all(is_led) && status.unavailable.is_empty();
    let unreachable =
        "does not answer other nodes: start it again, or check the network between the nodes";
    let mut alarms = Vec::new();
    for member in &status.members {
        if member.state == "down" {
            alarms.push(healing::of_down_member(
                member,
                status,
                healing,
                are_all_led,
            ));
        } else if !member.reachable {
            let kind = Kind::NodeUnreachable;
            alarms.push(Alarm::about_node(
                &member.name,
                kind,
                Severity::Critical,
                unreachable,
            ));
        }
    }
    alarms.extend(
        status
            .members
            .iter()
            .filter_map(|it| nodes::of_standby(it, status)),
    );
    alarms.extend(outages::of_partitions(status));
    let is_marked = |group: &GroupStatus| {
        status
            .unavailable
            .iter()
            .any(|it| it.to_string() == group.group)
    };
    for group in status
        .groups
        .iter()
        .filter(|it| !is_led(it) && !is_marked(it))
    {
        let (kind, text) = match group.group.as_str() {
            "control" => (
                Kind::ControlNoLeader,
                "The control group has no leader: subscribing and administrative changes are not possible. Start the nodes that are down".to_owned(),
            ),
            partition => (
                Kind::PartitionNoLeader,
                format!("Partition {partition} has no leader, and accepts no QoS 1 or 2 messages: start the nodes that are down"),
            ),
        };
        alarms.push(Alarm::about_cluster(kind, Severity::Critical, text));
    }
    alarms.extend(nodes::of_replicas(status, healing));
    alarms.extend(healing::of_unplaced(status, healing));
    alarms.extend(zones::of_zones(status));
    alarms
}

#[cfg(test)]
mod tests {
    use magpie_cluster::{
        DownMember, LogStatus, MemberStatus, Obstacle, PartitionContents, QueryError, Rebuild,
        SecretRefusals, Unplaced, ZoneStatus,
    };
    use magpie_metrics as metrics;
    use magpie_state::control::Slowness;
    use magpie_state::{NodeId, PartitionId};

    use super::counts::MINUTES;
    use super::*;
    use crate::Metrics;
    use crate::peer_query::Gathered;

    fn status() -> Status {
        let member = |name: &str, state: &str| MemberStatus {
            id: name.into(),
            name: name.into(),
            state: state.into(),
            reachable: true,
            relay: None,
            broken_link: None,
            draining: false,
            standby: None,
            slow: None,
            slowness: None,
            set_aside: false,
            incarnation: String::new(),
            cluster_addr: String::new(),
            mqtt_addr: String::new(),
            http_addr: String::new(),
            zone: None,
            voter: true,
            this: name == "node1",
            version: None,
            newest_format: None,
            cluster_secret: None,
            has_second_secret: None,
        };
        let group = |group: &str| GroupStatus {
            group: group.into(),
            term: 1,
            leader: Some("node1".into()),
            has_quorum: true,
            leading: true,
            voters: Vec::new(),
            last_log: 7,
            committed: 7,
            applied: 7,
            log_held_bytes: 0,
            tail: Some(7),
            holds: None,
            compared: None,
        };
        Status {
            cluster_id: None,
            node_id: "node1".into(),
            node_name: "node1".into(),
            not_ready: String::new(),
            members: vec![member("node1", "up"), member("node2", "up")],
            groups: vec![group("control"), group("3")],
            routes: 0,
            foreign_seeds: Vec::new(),
            secret_refusals: SecretRefusals::default(),
            margin: None,
            under_replicated: Vec::new(),
            unavailable: Vec::new(),
            missing_history: [].into(),
            zones: Vec::new(),
            log: LogStatus {
                space: "ok".into(),
                ..LogStatus::default()
            },
        }
    }

    /// The alarms, each as severity, node and what the text has to contain.
    fn check(
        status: &Status,
        watched: &Watched,
        metrics: &Metrics,
        expected: &[(Severity, &str, &str)],
    ) {
        let counts = Counts::of(metrics, &status.groups);
        let found = of_node(
            status,
            &Healing::default(),
            &Readiness::Ready,
            false,
            watched,
            &counts,
            1_000_000,
        );
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (alarm, (severity, node, text)) in found.iter().zip(expected) {
            let is_it = alarm.severity == *severity
                && alarm.node.as_deref().unwrap_or_default() == *node
                && alarm.text.contains(text);
            assert!(is_it, "{alarm:?} is not {node:?} {text:?}");
        }
    }

    #[test]
    fn nothing_is_wrong_with_a_healthy_cluster() {
        let healthy = &Metrics::of(|| {
            metrics::MESSAGES_DROPPED_TOTAL
                .with("expired", "0")
                .increment(9);
            metrics::TLS_CERTIFICATE_EXPIRES_SECONDS.set(0);
            metrics::AUDIT_LOST_TOTAL.increment(0);
        });
        check(&status(), &Watched::default(), healthy, &[]);
    }

    #[test]
    fn the_alarm_for_a_slow_node_replaces_its_symptoms_only() {
        let report = |status: &Status, readiness: Readiness| {
            let counts = Counts::default();
            let alarms = of_node(
                status,
                &Healing::default(),
                &readiness,
                false,
                &Watched::default(),
                &counts,
                0,
            );
            (status.node_name.clone(), Ok(alarms))
        };
        let mut sick = status();
        sick.members[1].reachable = false;
        sick.groups[0].has_quorum = false;
        sick.groups[0].committed = 20_000;
        sick.log.space = "soft".into();
        let mut healthy = status();
        healthy.node_name = "node2".into();
        healthy.members[0].reachable = false;
        healthy.under_replicated = vec![3];
        let mut gathered: Gathered<Vec<Alarm>> = Gathered::from_iter([
            report(&sick, Readiness::NotReady("no quorum".into())),
            report(&healthy, Readiness::Ready),
            ("node1".to_owned(), Err(QueryError::Silent)),
            ("node3".to_owned(), Err(QueryError::Silent)),
        ]);
        let member = &mut healthy.members[0];
        assert_eq!(of_slow_node(member, &mut gathered), None);
        assert_eq!(gathered.answers[0].1.len(), 5);

        member.slowness = Some(Slowness::Network);
        let alarm = of_slow_node(member, &mut gathered).expect("it is slow");
        assert_eq!(alarm.severity, Severity::Critical);
        assert!(alarm.text.contains("needs three nodes in service"));
        assert_eq!(gathered.answers[0].1.len(), 3);

        member.set_aside = true;
        let alarm = of_slow_node(member, &mut gathered).expect("it is slow");
        assert_eq!(alarm.node.as_deref(), Some("node1"));
        assert!(alarm.text.contains("slow network, and is set aside"));
        let left = gathered.answers.iter().flat_map(|(_, alarms)| alarms);
        let left = Vec::from_iter(left.map(|it| it.kind.clone()));
        assert_eq!(left, [Kind::DiskFull, Kind::UnderReplicated]);
        let missing = Vec::from_iter(gathered.missing.into_iter().map(|it| it.node));
        assert_eq!(missing, ["node3"]);
    }

    #[test]
    fn only_the_relayed_links_of_a_slow_node_are_its_symptoms() {
        let relayed = |from: &str, to: &str| {
            let mut status = status();
            status.node_name = from.into();
            status.members[1].name = to.into();
            status.members[1].relay = Some("node5".into());
            let mut alarms = Vec::from_iter(nodes::of_relays(&status));
            alarms[0].text = "has a text of a later release".into();
            (status.node_name, Ok(alarms))
        };
        let mut gathered: Gathered<Vec<Alarm>> = Gathered::from_iter([
            relayed("node1", "node2"),
            relayed("node2", "node1"),
            relayed("node3", "node10"),
        ]);
        let mut member = status().members.remove(0);
        member.slowness = Some(Slowness::Network);
        assert!(of_slow_node(&member, &mut gathered).is_some());
        let left = gathered.answers.iter().flat_map(|(_, alarms)| alarms);
        let left = Vec::from_iter(left.map(|it| it.subject.as_deref()));
        assert_eq!(left, [Some("node10")]);
    }

    #[test]
    fn both_ends_of_a_one_way_link_raise_the_same_alarm() {
        use magpie_cluster::BrokenLink;
        let alarms = |this: usize, fault| {
            let mut status = status();
            status.members[0].this = this == 0;
            status.members[1].this = this == 1;
            status.members[1 - this].broken_link = Some(fault);
            Vec::from_iter(nodes::of_broken_links(&status))
        };
        let at_dialler = alarms(0, BrokenLink::Outgoing);
        assert_eq!(at_dialler, alarms(1, BrokenLink::Incoming));
        assert_eq!(at_dialler[0].node.as_deref(), Some("node1"));
        assert_eq!(at_dialler[0].subject.as_deref(), Some("node2"));
        assert!(alarms(0, BrokenLink::LargePackets)[0].text.contains("MTU"));
    }

    #[test]
    fn a_crash_loop_has_its_own_kind() {
        let mut member = status().members.remove(0);
        member.slowness = Some(Slowness::Crashes);
        for (set_aside, severity) in [(false, Severity::Critical), (true, Severity::Warning)] {
            member.set_aside = set_aside;
            let alarm = of_slow_node(&member, &mut Gathered::from_iter([])).expect("it crashes");
            assert_eq!((alarm.kind, alarm.severity), (Kind::CrashLoop, severity));
        }
    }

    #[test]
    fn missing_replicas_raise_an_alarm() {
        let mut status = status();
        status.under_replicated = vec![0, 3];
        let expected = [(Severity::Warning, "", "Partitions 0, 3 have fewer replicas")];
        check(&status, &Watched::default(), &Metrics::unused(), &expected);
        status.missing_history = [("node1".into(), vec![1]), ("node2".into(), vec![3])].into();
        let expected = [(
            Severity::Warning,
            "",
            "history is still being copied to node2.",
        )];
        check(&status, &Watched::default(), &Metrics::unused(), &expected);
    }

    #[test]
    fn the_alarms_follow_the_rebuild_of_a_node() {
        let node = NodeId(2);
        let mut status = status();
        status.members[1].id = node.to_string();
        status.members[1].state = "down".into();
        let alarms = |status: &Status, rebuild, unplaced: &[u16]| {
            let unplaced = unplaced.iter().map(|it| Unplaced {
                partition: PartitionId(*it),
                obstacle: Obstacle::Memory,
            });
            let down = DownMember {
                node,
                down_for: Duration::ZERO,
                partitions: Vec::new(),
                rebuild,
            };
            let healing = Healing {
                down: vec![down],
                unplaced: unplaced.collect(),
                ..Healing::default()
            };
            of_cluster(status, &healing)
        };
        let waiting = alarms(&status, Rebuild::StartsIn(Duration::from_secs(9)), &[]);
        assert_eq!(waiting, alarms(&status, Rebuild::Running, &[]));
        assert_eq!(waiting[0].severity, Severity::Critical);
        assert_eq!(
            alarms(&status, Rebuild::Emptied, &[])[0].severity,
            Severity::Warning
        );
        status.under_replicated = vec![1, 4];
        let blocked = alarms(&status, Rebuild::Blocked, &[1, 4]);
        let kinds = Vec::from_iter(blocked.iter().map(|it| it.kind.clone()));
        assert_eq!(kinds, [Kind::NodeDown, Kind::ReplicasUnplaced]);
        assert!(blocked[1].text.contains("partitions 1, 4 fit nowhere"));
        assert!(blocked[1].text.contains("memory_max"));
    }

    #[test]
    fn what_is_down_leaderless_full_or_behind_is_told() {
        let mut status = status();
        status.members[1].state = "down".into();
        let at_risk = [(Severity::Critical, "node2", "one more failure may stop")];
        check(&status, &Watched::default(), &Metrics::unused(), &at_risk);
        status.groups[1].leader = None;
        status.groups[0].applied = 0;
        status.groups[0].committed = 20_000;
        status.log.space = "soft".into();
        let expected = [
            (Severity::Critical, "node2", "is down: start it again"),
            (Severity::Critical, "", "Partition 3 has no leader"),
            (Severity::Critical, "node1", "disk"),
            (Severity::Warning, "node1", "20000 log entries behind"),
        ];
        check(&status, &Watched::default(), &Metrics::unused(), &expected);
    }

    #[test]
    fn a_lost_quorum_is_reported_although_nobody_can_record_it() {
        let mut status = status();
        status.members[1].reachable = false;
        status.groups[0].has_quorum = false;
        let expected = [
            (Severity::Critical, "node2", "does not answer"),
            (Severity::Critical, "", "The control group has no leader"),
        ];
        check(&status, &Watched::default(), &Metrics::unused(), &expected);
    }

    #[test]
    fn a_seed_of_another_cluster_is_an_alarm() {
        let mut status = status();
        status.foreign_seeds.push(ForeignSeed {
            is_copy: false,
            seed: "stray:7883".into(),
            node_name: "stray".into(),
            cluster_id: "7".into(),
        });
        let expected = [(Severity::Critical, "node1", "stray:7883")];
        check(&status, &Watched::default(), &Metrics::unused(), &expected);
    }

    #[test]
    fn a_zone_that_groups_depend_on_is_an_alarm() {
        let mut status = status();
        status.members[0].zone = Some("a".into());
        status.zones.push(ZoneStatus {
            name: "a".into(),
            stops_control: false,
            stops_partitions: Vec::new(),
        });
        let expect = |status: &Status, node, text| {
            let expected = [(Severity::Warning, node, text)];
            check(status, &Watched::default(), &Metrics::unused(), &expected);
        };
        expect(&status, "node2", "has no zone");
        status.members[1].zone = Some("a".into());
        check(&status, &Watched::default(), &Metrics::unused(), &[]);
        status.zones[0].stops_partitions = vec![2, 5];
        expect(&status, "", "zone a would stop partitions 2, 5: unless");
        status.zones[0].stops_partitions = (0..8).collect();
        status.zones[0].stops_control = true;
        expect(&status, "", "stop the control group and 8 partitions");
    }

    #[test]
    fn a_counter_is_an_alarm_for_ten_minutes() {
        let lost = |limit: &'static str| {
            Metrics::of(|| metrics::MESSAGES_LOST_TOTAL.with("1", limit).increment(4))
        };
        let watched = Watched::default();
        let expected = [(
            Severity::Critical,
            "node1",
            "4 queued messages were dropped",
        )];
        check(&status(), &watched, &lost("room"), &expected);
        for _ in 0..9 {
            watched.record(Counts::of(&lost("room"), &[]));
        }
        check(&status(), &watched, &lost("room"), &expected);
        watched.record(Counts::of(&lost("room"), &[]));
        check(&status(), &watched, &lost("room"), &[]);
        // That of the operator's own limits is none.
        check(&status(), &watched, &lost("age"), &[]);
    }

    #[test]
    fn a_failed_reload_is_an_alarm_for_as_long_as_it_lasts() {
        let metrics = &Metrics::of(|| {
            metrics::RELOAD_FAILED.with("auth.jwks").set(1);
            metrics::RELOAD_FAILED.with("tls_key").set(0);
        });
        let watched = Watched::default();
        for _ in 0..MINUTES {
            watched.record(Counts::of(metrics, &[]));
        }
        let expected = [(Severity::Warning, "node1", "could not reload auth.jwks")];
        check(&status(), &watched, metrics, &expected);
    }

    #[test]
    fn history_that_is_lost_cut_unwritten_or_unrepaired_is_an_alarm() {
        let stall = |seconds: u32| {
            let gauge = &metrics::HISTORY_REPAIR_STALLED_SECONDS;
            gauge.with("1").set(seconds);
            gauge.with("2").set(100);
        };
        let briefly = Metrics::of(|| stall(100));
        check(&status(), &Watched::default(), &briefly, &[]);
        let metrics = Metrics::of(|| {
            stall(121);
            metrics::HISTORY_LOSSES_TOTAL.increment(1);
            metrics::HISTORY_WRITE_ERRORS_TOTAL.increment(2);
            metrics::HISTORY_BUDGET_DROPS_TOTAL.increment(3);
        });
        let expected = [
            (Severity::Critical, "node1", "1 ranges of history were lost"),
            (Severity::Critical, "node1", "2 attempts to write history"),
            (Severity::Warning, "node1", "3 times, history was dropped"),
            (Severity::Warning, "node1", "lacks a part of the history"),
        ];
        check(&status(), &Watched::default(), &metrics, &expected);
    }

    #[test]
    fn the_leader_warns_before_a_limit_is_reached() {
        let used = |part, leading| {
            let mut status = status();
            let settings = Default::default();
            status.groups[1].leading = leading;
            status.groups[1].holds = Some(PartitionContents {
                limits_used: vec![("keys_max", part), ("sessions_max", 0.1)],
                ..PartitionContents::of(&Default::default(), &settings, 1)
            });
            status
        };
        let warning = [(Severity::Warning, "", "share of cluster.keys_max")];
        check(
            &used(0.8, true),
            &Watched::default(),
            &Metrics::unused(),
            &warning,
        );
        check(
            &used(0.79, true),
            &Watched::default(),
            &Metrics::unused(),
            &[],
        );
        check(
            &used(0.8, false),
            &Watched::default(),
            &Metrics::unused(),
            &[],
        );
    }

    #[test]
    fn a_mark_replaces_the_alarm_about_a_missing_leader() {
        let mut status = status();
        status.groups[1].has_quorum = false;
        let kinds = |status: &Status| {
            Vec::from_iter(
                of_cluster(status, &Healing::default())
                    .into_iter()
                    .map(|it| it.kind),
            )
        };
        assert_eq!(kinds(&status), [Kind::PartitionNoLeader]);
        status.unavailable = vec![3, 5];
        assert_eq!(kinds(&status), [Kind::PartitionUnavailable]);
    }

    #[test]
    fn what_is_not_retained_is_told_by_the_leader_of_its_partition() {
        let not_kept = |count, leading| {
            let mut status = status();
            status.groups[1].leading = leading;
            status.groups[1].holds = Some(PartitionContents {
                sessions_attached: 0,
                sessions_detached: 0,
                sessions_max: None,
                entries_cut: 0,
                retained: 1,
                retained_bytes: 9,
                retained_not_kept: count,
                keys: 0,
                memberships: 0,
                outbox_bytes: 0,
                outbox: 0,
                outbox_used: 0.0,
                limits_used: Vec::new(),
                memory: Default::default(),
            });
            status
        };
        let expected = |text| [(Severity::Warning, "node1", text)];
        let watched = Watched::default();
        let five = expected("5 messages were not retained");
        check(&not_kept(5, true), &watched, &Metrics::unused(), &five);
        check(&not_kept(5, false), &watched, &Metrics::unused(), &[]);
        for _ in 0..MINUTES {
            watched.record(Counts::of(&Metrics::unused(), &not_kept(5, false).groups));
        }
        // What was counted before it led is no news.
        check(&not_kept(5, true), &watched, &Metrics::unused(), &[]);
        let two = expected("2 messages were not retained");
        check(&not_kept(7, true), &watched, &Metrics::unused(), &two);
    }

    #[test]
    fn a_certificate_is_an_alarm_two_weeks_before_its_end() {
        for (expires_s, severity, text) in [
            (1_000_000 + 3 * DAY_S, Severity::Warning, "in 3 days"),
            (999_999, Severity::Critical, "has expired"),
        ] {
            for gauge in [
                &metrics::TLS_CERTIFICATE_EXPIRES_SECONDS,
                &metrics::CLUSTER_TLS_CERTIFICATE_EXPIRES_SECONDS,
            ] {
                let metrics = Metrics::of(|| gauge.set(expires_s as f64));
                check(
                    &status(),
                    &Watched::default(),
                    &metrics,
                    &[(severity, "node1", text)],
                );
            }
        }
        let expires_s = 1_000_000 + 15 * DAY_S;
        let good = Metrics::of(|| metrics::TLS_CERTIFICATE_EXPIRES_SECONDS.set(expires_s as f64));
        check(&status(), &Watched::default(), &good, &[]);
    }

    #[test]
    fn a_cluster_of_standbys_alone_serves_nobody() {
        let mut status = status();
        let standby = magpie_cluster::StandbyStatus {
            lag_ms: Some(0),
            behind: false,
            missing_partitions: Vec::new(),
        };
        status.members[0].standby = Some(standby);
        assert_eq!(nodes::of_standby(&status.members[0], &status), None);
        status.members.truncate(1);
        let alarm = nodes::of_standby(&status.members[0], &status);
        assert_eq!(alarm.map(|it| it.severity), Some(Severity::Critical));
    }
}
