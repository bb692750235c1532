//! `/memberships` and `/users/{name}/memberships`: the groups of users. A group is a topic filter.

mod groups;
mod journal;
mod lists;

use std::collections::HashSet;
use std::time::Duration;

pub use groups::{ClosedGroup, GroupParams, MemberCount};
pub use lists::MembersParams;

use axum::extract::State;
use axum::{Extension, Json};
use magpie_access::Scope::{Backend, Read};
use magpie_access::{Subject, check_name};
use magpie_cluster::{Cluster, MembershipOutcome};
use magpie_codec::{MessageId, QoS, Text, TopicFilter};
use magpie_state::{
    KeptOptions, MembershipChange, MembershipCondition, MembershipOptions, MembershipRequest,
    TextChange, TopicMembership, VisibleHistory,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::access::Identity;
use crate::audit::Details;
use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::{Body, LIST_BYTES_MAX, OptionalBody, Path, nullable};
use crate::protection;
use crate::route::Route;
use crate::state::{self, SharedState};

/// The most changes in one request, and the most memberships on one page.
pub const MEMBERSHIPS_MAX: usize = 1000;
/// The response has to come before the request times out.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(8);

const NAME: &str =
    "The user name, also one that only a token, a certificate or the HTTP authenticator knows.";
const FILTER: &str = "The group's topic filter, of at most 512 bytes. It cannot begin with `$`.";
const IN_EFFECT: &str = "The change is in effect for all of the user's devices.";
const UNCONFIRMED: &str = "The node is starting, or a node or a partition has not confirmed the change. It may still take effect: retry until the status is 200.";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::put("/users/{name}/memberships/{filter}", put)
            .scopes(&[Backend])
            .audited("membership.add")
            .doc("addMembership", "Add a user to a group, or replace the options of the membership. All devices of the user may read the group, and are subscribed to it.")
            .parameter("name", NAME)
            .parameter("filter", FILTER)
            .response(200, IN_EFFECT)
            .response(409, "A limit on memberships is reached, clients must log in but there is no ACL rule, or chats are on and no history rule keeps this one.")
            .response(503, UNCONFIRMED),
        Route::delete("/users/{name}/memberships/{filter}", delete)
            .scopes(&[Backend])
            .audited("membership.remove")
            .doc("removeMembership", "Remove a user from a group. Its queued messages are dropped, and no device is disconnected.")
            .parameter("name", NAME)
            .parameter("filter", FILTER)
            .response(200, IN_EFFECT)
            .response(409, CLUSTER_REFUSES)
            .response(503, UNCONFIRMED),
        Route::post("/memberships", change_many)
            .scopes(&[Backend])
            .audited("membership.change")
            .body_bytes_max(LIST_BYTES_MAX)
            .doc("changeMemberships", "Add and remove up to 1,000 memberships. The changes are independent: one that exceeds a limit is listed under `refused`.")
            .response(200, "The changes are in effect, except for the refused ones.")
            .response(409, "Clients must log in but there is no ACL rule, or chats are on and no history rule keeps one of these. Nothing was changed.")
            .response(503, UNCONFIRMED),
        Route::get("/users/{name}/memberships", lists::of_user)
            .scopes(&[Read, Backend])
            .with_query()
            .doc("listUserMemberships", "List the groups of a user")
            .parameter("name", NAME)
            .response(200, "One page, ordered by filter."),
        Route::get("/memberships", lists::of_filter)
            .scopes(&[Read, Backend])
            .with_query()
            .doc("listMemberships", "List the members of a group")
            .response(200, "One page, ordered by user name."),
        Route::get("/memberships/count", groups::count)
            .scopes(&[Read, Backend])
            .with_query()
            .doc("countMemberships", "Count the members of a group")
            .response(200, "The number of its memberships.")
            .response(409, CLUSTER_REFUSES),
        Route::delete("/memberships", groups::close)
            .scopes(&[Backend])
            .audited("membership.close")
            .with_query()
            .doc("closeGroup", "Remove all members of a group. Its history stays, and later members can join.")
            .response_of::<ClosedGroup>(200, "The memberships have ended for all devices.")
            .response_of::<ClosedGroup>(202, "The cluster continues to remove the members, also if nodes fail. Repeat the request to wait for the end.")
            .response(409, CLUSTER_REFUSES)
            .response(503, UNCONFIRMED),
    ]
}

