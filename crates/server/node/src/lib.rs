//! A broker node as a library: [`config`] loads and validates its settings, and [`Node`] starts its parts (HTTP server, cluster, broker), runs
//! them and stops them in order.
//!
//! The library leaves the process to its caller. It installs no signal handler, log subscriber or panic hook, changes no resource limit, and never
//! exits; `magpie start` adds those. The metrics recorder is global, so the caller installs it once and passes it in.
//!
//! ```no_run
//! use magpie_node::config::{Layers, NodeConfig};
//! use magpie_node::{Metrics, Node, Stop};
//!
//! # async fn example() -> Result<(), magpie_node::Error> {
//! let layers = Layers::default().with("mqtt_listen", "127.0.0.1:0");
//! let config = NodeConfig::load(&layers).expect("valid settings");
//! let metrics = Metrics::install().expect("the only recorder");
//! let (node, handle) = Node::bind(config, metrics).await?;
//! let running = tokio::spawn(node.run());
//! if let Some(addresses) = handle.listening().await {
//!     println!("MQTT on {:?}", addresses.clients.mqtt);
//! }
//! handle.stop(Stop::Drain);
//! running.await.expect("no panic")
//! # }
//! ```

pub mod config;
mod error;
mod handle;
mod lifecycle;
mod own_files;
mod reload;
mod settings;

pub use error::Error;
pub use handle::{Addresses, Handle, Status, Stop};
pub use lifecycle::Node;
pub use magpie_admin::Metrics;
pub use magpie_broker::{Listening, Memory, MemorySample};
pub use magpie_transport::InMemory;

#[cfg(test)]
mod tests;
