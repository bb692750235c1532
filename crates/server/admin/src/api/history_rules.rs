//! `/history-rules`: which topics have message history, for how long and within which budget.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Backend, Read};
use magpie_access::{Change, Rule, Subject};
use magpie_cluster::{Cluster, Error, HistoryUsage};
use magpie_codec::{Text, TopicFilter};
use magpie_state::control::Requirement;
use magpie_state::{HistoryChange, Restrictions};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::confirmation::Confirmation;
use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::{Body, Path, Query};
use crate::protection;
use crate::route::Route;
use crate::state::SharedState;

/// History is dropped in whole files, so a smaller share of a partition may be dropped all at once.
const SHARE_BYTES_MIN: u64 = 8 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/history-rules", list)
            .scopes(&[Read, Backend])
            .doc("listHistoryRules", "List the history rules with the size of their history")
            .response(200, "All rules, by filter."),
        Route::put("/history-rules/{filter}", set)
            .scopes(&[Admin])
            .audited("history.set")
            .with_query()
            .doc(
                "setHistoryRule",
                "Keep the QoS 1 and 2 messages of a topic filter, or change the limits of its rule. Lower limits delete the history beyond them.",
            )
            .parameter("filter", "The topic filter.")
            .response(200, "The rule is in force: history keeps the matching QoS 1 and 2 messages from now on, except those in `direct_filters`. With `qos0`, it keeps the QoS 0 messages too.")
            .response(409, "The cluster has 32 rules, `chats` needs a newer data format, or the change needs `confirm`."),
        Route::delete("/history-rules/{filter}", remove)
            .scopes(&[Admin])
            .audited("history.remove")
            .with_query()
            .doc("removeHistoryRule", "Remove a history rule, and delete its history")
            .parameter("filter", "The topic filter, exactly as it was set.")
            .response(204, "The history is hidden, and each node is deleting its files.")
            .response(404, "There is no such rule.")
            .response(409, "The rule has `chats` and the cluster has memberships, which needs `confirm`."),
    ]
}

/// The history rules of the cluster.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryRuleList {
    /// All rules, by filter.
    pub rules: Vec<HistoryRule>,
}

/// A rule that keeps the QoS 1 and 2 messages of a topic filter.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryRule {
    /// The topic filter.
    pub filter: String,
    /// How long a message is kept, in seconds.
    pub for_s: u64,
    /// The budget of one copy of the history. Each partition has an equal share, and drops its oldest messages beyond that.
    pub bytes_max: u64,
    /// Whether its topics are chats.
    #[serde(default)]
    pub chats: bool,
    /// How long a sender may edit or delete a message, in seconds; 0 if edits are not enabled.
    pub edit_within_s: u64,
    /// Whether an erasure publishes a notice, so that devices can remove their copies.
    pub announce_erasures: bool,
    /// Whether it also keeps the QoS 0 messages, each at most once.
    pub qos0: bool,
    /// The bytes that one user may add to each partition's history per day; 0 for no limit.
    pub user_bytes_per_day: u64,
    /// Whether it refuses the QoS 0 and the retained messages of MQTT clients.
    pub only_stored: bool,
    /// The Message Expiry Intervals that MQTT clients may use, in seconds; empty if all are
    /// allowed.
    pub expiry_intervals_s: Vec<u32>,
    /// When the rule was created, as Unix time in milliseconds.
    pub created_ms: u64,
    /// The size of one copy of the history; null if a partition does not respond, and in the response to a change.
    pub bytes: Option<u64>,
    /// The history is complete from this time on, as Unix time in milliseconds; null likewise.
    pub complete_from_ms: Option<u64>,
    /// Reasons why the rule may not have the intended effect.
    pub warnings: Vec<String>,
}

/// The query that sets a history rule.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetParams {
    /// With `chats`, first adds the ACL rule `allow subscribe $chats/#` to a cluster that has none,
    /// so that only members can use a chat.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub close: bool,
    /// Closes the cluster even if it has clients or sessions, which lose their access. Ends `chats`
    /// even if the cluster has memberships.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub confirm: bool,
}