/// A user's membership of a group.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "MembershipInfo"))]
pub struct Membership {
    /// The user name.
    pub user: String,
    /// The group's topic filter.
    pub filter: String,
    /// Whether the user may also publish to the group's topics.
    pub publish: bool,
    /// The QoS of the subscription.
    pub qos: u8,
    /// How much history the user may read.
    pub history: HistoryAccess,
    /// Whether the user shows its read marker, and may read those of the members who do.
    pub receipts: bool,
    /// When the user joined, as Unix time in milliseconds.
    pub joined_at_ms: u64,
    /// Where the membership began: a message id for each partition that the filter can match. Later messages have higher ids.
    pub since: Vec<String>,
    /// The backend's text. It is absent if it is unset, and for a key with the scope `read`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
    /// The user's own text. It is absent if it is unset, and for a key with the scope `read`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private: Option<String>,
}

/// How much of a group's history a member may read: the messages since it `joined`, `all`, or `none`.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "lowercase")]
#[expect(
    missing_docs,
    reason = "comments on the variants would make the schema a oneOf"
)]
pub enum HistoryAccess {
    #[default]
    Joined,
    All,
    None,
}

/// Applies a change only if the membership is `absent`, or only if it is `present`. With `present`,
/// the options that are left out stay as they are. A failed condition counts as `unchanged`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "lowercase")]
#[expect(
    missing_docs,
    reason = "comments on the variants would make the schema a oneOf"
)]
pub enum Condition {
    Absent,
    Present,
}

/// The options of a membership. One that is left out gets its default, unless `if` is `present`.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(
    test,
    derive(schemars::JsonSchema),
    schemars(rename = "MembershipOptions")
)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// Whether the user may also publish to the group's topics. Default false.
    pub publish: Option<bool>,
    /// The QoS of the subscription. Default 1; at 0, nothing is queued for offline devices.
    #[cfg_attr(test, schemars(range(max = 2)))]
    pub qos: Option<u8>,
    /// Default `joined`.
    pub history: Option<HistoryAccess>,
    /// Whether the user shows its read marker, and may read those of the members who do. Default false.
    pub receipts: Option<bool>,
    /// An opaque text of up to 512 bytes, which appears in the user's chat list. Null clears it,
    /// and leaving it out keeps it.
    #[serde(
        default,
        deserialize_with = "nullable",
        skip_serializing_if = "Option::is_none"
    )]
    pub data: Option<Option<String>>,
    /// The condition of the change.
    #[serde(rename = "if", skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// Changes of memberships: at most 1,000 in all, and each membership at most once.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MembershipChanges {
    /// The memberships to add, or whose options to replace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub add: Vec<NewMembership>,
    /// The memberships to remove.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<MembershipName>,
}

/// A membership to add.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewMembership {
    /// The user name.
    pub user: String,
    /// The group's topic filter.
    pub filter: String,
    /// Whether the user may also publish to the group's topics. Default false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publish: Option<bool>,
    /// The QoS of the subscription. Default 1.
    #[cfg_attr(test, schemars(range(max = 2)))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qos: Option<u8>,
    /// Default `joined`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<HistoryAccess>,
    /// Whether the user shows its read marker, and may read those of the members who do. Default false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receipts: Option<bool>,
    /// An opaque text of up to 512 bytes, which appears in the user's chat list. Null clears it,
    /// and leaving it out keeps it.
    #[serde(
        default,
        deserialize_with = "nullable",
        skip_serializing_if = "Option::is_none"
    )]
    pub data: Option<Option<String>>,
    /// The condition of the change.
    #[serde(rename = "if", skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// A membership to remove.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MembershipName {
    /// The user name.
    pub user: String,
    /// The group's topic filter.
    pub filter: String,
}

