//! `/api/v1`: one module per resource, with its routes, its handlers and the types of its bodies.
//!
//! The OpenAPI document is generated from these, so the doc comments of the types are written for users of the API. `magpie ctl` reads the same types
//! from nodes of the previous release: a field that is added to a response needs a default until the next one.
//!
//! `magpie ctl` also sends the request types to those nodes, which refuse unknown fields. Its
//! client omits `None`; any other field that is added to a request needs `skip_serializing_if`.
//! `schemars(!skip_serializing_if)` keeps the default of such a field in the document, and
//! `schemars(description = "")` keeps a comment out of it.

pub mod acl;
pub mod alarms;
pub mod api_keys;
pub mod backup;
pub mod bans;
pub mod chats;
pub mod clients;
pub mod configuration;
pub mod confirmation;
pub mod connections;
pub mod dead_letters;
pub mod devices;
pub mod disconnects;
pub mod drain;
pub mod dump;
pub mod erase;
pub mod erasure_record;
pub mod erasures;
pub mod explain;
pub mod history_rules;
pub mod kick;
pub(crate) mod latency;
pub mod memberships;
pub mod messages;
pub mod missing_files;
pub mod nodes;
pub(crate) mod online;
pub mod page;
mod publish;
pub mod rebalance;
pub mod receivers;
pub mod reload;
pub mod replication;
pub(crate) mod resources;
pub mod restore;
pub mod retained;
mod scheduled;
pub mod sessions;
pub mod settings;
pub mod share_groups;
pub mod sinks;
pub mod status;
pub mod subscriptions;
pub mod target;
pub mod tokens;
pub mod top;
pub(crate) mod topic_tree;
pub(crate) mod topics;
pub mod trace;
pub(crate) mod traffic;
pub mod upgrade;
pub mod user_subscriptions;
pub mod users;

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use magpie_access::Scope;

pub use magpie_broker::history::{Page as HistoryPage, PageMessage as HistoryMessage};

pub use crate::error::ErrorBody;
pub use crate::extract::LIST_BYTES_MAX;
pub use crate::keywords::lower_keywords;
pub use crate::peer_query::MissingNode;
use crate::route::Route;

/// The routes in sections, which are the tags of the OpenAPI document.
pub(crate) fn sections() -> [(&'static str, Vec<Route>); 5] {
    let join =
        |resources: &[fn() -> Vec<Route>]| resources.iter().flat_map(|routes| routes()).collect();
    [
        (
            "Cluster",
            join(&[
                status::routes,
                alarms::routes,
                top::routes,
                traffic::routes,
                nodes::routes,
                replication::routes,
                resources::routes,
                latency::routes,
                drain::routes,
                rebalance::routes,
                reload::routes,
                settings::routes,
                upgrade::routes,
                configuration::routes,
                backup::routes,
                restore::routes,
                missing_files::routes,
                own_routes,
            ]),
        ),
        (
            "Clients and sessions",
            join(&[
                clients::routes,
                kick::routes,
                connections::routes,
                subscriptions::routes,
                sessions::routes,
                online::routes,
                trace::routes,
            ]),
        ),
        (
            "Messages",
            join(&[
                publish::routes,
                messages::routes,
                dump::routes,
                scheduled::routes,
                retained::routes,
                erasures::routes,
                erasure_record::routes,
                topics::routes,
                topic_tree::routes,
                receivers::routes,
                history_rules::routes,
                sinks::routes,
                share_groups::routes,
                dead_letters::routes,
            ]),
        ),
        (
            "Users",
            join(&[
                users::routes,
                devices::routes,
                tokens::routes,
                memberships::routes,
                chats::routes,
                user_subscriptions::routes,
                erase::routes,
            ]),
        ),
        (
            "Access control",
            join(&[
                acl::routes,
                acl::preview::routes,
                explain::routes,
                bans::routes,
                api_keys::routes,
                disconnects::routes,
            ]),
        ),
    ]
}

pub(crate) fn routes() -> impl Iterator<Item = Route> {
    sections().into_iter().flat_map(|(_, routes)| routes)
}

fn own_routes() -> Vec<Route> {
    vec![
        Route::get("/openapi.json", document)
            .scopes(&Scope::ALL)
            .doc("getOpenApi", "Get the OpenAPI document of this API")
            .response_of::<serde_json::Map<String, serde_json::Value>>(
                200,
                "The document, in OpenAPI 3.1.",
            ),
    ]
}

async fn document() -> Response {
    let text = include_str!("openapi.json");
    ([(CONTENT_TYPE, "application/json")], text).into_response()
}