/// The request that sets a history rule.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(description = ""))]
#[serde(deny_unknown_fields)]
pub struct HistoryLimits {
    /// How long a message is kept, in seconds; at most 100 years.
    pub for_s: u64,
    /// The budget of one copy of the history, 4 KiB to 1 PiB. By default 10 GiB for a new rule, and unchanged for an existing one.
    pub bytes_max: Option<u64>,
    /// Makes the topics chats, and turns chats on in the cluster. Setting it gives those of
    /// `edit_within_s`, `announce_erasures`, `only_stored` and `user_bytes_per_day` that are off and
    /// not named a safe value. By default false for a new rule, and unchanged for an existing one.
    pub chats: Option<bool>,
    /// Enables edits and deletes: how long a sender may make them, in seconds; 0 disables them. By default 0 for a new rule, and unchanged for an
    /// existing one.
    pub edit_within_s: Option<u64>,
    /// Makes each erasure publish a notice, so that devices can remove their copies. By default false for a new rule, and unchanged for an existing
    /// one.
    pub announce_erasures: Option<bool>,
    /// Also keeps the QoS 0 messages, each at most once. By default false for a new rule, and
    /// unchanged for an existing one. Those that are stored stay when it is set to false.
    pub qos0: Option<bool>,
    /// The bytes that one user may add to each partition's history per day, 1 KiB to 1 PiB; 0 for
    /// no limit. By default 0 for a new rule, and unchanged for an existing one.
    pub user_bytes_per_day: Option<u64>,
    /// Refuses the QoS 0 and the retained messages of MQTT clients, even with `qos0`. By default
    /// false for a new rule, and unchanged for an existing one.
    pub only_stored: Option<bool>,
    /// Up to 8 Message Expiry Intervals that MQTT clients may use, in seconds. A message without
    /// one is always allowed. By default empty for a new rule, which allows all, and unchanged for
    /// an existing one.
    pub expiry_intervals_s: Option<Vec<u32>>,
}

async fn list(State(state): State<SharedState>) -> Result<Json<HistoryRuleList>, ApiError> {
    let cluster = state.current_cluster().await?;
    let usage = cluster.history.usage().await.unwrap_or_default();
    let stored = cluster.history.rules();
    let with_usage = |rule: &magpie_state::HistoryRule| {
        let usage = usage.iter().find(|it| it.rule.id == rule.id);
        HistoryRule {
            bytes: usage.map(|it| it.bytes),
            complete_from_ms: usage.map(|it| it.complete_from_ms.max(expired_ms(cluster, rule))),
            ..describe(cluster, rule)
        }
    };
    let mut rules: Vec<_> = stored.iter().map(with_usage).collect();
    rules.sort_by(|a, b| a.filter.cmp(&b.filter));
    Ok(Json(HistoryRuleList { rules }))
}

async fn set(
    State(state): State<SharedState>,
    Path(filter): Path<String>,
    Query(params): Query<SetParams>,
    Body(limits): Body<HistoryLimits>,
) -> Result<(Extension<Details>, Json<HistoryRule>), ApiError> {
    let parsed = stored_filter(&filter).map_err(|error| error.field("filter"))?;
    let limits = limits.checked()?;
    let cluster = state.current_cluster().await?;
    let known = find(cluster, &filter);
    let rule = limits.applied_to(cluster, known.as_ref(), parsed)?;
    let ended = known.filter(|_| !rule.has_chats && !params.confirm);
    if let Some(risk) = ended.and_then(|it| protection::risk_of_ending_chats(cluster, &it)) {
        return Err(ApiError::unconfirmed(risk));
    }
    let mut details = limits_of(&rule);
    let closes = params.close && limits.chats == Some(true) && state.policy()?.is_open();
    if closes {
        if !params.confirm
            && let Some(risk) = protection::risk_of_closing(cluster).await?
        {
            return Err(ApiError::unconfirmed(risk));
        }
        let rule = Rule::closing();
        details["acl"] = json!(rule);
        state.change_access(Change::AddRule { rule }).await?;
    }
    cluster.history.change(change_to(cluster, &rule)).await?;
    let rule = find(cluster, &filter)
        .ok_or_else(|| ApiError::new(StatusCode::CONFLICT, "another request removed the rule"))?;
    let mut described = describe_new(cluster, &rule);
    described.warnings.extend(closes.then(|| {
        format!(
            "the first ACL rule was added, \"{}\": clients now need credentials, and may use only what a rule, a membership or their token allows",
            Rule::closing()
        )
    }));
    Ok((Extension(Details(details)), Json(described)))
}