/// The result of changing memberships.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MembershipReport {
    /// The number of memberships that were added, changed or removed.
    pub changed: usize,
    /// The number of memberships that were already as requested, or whose condition has failed.
    pub unchanged: usize,
    /// The memberships that a limit kept from being added.
    pub refused: Vec<RefusedMembership>,
    /// Set if the ACL also lets clients that are not members read one of the groups.
    pub warning: Option<String>,
}

/// A membership that was not added.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RefusedMembership {
    /// The user name.
    pub user: String,
    /// The group's topic filter.
    pub filter: String,
    /// The reason.
    pub error: String,
}

type Reported = Result<(Extension<Details>, Json<MembershipReport>), ApiError>;

async fn put(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Path((name, filter)): Path<(String, String)>,
    OptionalBody(options): OptionalBody<Options>,
) -> Reported {
    let change = parse_change(&state, ("name", &name), &filter, Some(options))?;
    let report = apply(&state, &identity, &[change]).await?;
    if let Some(refused) = report.refused.first() {
        return Err(magpie_cluster::Error::Refused(refused.error.clone()).into());
    }
    Ok(report.audited(json!({})))
}

async fn delete(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Path((name, filter)): Path<(String, String)>,
) -> Reported {
    let change = parse_change(&state, ("name", &name), &filter, None)?;
    Ok(apply(&state, &identity, &[change])
        .await?
        .audited(json!({})))
}

async fn change_many(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Body(body): Body<MembershipChanges>,
) -> Reported {
    let MembershipChanges { add, remove } = body;
    let details = json!({ "add": add.len(), "remove": remove.len() });
    let count = add.len() + remove.len();
    if count > MEMBERSHIPS_MAX {
        let what =
            format!("{count} changes are too many: send at most {MEMBERSHIPS_MAX} in one request");
        return Err(ApiError::bad_request(&what).field(if add.is_empty() {
            "remove"
        } else {
            "add"
        }));
    }
    let adds = add.into_iter().enumerate().map(|(at, it)| {
        let options = Options {
            publish: it.publish,
            qos: it.qos,
            history: it.history,
            receipts: it.receipts,
            data: it.data,
            condition: it.condition,
        };
        ("add", at, it.user, it.filter, Some(options))
    });
    let removes = remove
        .into_iter()
        .enumerate()
        .map(|(at, it)| ("remove", at, it.user, it.filter, None));
    let (mut changes, mut seen) = (Vec::with_capacity(count), HashSet::new());
    for (list, at, user, filter, options) in adds.chain(removes) {
        let change =
            parse_change(&state, ("user", &user), &filter, options).map_err(|mut error| {
                error.body.field = error
                    .body
                    .field
                    .map(|field| format!("{list}[{at}].{field}"));
                error
            })?;
        if !seen.insert((user, filter)) {
            let what = "this membership is already in the request";
            return Err(ApiError::bad_request(&what).field(format!("{list}[{at}]")));
        }
        changes.push(change);
    }
    Ok(apply(&state, &identity, &changes).await?.audited(details))
}

