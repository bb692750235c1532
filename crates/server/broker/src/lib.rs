//! The MQTT server of one node: listeners, connection tasks, and the publish and delivery paths. It owns the I/O and the clock of the data path.
//!
//! The protocol rules are in `magpie_session`, topic matching in `magpie_router`, each client's queue in `magpie_inbox`, and replication in
//! `magpie_cluster`. This crate connects them, and [`Node`] is its entry point.
//!
//! A message's path is `listener` → `connection` → `publish` → (cluster) → `delivery` → `mailbox` → `connection`. `publish` decides when the
//! publisher gets its PUBACK. `auth`, `limits` and `memory` guard the path, `sessions` and `subscribe` set it up, and `operator` inspects it.
//! [`chats`] is the messenger: memberships, chat lists, markers, watches, edits and deletes.

mod abandoned;
mod auth;
pub mod chats;
mod clock;
mod cluster_events;
mod config;
mod connection;
mod delivery;
mod drain_pace;
mod handle;
mod latency;
mod limits;
mod listener;
mod listener_table;
mod mailbox;
mod memory;
mod metrics;
mod node;
mod operator;
mod packet_trace;
mod publish;
mod registry;
mod sessions;
mod subscribe;
mod task;
mod unavailable;
mod watched_filters;

pub use auth::reserved_topics::{is_request, is_reserved};
pub use config::{
    Config, ConnectionConfig, HistoryConfig, ListenerFiles, NamedListener, SysTopicsConfig,
};
pub use delivery::history;
pub use delivery::samplers::{Sampled, TopicSample};
pub use delivery::subscribers::SubscriptionInfo;
pub use handle::ClientInfo;
pub use latency::{Distribution, Latencies};
pub use limits::over_limit::{OverLimitPolicy, Resender};
pub use limits::publish_rate::{BytesCount, RatePolicy};
pub use limits::session::SessionConfig;
pub use magpie_auth::{AnonymousAccess, CertificateDetails, Login};
pub use magpie_config::Problem;
pub use magpie_session::{SubscriptionChange, WantedOptions, queue_group};
pub use magpie_transport::{
    ClientCertificate, ListenerConfig, Listening, Transport, WebSocketConfig,
};
pub use mailbox::{MailboxConfig, Outcome};
pub use memory::{
    Action as MemoryAction, Memory, MemoryUsage, Reservation, Sample as MemorySample,
};
pub use node::{Error, Node};
pub use operator::acl_preview::{Foresight, Loser, Loss};
pub use operator::census::Census;
pub use operator::clients::{ClientPage, ClientPlace, ClientQuery};
pub use operator::filters::{FilterPage, FilterQuery};
pub use operator::gauges::Totals;
pub use operator::receivers::{ReceiverInfo, ReceiverPage, ReceiverPlace};
pub use operator::search::Search;
pub use operator::shedding::{Intake, Shedding};
pub use operator::subscription_change::Away;
pub use packet_trace::{TraceEvent, TraceWanted, Traced};
pub use publish::refusal::{Cause as RefusalCause, Refusal};
pub use publish::scheduled::is_scheduled;
pub use publish::{Accepted, NewMessage, NotPublished};