async fn remove(
    State(state): State<SharedState>,
    Path(filter): Path<String>,
    Query(Confirmation { confirm }): Query<Confirmation>,
) -> Result<StatusCode, ApiError> {
    let cluster = state.current_cluster().await?;
    let absent = || ApiError::not_found(format!("there is no history rule \"{filter}\""));
    let rule = find(cluster, &filter).ok_or_else(absent)?;
    if let Some(risk) = protection::risk_of_ending_chats(cluster, &rule).filter(|_| !confirm) {
        return Err(ApiError::unconfirmed(risk));
    }
    let change = HistoryChange::Remove { filter };
    cluster.history.change(change).await?;
    Ok(StatusCode::NO_CONTENT)
}

impl HistoryLimits {
    /// The rule with these limits, and otherwise with those of `known`, or the defaults.
    pub(super) fn applied_to(
        &self,
        cluster: &Cluster,
        known: Option<&magpie_state::HistoryRule>,
        filter: TopicFilter,
    ) -> Result<magpie_state::HistoryRule, ApiError> {
        let mut known = known.cloned().unwrap_or(magpie_state::HistoryRule {
            id: 0,
            filter,
            retention_s: 0,
            bytes_max: magpie_state::HistoryRule::BUDGET_DEFAULT,
            created_ms: 0,
            edit_within_s: 0,
            announces_erasures: false,
            has_chats: false,
            stores_qos0: false,
            user_bytes_per_day: 0,
            restrictions: Restrictions::default(),
        });
        known.retention_s = self.for_s;
        known.bytes_max = self.bytes_max.unwrap_or(known.bytes_max);
        if self.chats == Some(true) && !known.has_chats {
            if !cluster.allows(Requirement::CHAT_RULES.version) {
                return Err(Error::TooNew(Requirement::CHAT_RULES).into());
            }
            (known.announces_erasures, known.restrictions.only_stored) = (true, true);
            if known.edit_within_s == 0 {
                known.edit_within_s = magpie_state::HistoryRule::CHAT_EDIT_WINDOW_S;
            }
            if known.user_bytes_per_day == 0 {
                known.user_bytes_per_day = known.chat_quota(cluster.partitions());
            }
        }
        let intervals_s = self.expiry_intervals_s.as_ref();
        Ok(magpie_state::HistoryRule {
            has_chats: self.chats.unwrap_or(known.has_chats),
            edit_within_s: self.edit_within_s.unwrap_or(known.edit_within_s),
            announces_erasures: self.announce_erasures.unwrap_or(known.announces_erasures),
            stores_qos0: self.qos0.unwrap_or(known.stores_qos0),
            user_bytes_per_day: self.user_bytes_per_day.unwrap_or(known.user_bytes_per_day),
            restrictions: Restrictions {
                only_stored: self.only_stored.unwrap_or(known.restrictions.only_stored),
                expiry_intervals_s: intervals_s
                    .unwrap_or(&known.restrictions.expiry_intervals_s)
                    .clone(),
            },
            ..known
        })
    }

    pub(super) fn checked(mut self) -> Result<Self, ApiError> {
        let intervals_s = self.expiry_intervals_s.map(Restrictions::parse_intervals);
        self.expiry_intervals_s = intervals_s
            .transpose()
            .map_err(|what| ApiError::bad_request(&what).field("expiry_intervals_s"))?;
        if !(1..=magpie_state::HistoryRule::PERIOD_S_MAX).contains(&self.for_s) {
            let what = "the retention period must be between 1 second and 100 years";
            return Err(ApiError::bad_request(&what).field("for_s"));
        }
        if self.edit_within_s > Some(magpie_state::HistoryRule::PERIOD_S_MAX) {
            return Err(
                ApiError::bad_request(&"the edit window must be at most 100 years")
                    .field("edit_within_s"),
            );
        }
        if let Some(bytes @ 1..) = self.user_bytes_per_day
            && !magpie_state::HistoryRule::QUOTAS.contains(&bytes)
        {
            let what =
                format!("the quota must be 0, or between 1 KiB and 1 PiB, not {bytes} bytes");
            return Err(ApiError::bad_request(&what).field("user_bytes_per_day"));
        }
        match self.bytes_max {
            Some(bytes) if !magpie_state::HistoryRule::BUDGETS.contains(&bytes) => {
                let what = format!("the budget must be between 4 KiB and 1 PiB, not {bytes} bytes");
                Err(ApiError::bad_request(&what).field("bytes_max"))
            }
            _ => Ok(self),
        }
    }
}

