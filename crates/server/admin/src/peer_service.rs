//! Answers the queries of other nodes: decodes each by its kind and runs it on this node.

use std::sync::{Arc, Weak};

use magpie_cluster::{QueryError, QueryHandler};

use crate::api::acl::preview::PreviewQuery;
use crate::api::acl::preview::offline::OfflinePreviewQuery;
use crate::api::alarms::{AlarmsQuery, ClientCasQuery, SettingsQuery};
use crate::api::clients::{ClientsQuery, OneClientQuery};
use crate::api::devices::UserSessionsQuery;
use crate::api::disconnects::DisconnectsQuery;
use crate::api::drain::{DrainCommand, DrainQuery};
use crate::api::erase::{KickUserQuery, UserRetainedQuery};
use crate::api::kick::KickQuery;
use crate::api::latency::LatencyQuery;
use crate::api::online::OnlineQuery;
use crate::api::rebalance::{LoadQuery, RebalanceCommand};
use crate::api::receivers::{ConnectedReceiversQuery, OfflineReceiversQuery};
use crate::api::reload::ReloadCommand;
use crate::api::resources::ResourcesQuery;
use crate::api::settings::InstalledQuery;
use crate::api::settings::lockout::CensusQuery;
use crate::api::status::StatusQuery;
use crate::api::subscriptions::{SubscriptionCountsQuery, SubscriptionsQuery};
use crate::api::tokens::CloseRevokedQuery;
use crate::api::top::TopQuery;
use crate::api::topic_tree::TopicTreeQuery;
use crate::api::topics::FiltersQuery;
use crate::api::trace::TraceQuery;
use crate::api::traffic::TrafficQuery;
use crate::api::user_subscriptions::ChangeSubscriptionQuery;
use crate::peer_query::{PeerQuery, encode};
use crate::state::{SharedState, State};

/// Answers the queries of other nodes, as long as the server lives.
pub(crate) fn handler(state: &SharedState) -> QueryHandler {
    let state: Weak<State> = Arc::downgrade(state);
    Arc::new(move |kind, query| {
        let state = state.upgrade();
        Box::pin(async move {
            let state = state.ok_or(QueryError::Silent)?;
            answer(&state, &kind, &query).await.map(Into::into)
        })
    })
}

async fn answer(state: &State, kind: &str, query: &[u8]) -> Result<Vec<u8>, QueryError> {
    match kind {
        AlarmsQuery::KIND => run::<AlarmsQuery>(state, query).await,
        CensusQuery::KIND => run::<CensusQuery>(state, query).await,
        ChangeSubscriptionQuery::KIND => run::<ChangeSubscriptionQuery>(state, query).await,
        ClientsQuery::KIND => run::<ClientsQuery>(state, query).await,
        CloseRevokedQuery::KIND => run::<CloseRevokedQuery>(state, query).await,
        ConnectedReceiversQuery::KIND => run::<ConnectedReceiversQuery>(state, query).await,
        DisconnectsQuery::KIND => run::<DisconnectsQuery>(state, query).await,
        DrainCommand::KIND => run::<DrainCommand>(state, query).await,
        DrainQuery::KIND => run::<DrainQuery>(state, query).await,
        FiltersQuery::KIND => run::<FiltersQuery>(state, query).await,
        TrafficQuery::KIND => run::<TrafficQuery>(state, query).await,
        KickQuery::KIND => run::<KickQuery>(state, query).await,
        InstalledQuery::KIND => run::<InstalledQuery>(state, query).await,
        KickUserQuery::KIND => run::<KickUserQuery>(state, query).await,
        LatencyQuery::KIND => run::<LatencyQuery>(state, query).await,
        LoadQuery::KIND => run::<LoadQuery>(state, query).await,
        OfflinePreviewQuery::KIND => run::<OfflinePreviewQuery>(state, query).await,
        OfflineReceiversQuery::KIND => run::<OfflineReceiversQuery>(state, query).await,
        OneClientQuery::KIND => run::<OneClientQuery>(state, query).await,
        OnlineQuery::KIND => run::<OnlineQuery>(state, query).await,
        PreviewQuery::KIND => run::<PreviewQuery>(state, query).await,
        ReloadCommand::KIND => run::<ReloadCommand>(state, query).await,
        RebalanceCommand::KIND => run::<RebalanceCommand>(state, query).await,
        ResourcesQuery::KIND => run::<ResourcesQuery>(state, query).await,
        ClientCasQuery::KIND => run::<ClientCasQuery>(state, query).await,
        SettingsQuery::KIND => run::<SettingsQuery>(state, query).await,
        StatusQuery::KIND => run::<StatusQuery>(state, query).await,
        SubscriptionCountsQuery::KIND => run::<SubscriptionCountsQuery>(state, query).await,
        SubscriptionsQuery::KIND => run::<SubscriptionsQuery>(state, query).await,
        TopicTreeQuery::KIND => run::<TopicTreeQuery>(state, query).await,
        TopQuery::KIND => run::<TopQuery>(state, query).await,
        TraceQuery::KIND => run::<TraceQuery>(state, query).await,
        UserRetainedQuery::KIND => run::<UserRetainedQuery>(state, query).await,
        UserSessionsQuery::KIND => run::<UserSessionsQuery>(state, query).await,
        _ => Err(QueryError::Unknown),
    }
}

async fn run<Q: PeerQuery>(state: &State, query: &[u8]) -> Result<Vec<u8>, QueryError> {
    let query: Q = serde_json::from_slice(query).map_err(|_| QueryError::Unknown)?;
    let answer = query.answer(state).await;
    let answer = answer.map_err(|error| QueryError::Failed(error.body.error))?;
    Ok(encode(&answer))
}
