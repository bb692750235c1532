//! One method for each route that a command uses, grouped like the OpenAPI document.
//!
//! The type of a response is `Value` if the server's type is private, and `()` if it is not JSON.

use hyper::Method;
use magpie_access::{API_KEYS_MAX, Limits, Rule};
use magpie_admin::api::confirmation::Confirmation;
use magpie_admin::api::memberships::{MEMBERSHIPS_MAX, MembershipChanges, MembershipReport};
use magpie_admin::api::page::Page;
use magpie_admin::api::target::{Target, Targets};
use magpie_admin::api::*;
use serde_json::{Value, json};

use crate::NodeHttp;
use crate::call::{Call, encode};

/// Each entry becomes a method of [`NodeHttp`] that returns a [`Call`]. Its arguments are the
/// parameters of the path, and then the query and the body, if the entry has them.
macro_rules! routes {
    ($(
        fn $name:ident($($parameter:ident),*) = $method:ident $path:literal
            $(, query: $query:ty)? $(, body: $body:ty)? => $response:ty;
    )*) => {
        #[expect(missing_docs, reason = "the OpenAPI document describes each route")]
        impl NodeHttp {$(
            pub fn $name(
                &self $(, $parameter: &str)* $(, query: &$query)? $(, body: &$body)?
            ) -> Call<$response> {
                let path = format!($path $(, $parameter = encode($parameter))*);
                Call::new(self, Method::$method, &path)
                    $(.query::<$query>(query))?
                    $(.body::<$body>(body))?
            }
        )*}
    };
}

