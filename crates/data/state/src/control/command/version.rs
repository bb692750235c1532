//! The control commands that need a data format above the floor, and the error that refuses them in an older one. [`Version`] explains why no
//! pattern here has a wildcard or a `..`.
#![deny(clippy::wildcard_enum_match_arm)]
#![deny(clippy::match_wildcard_for_single_variants)]

use magpie_access::{Action, BanTarget, Change, Limits, Rule, Scope, User, Who};

use super::{ControlCommand, RouteChange};
use crate::control::{Service, Slowness};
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
    const BACKUP_IDS: Self = Self {
        version: Version::BACKUP_IDS,
        feature: "recording the id of a backup",
    };
    const RULE_REPLACEMENT: Self = Self {
        version: Version::RULE_REPLACEMENT,
        feature: "a guarded replacement of a rule",
    };
}

impl ControlCommand {
    /// The oldest data format in which this command may be proposed.
    #[must_use]
    pub fn version(&self) -> Version {
        Version::newest_of(self.requirement(), |it| it.version)
    }

    /// The requirement of the command beyond the [floor](Version::FLOOR). Below the floor, a node proposes only what the first format has.
    #[must_use]
    pub fn requirement(&self) -> Option<Requirement> {
        match self {
            Self::Form {
                cluster: _,
                settings: _,
                members: _,
                version: _,
            }
            | Self::PrepareRaise(_)
            | Self::CancelRaise
            | Self::CommitRaise {
                raise: _,
                confirmed: _,
            }
            | Self::Join {
                member: _,
                replaces: _,
                newest: _,
            }
            | Self::Announce {
                member: _,
                previous: _,
            }
            | Self::MarkDown {
                node: _,
                incarnation: _,
            }
            | Self::Remove { node: _ }
            | Self::SetReplicas {
                partition: _,
                replicas: _,
            }
            | Self::SetReplicationFactor { factor: _ }
            | Self::MarkFounded { partitions: _ }
            | Self::MarkUnavailable { partitions: _ }
            | Self::LiftUnavailable {
                marks: _,
                confirmed: _,
            }
            | Self::SetDirect { filters: _ }
            | Self::SetService {
                node: _,
                incarnation: _,
                service:
                    Service {
                        revision: _,
                        set_aside:
                            None
                            | Some(
                                Slowness::Disk
                                | Slowness::Network
                                | Slowness::Cpu
                                | Slowness::Crashes,
                            ),
                        is_withdrawn: _,
                    },
            }
            | Self::SetSharedSettings(_)
            | Self::SetZone { node: _, zone: _ }
            | Self::SetBudget { node: _, offer: _ }
            | Self::ReportMemory { uses: _ }
            | Self::UseTopicMemberships
            | Self::RecordBackup {
                started_ms: _,
                is_correction: _,
            }
            | Self::History(
                HistoryChange::Set {
                    filter: _,
                    retention_s: _,
                    bytes_max: _,
                    edit_within_s: _,
                    announces_erasures: _,
                    has_chats: false,
                    stores_qos0: _,
                    user_bytes_per_day: _,
                    restrictions:
                        Restrictions {
                            only_stored: _,
                            expiry_intervals_s: _,
                        },
                    now_ms: _,
                }
                | HistoryChange::Remove { filter: _ },
            )
            | Self::Sinks(
                SinkChange::Update {
                    id: _,
                    destination: _,
                    bytes_max: _,
                    stores_qos0: _,
                }
                | SinkChange::Pause(_)
                | SinkChange::Resume(_)
                | SinkChange::Remove(_)
                | SinkChange::Fail {
                    revision: _,
                    reason: _,
                }
                | SinkChange::Suspend { revision: _ },
            ) => None,
            Self::Routes {
                node: _,
                incarnation: _,
                changes,
            } => changes.iter().find_map(
                |RouteChange {
                     filter: _,
                     members: _,
                 }| None,
            ),
            Self::Sinks(SinkChange::Add(sink)) => match sink.start {
                SinkStart::Now | SinkStart::History { from_ms: _ } => None,
            },
            Self::History(HistoryChange::Set {
                filter: _,
                retention_s: _,
                bytes_max: _,
                edit_within_s: _,
                announces_erasures: _,
                has_chats: true,
                stores_qos0: _,
                user_bytes_per_day: _,
                restrictions: _,
                now_ms: _,
            }) => Some(Requirement::CHAT_RULES),
            Self::BeginBackup { id: _ } => Some(Requirement::BACKUP_IDS),
            Self::Access(change) => of_access(change),
        }
    }
}

fn of_access(change: &Change) -> Option<Requirement> {
    match change {
        Change::SetUser {
            name: _,
            user:
                User {
                    password: _,
                    scram: _,
                    is_superuser: _,
                    limits,
                    is_managed: _,
                },
            expect: _,
        }
        | Change::SetLimits { name: _, limits } => {
            let Limits {
                publish_rate: _,
                publish_bytes_rate: _,
                max_packet_size: _,
                user_sessions_max: _,
                history_exempt: _,
            } = limits;
            None
        }
        Change::AddRule { rule } => of_rule(rule),
        Change::ReplaceRule { id: _, rule } => of_rule(rule).or(Some(Requirement::RULE_REPLACEMENT)),
        Change::AddRules { rules } | Change::ReplaceRules { rules, remove: _ } => {
            rules.iter().find_map(of_rule)
        }
        Change::AddApiKey { key } | Change::SetApiKey { key } => match key.scope {
            Scope::Read | Scope::Publish | Scope::Backend | Scope::Admin | Scope::Backup => None,
        },
        Change::AddBan {
            target,
            ban: _,
            now_ms: _,
        }
        | Change::RemoveBan { target, now_ms: _ } => match target {
            BanTarget::Client(_)
            | BanTarget::User(_)
            | BanTarget::Address(_)
            | BanTarget::Network(_)
            | BanTarget::Key(_) => None,
        },
        Change::SetPassword {
            name: _,
            password: _,
            scram: _,
        }
        | Change::RenewPassword {
            name: _,
            was: _,
            password: _,
        }
        | Change::SetSuperuser {
            name: _,
            is_superuser: _,
        }
        | Change::RemoveUser { name: _ }
        | Change::RemoveRule { id: _ }
        | Change::RemoveApiKey { name: _ }
        | Change::RevokeTokens {
            user: _,
            revocation: _,
        }
        | Change::TidyRevocations {
            revision: _,
            earlier_ms: _,
            later_ms: _,
        }
        | Change::RemoveRuleUnlessLast { id: _ }
        | Change::EndRevocations {
            now_ms: _,
            expired_before_s: _,
        }
        | Change::LiftRevocation { user: _ }
        | Change::LiftLowestIat
        | Change::EraseRevokedName { user: _ } => None,
    }
}

const fn of_rule(rule: &Rule) -> Option<Requirement> {
    let Rule {
        effect: _,
        action: Action::Publish | Action::Subscribe | Action::All | Action::History,
        who:
            Who::Everybody
            | Who::Anonymous
            | Who::User(_)
            | Who::Client(_)
            | Who::UserPrefix(_)
            | Who::ClientPrefix(_),
        pattern: _,
    } = rule;
    None
}
