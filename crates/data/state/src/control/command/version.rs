//! The data format of each control command, and the error that refuses it in an older one.
//!
//! These commands are JSON, so they have no `layout!` that could name their formats. Every feature
//! up to the [floor](Version::FLOOR) counts as `FIRST` here, because a node whose cluster is below
//! the floor proposes only what the first format has.

use magpie_access::{Action, BanTarget, Change, Limits, Rule, Scope, User, Who};

use super::{ControlCommand, RouteChange};
use crate::control::{Service, Slowness};
use crate::version::{HasFormat, formats};
use crate::{HistoryChange, Restrictions, SinkChange, SinkStart, Version};

/// The data format that a feature needs. It is displayed as the error for a cluster that still writes an older one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "{feature} needs data format {version}: run `magpie ctl upgrade` once all nodes have this release"
)]
pub struct Requirement {
    /// The oldest format that has the feature.
    pub version: Version,
    /// The subject of the error.
    feature: &'static str,
}

impl Requirement {
    /// A proposer checks this before it commits what has to precede such a rule.
    pub const CHAT_RULES: Self = Self {
        version: Version::CHAT_RULES,
        feature: "a history rule with the option chats",
    };
    /// A sink's destination is opaque to this crate, so its proposer checks this.
    pub const BATCH_WAITS: Self = Self {
        version: Version::BATCH_WAITS,
        feature: "a sink with batch_wait_ms",
    };
    /// Its record is a partition's, so its proposer checks this.
    pub const DELIVERED_MARKERS: Self = Self {
        version: Version::DELIVERED_MARKERS,
        feature: "the marker delivered",
    };
}

impl ControlCommand {
    /// The oldest data format in which this command may be proposed.
    pub fn version(&self) -> Version {
        self.format()
    }

    /// The requirement of the command beyond the [floor](Version::FLOOR).
    #[must_use]
    pub fn requirement(&self) -> Option<Requirement> {
        let feature = match self {
            Self::History(HistoryChange::Set {
                has_chats: true, ..
            }) => Requirement::CHAT_RULES.feature,
            Self::Sinks(_) => "a sink with a budget for dead letters",
            Self::BeginBackup { .. } => "recording the id of a backup",
            Self::Access(Change::ReplaceRule { .. }) => "a guarded replacement of a rule",
            _ => "this change",
        };
        let version = self.version();
        (version > Version::FLOOR).then_some(Requirement { version, feature })
    }
}

formats! {
    enum ControlCommand {
        Form { cluster, settings, members, version } since FIRST,
        Join { member, replaces, newest } since FIRST,
        Announce { member, previous } since FIRST,
        MarkDown { node, incarnation } since FIRST,
        Remove { node } since FIRST,
        SetZone { node, zone } since FIRST,
        SetStandby { node, is_standby } since STANDBYS,
        SetBudget { node, offer } since FIRST,
        ReportMemory { uses } since FIRST,
        SetReplicas { partition, replicas } since FIRST,
        SetReplicationFactor { factor } since FIRST,
        MarkFounded { partitions } since FIRST,
        MarkUnavailable { partitions } since FIRST,
        LiftUnavailable { marks, confirmed } since FIRST,
        Routes { node, incarnation, changes } since FIRST with (changes),
        SetDirect { filters } since FIRST,
        SetSharedSettings(settings) since FIRST,
        History(change) since FIRST with (change),
        Sinks(change) since FIRST with (change),
        Access(change) since FIRST with (change),
        UseTopicMemberships since FIRST,
        SetService { node, incarnation, service } since FIRST with (service),
        BeginBackup { id } since BACKUP_IDS,
        RecordBackup { started_ms, is_correction } since FIRST,
        PrepareRaise(raise) since FIRST,
        CancelRaise since FIRST,
        CommitRaise { raise, confirmed } since FIRST,
    }
}
formats! { struct RouteChange { filter, members } }
formats! { struct Service { revision, set_aside, is_withdrawn } with (set_aside) }
formats! {
    enum Slowness { Disk since FIRST, Network since FIRST, Cpu since FIRST, Crashes since FIRST }
}

