//! Reads the alarms of other nodes. Release 0.6.0 sends no kind, so its text has to tell.
//!
//! That release in turn recognizes some of our alarms by their text. The patterns include the words
//! that it looks for, so do not reword a text while a cluster can have such a node.

use serde::{Deserialize, Deserializer};

use super::counters::RISING;
use super::{Alarm, Kind, Severity};

/// The beginning of each text of release 0.6.0, except those of counters and the two with a
/// subject. `*` stands for any text, and the first match counts.
#[rustfmt::skip]
const PATTERNS: &[(Kind, &str)] = &[
    (Kind::AccessLimitNearlyReached, "The cluster has 80 % or more of the "),
    (Kind::ApiKeyExpires, "The API key "),
    (Kind::CertificateExpired, "The certificate *has expired"),
    (Kind::CertificateExpires, "The certificate *expires in"),
    (Kind::ControlNoLeader, "The control group has no leader"),
    (Kind::DiskFull, "The disk is nearly full"),
    (Kind::ErasureOverdue, "Erased messages are still on a disk"),
    (Kind::ErasureRecordNearlyFull, "The erasures since the last backup"),
    (Kind::HistoryAwaited, "History is still to be restored"),
    (Kind::HistoryNotRepaired, "lacks a part of the history"),
    (Kind::LimitsExceedDisk, "has a disk of "),
    (Kind::NodeBehind, "is * log entries behind, and its subscribers get messages late: check its disk and CPU"),
    (Kind::NodeDown, "is down"),
    (Kind::NodeDraining, "accepts no clients because it is draining"),
    (Kind::NodeNotReady, "accepts no clients:"),
    (Kind::NodeUnreachable, "does not answer other nodes: start it again, or check the network between the nodes"),
    (Kind::PartitionNoLeader, "Partition * has no leader"),
    (Kind::PayloadFileDamaged, "has queued messages that it cannot read"),
    (Kind::ReloadFailed, "could not reload "),
    (Kind::ReplicasDiffer, "has a replica of partition "),
    (Kind::SecretRefused, "has no cluster secret in common with"),
    (Kind::SecretWrongCaller, "refuses calls with a wrong cluster secret"),
    (Kind::SecretsDiffer, "has another first cluster secret"),
    (Kind::SettingNotInEffect, "The setting * in the configuration of *, but all nodes use "),
    (Kind::SettingsDiffer, "The setting *: give all nodes the same value"),
    (Kind::ShareMemberStalled, "has members of shared subscriptions"),
    (Kind::SinkBehind, "Sink * s behind: magpie ctl sink list"),
    (Kind::SinkBlocked, "Sink * is blocked at message "),
    (Kind::SinkRefused, "Sink * is refused by its receiver"),
    (Kind::SinkSuspended, "Sink * is suspended because its backlog"),
    (Kind::SinkPaused, "Sink * is paused"),
    (Kind::SplitCluster, "is part of a split cluster"),
    (Kind::UnderReplicated, "Partition* fewer replicas than"),
    (Kind::ZoneCritical, "The loss of zone "),
    (Kind::ZoneMissing, "has no zone"),
    (Kind::MessagesNotRetained, "* messages were not retained, because retained_max or retained_bytes_max is reached"),
    (Kind::NodeSlow, "*, and keep all other nodes in service"),
];

/// The kinds that have a subject, with the words before and after it.
const SUBJECTS: &[(Kind, &str, &str)] = &[
    (Kind::LinkRelayed, "reaches ", " only through "),
    (
        Kind::LimitNearlyReached,
        "A partition has used 80 % or more of its share of ",
        ",",
    ),
];

/// An alarm as any release sends it.
#[derive(Deserialize)]
struct Received {
    severity: Severity,
    node: Option<String>,
    text: String,
    kind: Option<Kind>,
    subject: Option<String>,
}

impl<'de> Deserialize<'de> for Alarm {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let received = Received::deserialize(deserializer)?;
        let (kind, subject) = match received.kind {
            Some(kind) => (kind, received.subject),
            None => recognize(&received.text),
        };
        Ok(Self {
            severity: received.severity,
            node: received.node,
            text: received.text,
            kind,
            subject,
        })
    }
}

/// The kind and the subject of an alarm of release 0.6.0.
fn recognize(text: &str) -> (Kind, Option<String>) {
    for (kind, before, after) in SUBJECTS {
        let rest = text.strip_prefix(before);
        if let Some((subject, _)) = rest.and_then(|it| it.split_once(after)) {
            return (kind.clone(), Some(subject.to_owned()));
        }
    }
    if let Some((kind, _)) = PATTERNS.iter().find(|it| begins_with(text, it.1)) {
        return (kind.clone(), None);
    }
    let (_count, rest) = text.split_once(' ').unwrap_or_default();
    let counter = RISING.iter().find(|it| rest.starts_with(it.text));
    (counter.map_or(Kind::Unknown, |it| it.kind.clone()), None)
}

fn begins_with(text: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('*');
    let rest = parts.next().and_then(|first| text.strip_prefix(first));
    rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Checks that the alarm equals the one that a node of release 0.6.0 sends with the same text.
    pub(in crate::alarms) fn assert_recognized(alarm: &Alarm) {
        let sent = json!({ "severity": alarm.severity, "node": alarm.node, "text": alarm.text });
        assert_eq!(receive(sent), *alarm);
    }

    fn receive(sent: Value) -> Alarm {
        serde_json::from_value(sent).expect("a valid alarm")
    }

    #[test]
    fn every_text_of_release_0_6_0_has_its_kind() {
        let mut seen = Vec::new();
        for line in include_str!("0.6.0.txt").lines() {
            let (name, text) = line.split_once(' ').expect("a kind and a text");
            let (kind, subject) = name.split_once('=').unzip();
            let alarm = receive(json!({ "severity": "warning", "node": null, "text": text }));
            assert_eq!(json!(alarm.kind), kind.unwrap_or(name), "{text}");
            assert_eq!(alarm.subject.as_deref(), subject, "{text}");
            seen.push(alarm.kind);
        }
        for (kind, _) in PATTERNS {
            assert!(seen.contains(kind), "0.6.0.txt has no text of {kind:?}");
        }
    }

    #[test]
    fn a_kind_that_is_sent_is_passed_on_whatever_the_text() {
        let newer = Kind::Newer("of_a_later_release".into());
        for (name, kind) in [("disk_full", Kind::DiskFull), ("of_a_later_release", newer)] {
            let sent = json!({
                "severity": "warning",
                "node": "node1",
                "text": "is down: start it again",
                "kind": name,
                "subject": "node2",
            });
            let alarm = receive(sent.clone());
            assert_eq!(alarm.kind, kind);
            assert_eq!(json!(alarm), sent);
        }
    }

    #[test]
    fn a_text_that_is_not_recognized_is_kept() {
        let alarm = receive(json!({ "severity": "warning", "node": null, "text": "is odd" }));
        assert_eq!(alarm.kind, Kind::Unknown);
        assert_eq!(alarm.text, "is odd");
    }
}