async fn apply(
    state: &state::State,
    identity: &Identity,
    changes: &[MembershipRequest],
) -> Result<MembershipReport, ApiError> {
    let cluster = state.formed_cluster()?;
    let may_add = |it: &MembershipRequest| {
        it.change.options.is_some() && !matches!(it.condition, MembershipCondition::Present(_))
    };
    if changes.iter().any(may_add) {
        protection::check_new_memberships(state).await?;
    }
    let chats = changes.iter().filter(|it| {
        let is_kept = matches!(it.condition, MembershipCondition::Present(kept) if kept.history);
        !is_kept && (it.change.options).is_some_and(|it| it.history != VisibleHistory::None)
    });
    protection::check_history(state, &Vec::from_iter(chats.map(|it| &it.change.filter))).await?;
    journal::record(identity, changes);
    let outcomes = cluster.memberships.change(changes, CONFIRMED_WITHIN).await;
    let outcomes = outcomes.map_err(unconfirmed)?;
    let mut report = MembershipReport {
        warning: warning(state, changes)?,
        ..MembershipReport::default()
    };
    for (MembershipRequest { change, .. }, outcome) in changes.iter().zip(outcomes) {
        let mut refuse = |error: &str| {
            report.refused.push(RefusedMembership {
                user: change.user.to_string(),
                filter: change.filter.to_string(),
                error: error.to_owned(),
            });
        };
        match outcome {
            MembershipOutcome::Changed => report.changed += 1,
            MembershipOutcome::Unchanged => report.unchanged += 1,
            MembershipOutcome::UserLimit => {
                state.full_users.record(&change.user);
                refuse(
                    "the user has too many memberships: remove one, or raise cluster.user_memberships_max",
                );
            }
            MembershipOutcome::MemoryFull => {
                refuse(
                    "the nodes have no memory for further memberships or their data: remove data, raise memory_max, or add nodes",
                );
            }
            MembershipOutcome::DiskFull => {
                refuse(
                    "the nodes have no disk space for further memberships or their data: delete data, or enlarge the disks",
                );
            }
            MembershipOutcome::ClusterLimit => {
                refuse(
                    "the cluster has too many memberships: remove some, or raise cluster.memberships_max",
                );
            }
        }
    }
    magpie_metrics::MEMBERSHIP_CHANGES_TOTAL.increment(report.changed as u64);
    magpie_metrics::MEMBERSHIPS_REFUSED_TOTAL.increment(report.refused.len() as u64);
    Ok(report)
}

fn unconfirmed(error: magpie_cluster::Error) -> ApiError {
    match error {
        magpie_cluster::Error::Refused(_) | magpie_cluster::Error::Unavailable(_) => error.into(),
        error => {
            magpie_metrics::MEMBERSHIP_REQUESTS_UNCONFIRMED_TOTAL.increment(1);
            ApiError::unavailable(&format!("{error}; repeat the request"))
        }
    }
}

/// Warns if the cluster's ACL lets a user whom no rule names read one of the groups.
fn warning(
    state: &state::State,
    changes: &[MembershipRequest],
) -> Result<Option<String>, ApiError> {
    let policy = state.policy()?;
    let stranger = Subject::user(Text::default(), Text::default());
    let open = changes
        .iter()
        .map(|it| &it.change)
        .find(|it| policy.may_subscribe(&stranger, it.filter.as_str()));
    Ok(open.map(|change| match policy.is_open() {
        true => String::from(
            "the cluster has no ACL rules, so clients that are not members can also read and write this group, unless their credentials bring \
             rules: add an ACL rule to deny by default",
        ),
        false => format!("an ACL rule lets clients that are not members read {}: see `magpie ctl explain`", change.filter),
    }))
}

/// Removes all memberships of a user, and counts them.
pub(super) async fn remove_all(
    cluster: &Cluster,
    identity: &Identity,
    user: &str,
) -> Result<usize, ApiError> {
    // No client can have an invalid name.
    let Ok(user) = Text::try_from(user) else {
        return Ok(0);
    };
    if !cluster.memberships.are_used() {
        return Ok(0);
    }
    let (_, all) = cluster.memberships.of_user(&user, "", u32::MAX).await?;
    for some in all.chunks(MEMBERSHIPS_MAX) {
        let changes = some.iter().map(|it| MembershipChange {
            user: user.clone(),
            filter: it.filter.clone(),
            options: None,
        });
        let changes: Vec<_> = changes.map(MembershipRequest::from).collect();
        journal::record(identity, &changes);
        cluster
            .memberships
            .change(&changes, CONFIRMED_WITHIN)
            .await?;
        magpie_metrics::MEMBERSHIP_CHANGES_TOTAL.increment(changes.len() as u64);
    }
    Ok(all.len())
}

