//! The data format of each control command, and the error that refuses it in an older one. [`Version`] explains why no pattern here has a
//! wildcard or a `..`.
#![deny(clippy::wildcard_enum_match_arm)]
#![deny(clippy::match_wildcard_for_single_variants)]

use magpie_access::{Action, BanTarget, Change, Limits, PasswordHash, Rule, Scope, User, Who};

use super::{ControlCommand, RouteChange};
use crate::control::{Service, Slowness};
use crate::{HistoryChange, Restrictions, SinkChange, SinkStart, Version};

/// The data format that a feature needs. It is displayed as the error for a cluster that still writes an older one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", .text.replace("{}", &.version.to_string()))]
pub struct Requirement {
    /// The oldest format that has the feature.
    pub version: Version,
    /// The field of the API request that uses the feature, if the error names one.
    pub field: Option<&'static str>,
    /// The error, with `{}` in place of the format.
    text: &'static str,
}

impl Requirement {
    /// The requirement of any change to the sinks.
    pub const SINKS: Self = Self::new(Version::SINKS, None, "sinks need data format {}: run `magpie ctl upgrade` once all nodes have this version");
    /// The requirement of the destinations that release 0.3.0 cannot use. This crate does not read destinations, so the proposer checks it.
    pub const BRIDGES: Self = Self::new(Version::BRIDGES, None, "bridges, and a sink's client certificate, content type and compression, need data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of a sink's rate limit.
    pub const SINK_RATE: Self = Self::new(Version::SINK_RATE, Some("rate"), "a sink's rate needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of a sink that pauses only for several senders.
    pub const SINK_PAUSE_SENDERS: Self = Self::new(Version::SINK_PAUSE_SENDERS, Some("pause_senders"), "a sink's pause_senders needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of a history rule or a sink that stores QoS 0 messages.
    pub const STORED_QOS0: Self = Self::new(Version::STORED_QOS0, Some("qos0"), "storing QoS 0 messages needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of `ctl dump`.
    pub const DUMPS: Self = Self::new(Version::DUMPS, None, "a dump needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of `ctl apply`.
    pub const CONFIGURATION: Self = Self::new(Version::CONFIGURATION, None, "applying a configuration needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of read markers, receipts and chat lists.
    pub const CHATS: Self = Self::new(Version::CHATS, None, "chats and receipts need data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of the requests `since`, `watch` and `typing`.
    pub const LIVE_CHATS: Self = Self::new(Version::LIVE_CHATS, None, "since, watch and typing need data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of clearing a chat.
    pub const CLEARED_CHATS: Self = Self::new(Version::CLEARED_CHATS, None, "clearing a chat needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of the texts of a membership, and of conditional changes.
    pub const MEMBERSHIP_TEXTS: Self = Self::new(Version::MEMBERSHIP_TEXTS, None, "the fields data, private and if need data format {}: run `magpie ctl upgrade` once all nodes have this release");
    /// The requirement of any change to the cluster-wide settings.
    pub const SHARED_SETTINGS: Self = Self::new(Version::SHARED_SETTINGS, None, "changing a setting at run time needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const ERASURE_NOTICES: Self =
        Self::new(Version::ERASURE_NOTICES, Some("announce_erasures"), "notices of erasures need data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const HISTORY_QUOTA: Self =
        Self::new(Version::HISTORY_QUOTA, Some("user_bytes_per_day"), "a history quota needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const SERVICE: Self = Self::new(Version::SERVICE_STATES, None, "taking a node out of service needs data format {}");
    const CRASH_LOOPS: Self = Self::new(Version::CRASH_LOOPS, None, "setting a node aside for its crashes needs data format {}");
    const BACKUP_TIME_CORRECTIONS: Self = Self::new(Version::BACKUP_TIME_CORRECTIONS, None, "correcting the time of a backup needs data format {}");
    const BUDGETS: Self = Self::new(Version::MEMORY_CEILING, None, "a budget of memory needs data format {}");
    const ORDERED_ROUTES: Self = Self::new(Version::ORDERED_ROUTES, None, "the order of a share group in the direct class needs data format {}");
    const ZONES: Self = Self::new(Version::ZONES, None, "zones need data format {}");
    const HISTORY: Self = Self::new(Version::HISTORY, None, "history needs data format {}: run `magpie ctl upgrade` once all nodes have this version");
    const EDITS: Self = Self::new(Version::EDITS, Some("edit_within_s"), "edits need data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const MEMBERSHIPS: Self = Self::new(Version::MEMBERSHIPS, None, "memberships need data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const BACKUP_TIME: Self = Self::new(Version::BACKUP_TIME, None, "recording the time of a backup needs data format {}; run `magpie ctl upgrade`");
    const API_KEYS: Self = Self::new(Version::API_KEYS, None, "API keys need data format {}: upgrade all nodes, then run `magpie ctl upgrade`");
    const BACKUP_SCOPE: Self = Self::new(Version::BACKUP_SCOPE, Some("scope"), "the scope backup needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const USER_LIMITS: Self = Self::new(Version::USER_LIMITS, None, "limits of a user need data format {}: see magpie ctl upgrade");
    const PASSWORDLESS_USERS: Self =
        Self::new(Version::PASSWORDLESS_USERS, Some("no_password"), "a user without a password needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const LAST_RULE_GUARD: Self = Self::new(Version::LAST_RULE_GUARD, None, "a guarded removal of a rule needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const KEY_BANS: Self = Self::new(Version::KEY_BANS, Some("target"), "a ban of a key needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const TOKEN_REVOCATIONS: Self = Self::new(Version::TOKEN_REVOCATIONS, None, "revoking tokens needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const REVOCATION_ENDS: Self = Self::new(Version::REVOCATION_ENDS, None, "lifting a revocation needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const ONLY_STORED: Self = Self::new(Version::HISTORY_RESTRICTIONS, Some("only_stored"), "only_stored needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const EXPIRY_INTERVALS: Self = Self::new(Version::HISTORY_RESTRICTIONS, Some("expiry_intervals_s"), "a list of expiry intervals needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const HISTORY_EXEMPTIONS: Self = Self::new(Version::HISTORY_EXEMPTIONS, Some("history_exempt"), "an exemption from history quotas needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const REHASH: Self = Self::new(Version::REHASH, None, "replacing an imported hash needs data format {}");
    const RULE_LISTS: Self = Self::new(Version::ACL_RULE_LISTS, None, "several rules at once need data format {}: run magpie ctl upgrade, and add them again");
    const HISTORY_ACTION: Self =
        Self::new(Version::HISTORY, Some("action"), "the action history needs data format {}: run `magpie ctl upgrade` once all nodes have this release");
    const PREFIX_RULES: Self =
        Self::new(Version::ACL_PREFIXES, Some("prefix"), "a rule for a prefix needs data format {}: run `magpie ctl upgrade` once all nodes have this release");

    const fn new(version: Version, field: Option<&'static str>, text: &'static str) -> Self {
        Self { version, field, text }
    }

    fn of_hash(hash: &PasswordHash) -> Self {
        Self::new(Version(hash.data_format()), Some("password_hash"), "this hash needs data format {}: upgrade all nodes, then run `magpie ctl upgrade`")
    }
}

impl ControlCommand {
    /// The oldest data format that has this command.
    #[must_use]
    pub fn version(&self) -> Version {
        Version::newest_of(self.requirements(), |it| it.version)
    }

    /// The requirements of the features that the command uses, in the order in which to report them. Data format 1 needs none.
    #[must_use]
    pub fn requirements(&self) -> Vec<Requirement> {
        match self {
            // The commands that choose a format precede it. `control/raise.rs` explains why older releases are safe from them.
            Self::Form { cluster: _, settings: _, members: _, version: _ }
            | Self::PrepareRaise(_)
            | Self::CancelRaise
            | Self::CommitRaise { raise: _, confirmed: _ }
            | Self::Join { member: _, replaces: _, newest: _ }
            | Self::Announce { member: _, previous: _ }
            | Self::MarkDown { node: _, incarnation: _ }
            | Self::Remove { node: _ }
            | Self::SetReplicas { partition: _, replicas: _ }
            | Self::MarkFounded { partitions: _ }
            | Self::SetDirect { filters: _ } => Vec::new(),
            Self::Routes { node: _, incarnation: _, changes } => {
                let is_ordered = |RouteChange { filter: _, members }: &RouteChange| members & magpie_router::IN_ORDER != 0;
                Vec::from_iter(changes.iter().any(is_ordered).then_some(Requirement::ORDERED_ROUTES))
            }
            Self::SetService { node: _, incarnation: _, service: Service { revision: _, set_aside, is_withdrawn: _ } } => match set_aside {
                None | Some(Slowness::Disk | Slowness::Network | Slowness::Cpu) => vec![Requirement::SERVICE],
                Some(Slowness::Crashes) => vec![Requirement::CRASH_LOOPS],
            },
            Self::SetSharedSettings(_) => vec![Requirement::SHARED_SETTINGS],
            Self::SetZone { node: _, zone: _ } => vec![Requirement::ZONES],
            Self::SetBudget { node: _, offer: _ } | Self::ReportMemory { uses: _ } => vec![Requirement::BUDGETS],
            Self::UseTopicMemberships => vec![Requirement::MEMBERSHIPS],
            Self::RecordBackup { started_ms: _, is_correction: false } => vec![Requirement::BACKUP_TIME],
            Self::RecordBackup { started_ms: _, is_correction: true } => vec![Requirement::BACKUP_TIME_CORRECTIONS],
            Self::History(HistoryChange::Set { filter: _, retention_s: _, bytes_max: _, edit_within_s, announces_erasures, stores_qos0, user_bytes_per_day, restrictions, now_ms: _ }) => {
                let Restrictions { only_stored, expiry_intervals_s } = restrictions;
                let restrictions = [only_stored.then_some(Requirement::ONLY_STORED), (!expiry_intervals_s.is_empty()).then_some(Requirement::EXPIRY_INTERVALS)];
                let rule = if *edit_within_s == 0 { Requirement::HISTORY } else { Requirement::EDITS };
                let quota = (*user_bytes_per_day > 0).then_some(Requirement::HISTORY_QUOTA);
                [rule].into_iter().chain(announces_erasures.then_some(Requirement::ERASURE_NOTICES)).chain(quota).chain(stores_qos0.then_some(Requirement::STORED_QOS0))
                    .chain(restrictions.into_iter().flatten()).collect()
            }
            Self::History(HistoryChange::Remove { filter: _ }) => vec![Requirement::HISTORY],
            Self::Sinks(SinkChange::Add(sink)) => match sink.start {
                SinkStart::Now | SinkStart::History { from_ms: _ } => of_sink(sink.stores_qos0),
            },
            Self::Sinks(SinkChange::Update { id: _, destination: _, bytes_max: _, stores_qos0 }) => of_sink(stores_qos0.is_some()),
            Self::Sinks(
                SinkChange::Pause(_) | SinkChange::Resume(_) | SinkChange::Remove(_)
                | SinkChange::Fail { revision: _, reason: _ } | SinkChange::Suspend { revision: _ },
            ) => vec![Requirement::SINKS],
            Self::Access(change) => of_access(change),
        }
    }
}

fn of_sink(names_qos0: bool) -> Vec<Requirement> {
    [Requirement::SINKS].into_iter().chain(names_qos0.then_some(Requirement::STORED_QOS0)).collect()
}

fn of_access(change: &Change) -> Vec<Requirement> {
    match change {
        Change::SetUser { name: _, user: User { password, scram: _, is_superuser: _, limits, is_managed }, expect: _ } => {
            let limits = (!limits.are_usual()).then(|| of_limits(limits));
            let password = password.as_ref().map_or(Requirement::PASSWORDLESS_USERS, Requirement::of_hash);
            limits.into_iter().chain([password]).chain(is_managed.then_some(Requirement::CONFIGURATION)).collect()
        }
        Change::SetPassword { name: _, password, scram: _ } => vec![Requirement::of_hash(password)],
        Change::RenewPassword { name: _, was, password } => vec![Requirement::REHASH, Requirement::of_hash(was), Requirement::of_hash(password)],
        Change::SetLimits { name: _, limits } => vec![of_limits(limits)],
        Change::AddRule { rule } => of_rules(std::slice::from_ref(rule)).collect(),
        Change::AddRules { rules } => of_rules(rules).chain([Requirement::RULE_LISTS]).collect(),
        Change::ReplaceRules { rules, remove: _ } => of_rules(rules).chain([Requirement::CONFIGURATION]).collect(),
        Change::RemoveRuleUnlessLast { id: _ } => vec![Requirement::LAST_RULE_GUARD],
        Change::AddApiKey { key } => vec![of_scope(key.scope)],
        Change::SetApiKey { key } => vec![of_scope(key.scope), Requirement::CONFIGURATION],
        Change::RemoveApiKey { name: _ } => vec![Requirement::API_KEYS],
        Change::AddBan { target, ban: _, now_ms: _ } | Change::RemoveBan { target, now_ms: _ } => match target {
            BanTarget::Client(_) | BanTarget::User(_) | BanTarget::Address(_) | BanTarget::Network(_) => Vec::new(),
            BanTarget::Key(_) => vec![Requirement::KEY_BANS],
        },
        Change::RevokeTokens { user: _, revocation: _ } | Change::TidyRevocations { revision: _, earlier_ms: _, later_ms: _ } => vec![Requirement::TOKEN_REVOCATIONS],
        Change::EndRevocations { now_ms: _, expired_before_s: _ } | Change::LiftRevocation { user: _ } | Change::LiftLowestIat | Change::EraseRevokedName { user: _ } => vec![Requirement::REVOCATION_ENDS],
        Change::SetSuperuser { name: _, is_superuser: _ } | Change::RemoveUser { name: _ } | Change::RemoveRule { id: _ } => Vec::new(),
    }
}

const fn of_scope(scope: Scope) -> Requirement {
    match scope {
        Scope::Read | Scope::Publish | Scope::Backend | Scope::Admin => Requirement::API_KEYS,
        Scope::Backup => Requirement::BACKUP_SCOPE,
    }
}

const fn of_limits(Limits { publish_rate: _, publish_bytes_rate: _, max_packet_size: _, user_sessions_max: _, history_exempt }: &Limits) -> Requirement {
    if *history_exempt { Requirement::HISTORY_EXEMPTIONS } else { Requirement::USER_LIMITS }
}

fn of_rules(rules: &[Rule]) -> impl Iterator<Item = Requirement> {
    let actions = rules.iter().filter_map(|Rule { effect: _, action, who: _, pattern: _ }| match action {
        Action::Publish | Action::Subscribe | Action::All => None,
        Action::History => Some(Requirement::HISTORY_ACTION),
    });
    actions.chain(rules.iter().filter_map(|rule| match rule.who {
        Who::Everybody | Who::Anonymous | Who::User(_) | Who::Client(_) => None,
        Who::UserPrefix(_) | Who::ClientPrefix(_) => Some(Requirement::PREFIX_RULES),
    }))
}