/// The limits of a rule, as a request has them.
pub(super) fn limits_of(rule: &magpie_state::HistoryRule) -> Value {
    let mut limits = json!({
        "for_s": rule.retention_s,
        "bytes_max": rule.bytes_max,
        "edit_within_s": rule.edit_within_s,
        "announce_erasures": rule.announces_erasures,
        "user_bytes_per_day": rule.user_bytes_per_day,
    });
    // Few rules use these fields, so dumps and exports omit their defaults.
    if rule.stores_qos0 {
        limits["qos0"] = json!(true);
    }
    if rule.has_chats {
        limits["chats"] = json!(true);
    }
    if rule.restrictions.only_stored || rule.has_chats {
        limits["only_stored"] = json!(rule.restrictions.only_stored);
    }
    if !rule.restrictions.expiry_intervals_s.is_empty() {
        limits["expiry_intervals_s"] = json!(rule.restrictions.expiry_intervals_s);
    }
    limits
}

pub(super) fn change_to(cluster: &Cluster, rule: &magpie_state::HistoryRule) -> HistoryChange {
    rule.to_change(cluster.clock.later_ms())
}

pub(super) fn find(cluster: &Cluster, filter: &str) -> Option<magpie_state::HistoryRule> {
    let mut rules = cluster.history.rules().into_iter();
    rules.find(|rule| rule.filter.as_str() == filter)
}

/// Describes a rule that was just set, with the advice that a list does not repeat.
pub(super) fn describe_new(cluster: &Cluster, rule: &magpie_state::HistoryRule) -> HistoryRule {
    let mut described = describe(cluster, rule);
    if cluster.memberships.has_chats() || rule.user_bytes_per_day > 0 {
        described
            .warnings
            .extend(quota_warning(rule, cluster.partitions()));
    }
    let stranger = Subject::user(Text::default(), Text::default());
    let policy = cluster.access.policy().borrow().clone();
    if rule.has_chats && policy.may_subscribe(&stranger, rule.filter.as_str()) {
        let what =
            "the ACL lets clients that are not members read these chats: see `magpie ctl acl list`";
        described.warnings.push(what.to_owned());
    }
    described
}

fn describe(cluster: &Cluster, rule: &magpie_state::HistoryRule) -> HistoryRule {
    let mut warnings = bypass_warnings(cluster, &rule.filter);
    let others = cluster.history.rules().into_iter();
    let others = others.filter(|it| it.id != rule.id && it.filter.overlaps(&rule.filter));
    warnings.extend(others.map(|other| {
        format!(
            "messages that also match the rule \"{}\" are stored twice, and are readable while either rule keeps them",
            other.filter.as_str()
        )
    }));
    let partitions = cluster.partitions().max(1);
    if rule.bytes_max / u64::from(partitions) < SHARE_BYTES_MIN {
        warnings.push(format!(
            "the budget gives each of the {partitions} partitions less than 8 MiB; history is dropped in whole files, so even recent messages may be dropped"
        ));
    }
    if rule.edit_within_s > rule.retention_s {
        warnings.push("the edit window is longer than the retention period, and only messages in history can be edited".to_owned());
    }
    if rule.stores_qos0 && rule.restrictions.only_stored {
        warnings.push("only_stored refuses the QoS 0 messages of MQTT clients, so qos0 keeps only those of the HTTP API".to_owned());
    }
    if rule.stores_qos0 && rule.edit_within_s > 0 {
        warnings.push("QoS 0 messages are delivered without their ids, so a device that keeps a copy of a chat may lack those in history".to_owned());
    }
    warnings.extend(disk_warning(cluster));
    HistoryRule {
        filter: rule.filter.as_str().to_owned(),
        for_s: rule.retention_s,
        bytes_max: rule.bytes_max,
        chats: rule.has_chats,
        edit_within_s: rule.edit_within_s,
        announce_erasures: rule.announces_erasures,
        qos0: rule.stores_qos0,
        user_bytes_per_day: rule.user_bytes_per_day,
        only_stored: rule.restrictions.only_stored,
        expiry_intervals_s: rule.restrictions.expiry_intervals_s.clone(),
        created_ms: rule.created_ms,
        bytes: None,
        complete_from_ms: None,
        warnings,
    }
}