routes! {
    fn status() = GET "/status", query: Targets => status::Status;
    fn alarms() = GET "/alarms" => alarms::AlarmList;
    fn top() = GET "/top" => top::TopList;
    fn nodes() = GET "/nodes" => nodes::NodeList;
    fn remove_node(id) = DELETE "/nodes/{id}", query: nodes::RemoveOptions => ();
    fn replication() = GET "/replication" => replication::Replication;
    fn set_replication_factor() = PUT "/replication", body: replication::ReplicationChange
        => replication::Replication;
    fn preview_drain() = GET "/drain", query: Target => drain::DrainPreview;
    fn drain() = POST "/drain", query: drain::DrainOptions => ();
    fn undrain() = DELETE "/drain", query: Target => ();
    fn preview_rebalance() = GET "/rebalance" => rebalance::RebalancePreview;
    fn rebalance() = POST "/rebalance", body: rebalance::RebalanceOptions
        => rebalance::RebalanceStep;
    fn reload() = POST "/reload", query: Targets => reload::ReloadReport;
    fn settings() = GET "/settings" => settings::SettingList;
    fn change_settings() = POST "/settings", body: settings::SettingsChange
        => settings::SettingsChanged;
    fn upgrade() = GET "/upgrade" => upgrade::Upgrade;
    fn begin_upgrade() = POST "/upgrade" => upgrade::Upgrade;
    fn cancel_upgrade() = DELETE "/upgrade" => upgrade::Upgrade;
    fn configuration() = GET "/configuration" => configuration::Export;
    fn preview_configuration() = POST "/configuration/preview", query: configuration::Params
        => configuration::Comparison;
    fn apply_configuration() = POST "/configuration", query: configuration::Params
        => configuration::Comparison;
    fn backup() = POST "/backup", query: backup::BackupQuery, body: backup::NewBackup => ();
    fn last_backup() = GET "/backup/last" => backup::LastBackup;
    fn record_backup() = PUT "/backup/last", body: backup::StoredBackup => ();
    fn awaited_history() = GET "/restore/history" => restore::AwaitedHistory;
    fn fill_history() = POST "/restore/history" => ();
    fn give_up_history() = DELETE "/restore/history" => restore::AwaitedHistory;
    fn give_up_files() = DELETE "/missing-files" => missing_files::GivenUpFiles;

    fn clients() = GET "/clients", query: clients::Params => clients::ClientList;
    fn kick(id) = DELETE "/clients/{id}", query: Targets => kick::Kicked;
    fn subscriptions(id) = GET "/clients/{id}/subscriptions",
        query: Page<{ subscriptions::LIMIT_MAX }> => Value;
    fn connections(id) = GET "/clients/{id}/connections", query: connections::Params
        => connections::ConnectionList;
    fn sessions() = GET "/sessions", query: Page<{ sessions::LIMIT_MAX }> => Value;
    fn session(id) = GET "/sessions/{id}" => sessions::SessionDetails;
    fn delete_session(id) = DELETE "/sessions/{id}" => ();
    fn trace() = GET "/trace", query: trace::Params => ();

    fn messages(topic) = GET "/messages/{topic}", query: messages::Params => Value;
    fn dump() = POST "/dump", body: dump::DumpRequest => Value;
    fn retained_messages() = GET "/retained", query: retained::Params => Value;
    fn retained(topic) = GET "/retained/{topic}" => retained::RetainedDetails;
    fn clear_retained(topic) = DELETE "/retained/{topic}" => Option<retained::PartlyCleared>;
    fn erase_message(topic, id) = DELETE "/messages/{topic}/{id}", query: erasures::Params
        => erasures::ErasedMessages;
    fn erase_topic(topic) = DELETE "/messages/{topic}", query: erasures::Params
        => erasures::ErasedMessages;
    fn erasures() = GET "/erasures" => erasures::ErasureStatus;
    fn flush_erasures() = POST "/erasures/flush" => erasures::ErasureStatus;
    fn erasure_record() = GET "/erasures/record", query: erasure_record::Params
        => erasure_record::ErasureRecord;
    fn receivers() = GET "/receivers", query: receivers::Params => Value;
    fn history_rules() = GET "/history-rules" => history_rules::HistoryRuleList;
    fn set_history_rule(filter) = PUT "/history-rules/{filter}", query: history_rules::SetParams,
        body: history_rules::HistoryLimits
        => history_rules::HistoryRule;
    fn remove_history_rule(filter) = DELETE "/history-rules/{filter}", query: Confirmation => ();
    fn sinks() = GET "/sinks" => sinks::SinkList;
    fn add_sink(name) = POST "/sinks/{name}", body: sinks::SinkSettings => sinks::Sink;
    fn set_sink(name) = PUT "/sinks/{name}", query: Confirmation, body: sinks::SinkSettings => sinks::Sink;
    fn pause_sink(name) = POST "/sinks/{name}/pause" => ();
    fn resume_sink(name) = POST "/sinks/{name}/resume" => ();
    fn skip_message(name) = POST "/sinks/{name}/skip", body: sinks::Skip => ();
    fn remove_sink(name) = DELETE "/sinks/{name}" => ();
    fn share_groups() = GET "/share-groups", query: share_groups::Params
        => share_groups::ShareGroupList;
    fn dead_letters() = GET "/dead-letters", query: dead_letters::ListParams
        => dead_letters::LetterList;
    fn retry_dead_letters() = POST "/dead-letters/retry", query: dead_letters::TakeParams
        => dead_letters::Taken;
    fn drop_dead_letters() = POST "/dead-letters/drop", query: dead_letters::TakeParams
        => dead_letters::Taken;

    fn users() = GET "/users", query: Page<{ users::LIMIT_MAX }> => users::UserList;
    fn user(name) = GET "/users/{name}" => users::User;
    fn add_user(name) = POST "/users/{name}", body: users::NewUser => ();
    fn remove_user(name) = DELETE "/users/{name}" => ();
    fn set_password(name) = PUT "/users/{name}/password", body: users::NewPassword => ();
    fn set_superuser(name) = PUT "/users/{name}/superuser", body: users::Superuser => ();
    fn set_limits(name) = PUT "/users/{name}/limits", body: Limits => ();
    fn devices(name) = GET "/users/{name}/devices", query: Page<{ devices::LIMIT_MAX }> => Value;
    fn add_membership(name, filter) = PUT "/users/{name}/memberships/{filter}",
        body: memberships::Options => MembershipReport;
    fn remove_membership(name, filter) = DELETE "/users/{name}/memberships/{filter}"
        => MembershipReport;
    fn change_memberships() = POST "/memberships", body: MembershipChanges => MembershipReport;
    fn memberships(name) = GET "/users/{name}/memberships", query: Page<MEMBERSHIPS_MAX> => Value;
    fn members() = GET "/memberships", query: memberships::MembersParams => Value;
    fn count_members() = GET "/memberships/count", query: memberships::GroupParams
        => memberships::MemberCount;
    fn close_group() = DELETE "/memberships", query: memberships::GroupParams
        => memberships::ClosedGroup;
    fn chats(name) = GET "/users/{name}/chats", query: chats::Params => Value;
    fn mark_chat(name, topic) = PUT "/users/{name}/chats/{topic}",
        body: chats::MarkerChange => Value;
    fn subscribe_user(name, filter) = PUT "/users/{name}/subscriptions/{filter}",
        body: user_subscriptions::SubscriptionOptions => user_subscriptions::ChangeReport;
    fn unsubscribe_user(name, filter) = DELETE "/users/{name}/subscriptions/{filter}"
        => user_subscriptions::ChangeReport;
    fn erase_user(name) = DELETE "/users/{name}/data", query: erase::Params => erase::Erased;
    fn revoke_tokens(name) = DELETE "/users/{name}/tokens", query: tokens::Params
        => tokens::RevokedTokens;
    fn lift_revocation(name) = DELETE "/users/{name}/revocation" => ();
    fn lift_lowest_iat() = DELETE "/lowest-iat" => ();

    fn rules() = GET "/acl", query: acl::Params => acl::RuleList;
    fn add_rule() = POST "/acl", body: acl::NewRule => Value;
    fn add_rules() = POST "/acl", body: [Rule] => Value;
    fn replace_rule(id) = PUT "/acl/{id}", body: acl::NewRule => acl::AclRule;
    fn remove_rule(id) = DELETE "/acl/{id}", query: acl::RemovalParams => acl::RemovedRule;
    fn preview_rules() = POST "/acl/preview", query: Targets, body: acl::preview::RuleChange
        => acl::preview::AclPreview;
    fn explain() = GET "/explain", query: explain::Params => explain::Explanation;
    fn explain_message() = GET "/explain/message", query: explain::MessageParams => explain::MessageExplanation;
    fn bans() = GET "/bans", query: Page<{ bans::LIMIT_MAX }> => Value;
    fn add_ban(target) = PUT "/bans/{target}", body: bans::NewBan => bans::Ban;
    fn remove_ban(target) = DELETE "/bans/{target}" => ();
    fn api_keys() = GET "/api-keys", query: Page<API_KEYS_MAX> => Value;
    fn add_api_key() = POST "/api-keys", body: api_keys::NewApiKey => Value;
    fn remove_api_key(name) = DELETE "/api-keys/{name}", query: Confirmation => ();
    fn whoami() = GET "/whoami" => Value;
    fn preview_ban(target) = GET "/bans/{target}/preview" => disconnects::DisconnectPreview;
    fn preview_user_removal(name) = GET "/users/{name}/removal/preview"
        => disconnects::DisconnectPreview;
}

impl NodeHttp {
    /// `POST /backup/part`. The body keeps a `base_index` of `null`, which means a full backup.
    pub fn backup_part(&self, part: &backup::NewBackupPart) -> Call<()> {
        let mut call = Call::new(self, Method::POST, "/backup/part");
        call.body = json!(part).to_string().into_bytes();
        call
    }
}