formats! {
    enum HistoryChange {
        Set {
            filter, retention_s, bytes_max, edit_within_s, announces_erasures, has_chats,
            stores_qos0, user_bytes_per_day, restrictions, now_ms
        } since FIRST with (restrictions, Version::CHAT_RULES.when(*has_chats)),
        Remove { filter } since FIRST,
    }
}
formats! { struct Restrictions { only_stored, expiry_intervals_s } }

formats! {
    enum SinkChange {
        Add(sink) since FIRST
            with (sink.start, Version::DEAD_LETTERS.when(sink.dead_letter_bytes.is_some())),
        Update { id, destination, bytes_max, stores_qos0, dead_letter_bytes } since FIRST
            with (Version::DEAD_LETTERS.when(dead_letter_bytes.is_some())),
        Pause(id) since FIRST,
        Resume(id) since FIRST,
        Remove(id) since FIRST,
        Fail { revision, reason } since FIRST,
        Suspend { revision, from_ms } since FIRST with (Version::DEAD_LETTERS.when(from_ms.is_some())),
        Collect { revision, now_ms } since DEAD_LETTERS,
        SetLettersFull { id, is_full } since DEAD_LETTERS,
    }
}
formats! { enum SinkStart { Now since FIRST, History { from_ms } since FIRST } }

formats! {
    enum Change {
        SetUser { name, user, expect } since FIRST with (user),
        SetLimits { name, limits } since FIRST with (limits),
        SetPassword { name, password, scram } since FIRST,
        RenewPassword { name, was, password } since FIRST,
        SetSuperuser { name, is_superuser } since FIRST,
        RemoveUser { name } since FIRST,
        AddRule { rule } since FIRST with (rule),
        AddRules { rules } since FIRST with (rules),
        ReplaceRule { id, rule } since RULE_REPLACEMENT with (rule),
        ReplaceRules { rules, remove } since FIRST with (rules),
        RemoveRule { id } since FIRST,
        RemoveRuleUnlessLast { id } since FIRST,
        AddApiKey { key } since FIRST with (key.scope),
        SetApiKey { key } since FIRST with (key.scope),
        RemoveApiKey { name } since FIRST,
        AddBan { target, ban, now_ms } since FIRST with (target),
        RemoveBan { target, now_ms } since FIRST with (target),
        RevokeTokens { user, revocation } since FIRST,
        TidyRevocations { revision, earlier_ms, later_ms } since FIRST,
        EndRevocations { now_ms, expired_before_s } since FIRST,
        LiftRevocation { user } since FIRST,
        LiftLowestIat since FIRST,
        EraseRevokedName { user } since FIRST,
    }
}
formats! { struct User { password, scram, is_superuser, limits, is_managed } with (limits) }
formats! {
    struct Limits {
        publish_rate, publish_bytes_rate, max_packet_size, user_sessions_max, history_exempt
    }
}
formats! { struct Rule { effect, action, who, pattern } with (action, who) }
formats! {
    enum Action { Publish since FIRST, Subscribe since FIRST, All since FIRST, History since FIRST }
}
formats! {
    enum Who {
        Everybody since FIRST,
        Anonymous since FIRST,
        User(name) since FIRST,
        Client(id) since FIRST,
        UserPrefix(prefix) since FIRST,
        ClientPrefix(prefix) since FIRST,
    }
}
formats! {
    enum Scope {
        Read since FIRST,
        Publish since FIRST,
        Backend since FIRST,
        Admin since FIRST,
        Backup since FIRST,
    }
}
formats! {
    enum BanTarget {
        Client(id) since FIRST,
        User(name) since FIRST,
        Address(address) since FIRST,
        Network(network) since FIRST,
        Key(hash) since FIRST,
    }
}