/// Warns if one user can fill more than a quarter of a partition's share of the budget.
fn quota_warning(rule: &magpie_state::HistoryRule, partitions: u16) -> Option<String> {
    let safe = rule.safe_quota(partitions);
    if (1..=safe).contains(&rule.user_bytes_per_day) {
        return None;
    }
    let remedy = if safe < *magpie_state::HistoryRule::QUOTAS.start() {
        "raise the budget, and set --user-bytes-per-day".to_owned()
    } else {
        format!(
            "set --user-bytes-per-day to at most {}KiB; a larger budget allows more",
            safe >> 10
        )
    };
    Some(format!(
        "one user can fill much of a partition's budget, which drops the history of others; if users are not trusted, {remedy}"
    ))
}

/// Says so if history and sinks could fill this node's disk, which queued messages need too.
pub(super) fn disk_warning(cluster: &Cluster) -> Option<String> {
    let gib = cluster.history.disk_shortfall()?.div_ceil(1 << 30);
    let node = cluster.name_of(cluster.node_id());
    Some(format!(
        "the budgets of all history rules and sinks need {gib} GiB more than the disk of {node} has free, and a full disk refuses publishes; lower them, or add space"
    ))
}

/// Names the rules whose history may lack messages that a sink would send. `from_ms` is 0 for all that is kept.
pub(super) async fn gap_warnings(
    cluster: &Cluster,
    filters: &[String],
    from_ms: u64,
) -> Vec<String> {
    let Ok(usage) = cluster.history.usage().await else {
        return vec!["a partition does not report whether its history is complete; check magpie ctl history list".to_owned()];
    };
    let filters: Vec<_> = filters
        .iter()
        .flat_map(|it| TopicFilter::try_from(it.as_str()))
        .collect();
    let lacks_messages = |it: &HistoryUsage| {
        let expired_ms = expired_ms(cluster, &it.rule);
        match from_ms {
            0 => it.has_gap && expired_ms < it.complete_from_ms,
            _ => from_ms < it.complete_from_ms.max(expired_ms),
        }
    };
    let read = usage.into_iter().filter(|it| {
        filters
            .iter()
            .any(|filter| filter.overlaps(&it.rule.filter))
    });
    let warning = |it: HistoryUsage| {
        format!(
            "the history of \"{}\" is not complete from the sink's start, so the sink may miss messages; magpie ctl history list shows from when it is",
            it.rule.filter.as_str()
        )
    };
    read.filter(lacks_messages).map(warning).collect()
}

/// The time before which the messages of a rule have expired.
fn expired_ms(cluster: &Cluster, rule: &magpie_state::HistoryRule) -> u64 {
    cluster
        .clock
        .later_ms()
        .saturating_sub(rule.retention_s.saturating_mul(1000))
}

/// Parses a filter that selects messages from the logs, for history or for a sink.
pub(super) fn stored_filter(text: &str) -> Result<TopicFilter, ApiError> {
    magpie_state::HistoryRule::parse_filter(text)
        .map_err(|what| ApiError::bad_request(&format!("invalid topic filter: {what}")))
}

/// Names the QoS 1 and 2 messages of a filter that never reach a log.
pub(super) fn bypass_warnings(cluster: &Cluster, filter: &TopicFilter) -> Vec<String> {
    if filter.levels().next() == Some("$SYS") {
        let what = "$SYS messages are not stored in the log, so this filter has no effect";
        return vec![what.to_owned()];
    }
    let direct = cluster.direct.filters().into_iter();
    let warning = |direct: TopicFilter| {
        format!(
            "QoS 1 and 2 messages to \"{}\" use the direct class (direct_filters) and are not stored in the log, so they are left out",
            direct.as_str()
        )
    };
    direct
        .filter(|it| it.overlaps(filter))
        .map(warning)
        .collect()
}