/// `user` is the name of the field, and its value.
fn parse_change(
    state: &state::State,
    user: (&str, &str),
    filter: &str,
    options: Option<Options>,
) -> Result<MembershipRequest, ApiError> {
    let (user, filter) = (user_name(user.0, user.1)?, group_filter(filter)?);
    let levels_max = state.node()?.config().session.topic_levels;
    if options.is_some() && filter.levels().count() > usize::from(levels_max) {
        let what =
            format!("the filter has more than {levels_max} levels: see session.topic_levels");
        return Err(ApiError::bad_request(&what).field("filter"));
    }
    let change = MembershipChange {
        user,
        filter,
        options: options.as_ref().map(Options::parse).transpose()?,
    };
    let options = options.unwrap_or_default();
    Ok(MembershipRequest {
        change,
        condition: options.condition(),
        data: text_change("data", options.data)?,
    })
}

/// Parses the field `data` or `private`, which is `None` if it was left out.
pub(super) fn text_change(
    field: &str,
    value: Option<Option<String>>,
) -> Result<TextChange, ApiError> {
    let change = value.map_or(Ok(TextChange::Keep), |it| TextChange::parse(it.as_deref()));
    change.map_err(|error| ApiError::bad_request(&format!("{field} {error}")).field(field))
}

fn user_name(field: &str, name: &str) -> Result<Text, ApiError> {
    check_name(name).map_err(|error| ApiError::bad_request(&error).field(field))?;
    Text::try_from(name).map_err(|error| ApiError::bad_request(&error).field(field))
}

fn group_filter(filter: &str) -> Result<TopicFilter, ApiError> {
    TopicMembership::parse_filter(filter)
        .map_err(|what| ApiError::bad_request(&what).field("filter"))
}

impl Options {
    const fn condition(&self) -> MembershipCondition {
        match self.condition {
            None => MembershipCondition::Always,
            Some(Condition::Absent) => MembershipCondition::Absent,
            Some(Condition::Present) => MembershipCondition::Present(KeptOptions {
                qos: self.qos.is_none(),
                may_publish: self.publish.is_none(),
                history: self.history.is_none(),
                receipts: self.receipts.is_none(),
            }),
        }
    }

    fn parse(&self) -> Result<MembershipOptions, ApiError> {
        let qos = QoS::from_u8(self.qos.unwrap_or(1));
        Ok(MembershipOptions {
            qos: qos.ok_or_else(|| ApiError::bad_request(&"qos must be 0, 1 or 2").field("qos"))?,
            may_publish: self.publish.unwrap_or_default(),
            receipts: self.receipts.unwrap_or_default(),
            history: match self.history.unwrap_or_default() {
                HistoryAccess::Joined => VisibleHistory::Joined,
                HistoryAccess::All => VisibleHistory::All,
                HistoryAccess::None => VisibleHistory::None,
            },
        })
    }
}

impl Membership {
    pub(super) fn new(cluster: &Cluster, membership: &TopicMembership) -> Self {
        let TopicMembership {
            user,
            filter,
            options,
            start,
            marker: _,
            texts,
        } = membership;
        let since = start.since.iter();
        let since = since.map(|(partition, position)| {
            MessageId::new(partition.0, position.0, cluster.id_scheme())
        });
        Self {
            user: user.to_string(),
            filter: filter.to_string(),
            publish: options.may_publish,
            qos: options.qos as u8,
            history: options.history.into(),
            receipts: options.receipts,
            joined_at_ms: start.at_ms,
            since: since.map(|id| id.text().as_str().to_owned()).collect(),
            data: texts.data.as_ref().map(String::from),
            private: texts.private.as_ref().map(String::from),
        }
    }
}

impl From<VisibleHistory> for HistoryAccess {
    fn from(history: VisibleHistory) -> Self {
        match history {
            VisibleHistory::Joined => Self::Joined,
            VisibleHistory::All => Self::All,
            VisibleHistory::None => Self::None,
        }
    }
}

impl MembershipReport {
    fn audited(self, mut details: serde_json::Value) -> (Extension<Details>, Json<Self>) {
        details["changed"] = json!(self.changed);
        details["refused"] = json!(self.refused.len());
        (Extension(Details(details)), Json(self))
    }
}
