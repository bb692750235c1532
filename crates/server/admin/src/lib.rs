//! The HTTP server of a node: health checks, metrics, the management API and the dashboard.
//!
//! [`Server::bind`] answers from the first moment of the process, so that a health check sees a node that is starting.
//! [`Server::attach_cluster`] and [`Server::attach_node`] add the parts of the node as they come up. This crate knows nothing of MQTT connections: it
//! reports the state of the broker and the cluster, and passes the operator's commands on to them.
//!
//! [`api`] has the bodies of requests and responses, which `magpie ctl` uses too.

mod access;
mod alarms;
pub mod api;
mod audit;
mod background;
mod caller;
mod catch_up;
mod config;
mod connections;
mod dashboard;
mod drain;
mod error;
mod extract;
mod health;
mod keywords;
mod memory;
mod metrics;
mod peer_query;
mod peer_service;
mod protection;
mod reload;
mod route;
mod server;
mod settings_catalog;
mod state;
mod traffic;

pub use access::local_token::local_token;
pub use alarms::export_digest;
pub use config::{Config, Limits, Tokens};
pub use metrics::{Metrics, MetricsError};
pub use server::{Error, Server};
pub use settings_catalog::{SettingDefinition, SettingsCatalog};

#[cfg(test)]
mod openapi;
#[cfg(test)]
mod tests;
