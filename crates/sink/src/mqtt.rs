//! A bridge: publishes to another MQTT broker at QoS 1, over one connection for each partition. ADR 33 has the reasons.
//!
//! | module | job |
//! |---|---|
//! | `target` | validates the destination |
//! | `connection` | connects, frames packets, and pings |
//! | `message` | rewrites a message for the other broker, and detects loops |
//! | `pipeline` | keeps as many messages in flight as their order allows |
//! | `failure` | classifies reason codes |

mod connection;
mod failure;
mod message;
mod pipeline;
mod target;

use std::sync::Arc;
use std::time::Duration;

use magpie_codec::{ProtocolVersion, Text};

use self::connection::Connection;
pub(crate) use self::message::suspicion;
pub(crate) use self::target::Target;
use crate::outcome::{Accepted, within};
use crate::stream::Dialer;
use crate::{Destination, Event, Failure, FailureKind, Invalid, MqttVersion};

/// An MQTT broker as a receiver.
pub(crate) struct Bridge {
    target: Target,
    dialer: Dialer,
    /// The name of this cluster.
    cluster: Text,
    /// The beginning of the client ids, which no other sink or cluster has.
    client_id_prefix: String,
}

/// One partition's use of a bridge.
pub(crate) struct Session {
    bridge: Arc<Bridge>,
    partition: u16,
    /// Counts through the bridge's servers.
    server: usize,
    connection: Option<Connection>,
}

impl Bridge {
    pub(crate) fn new(
        sink_name: &str,
        cluster: &str,
        target: Target,
        destination: &Destination,
    ) -> Result<Self, Invalid> {
        Ok(Self {
            target,
            dialer: Dialer::new(destination)?,
            cluster: Text::try_from(cluster).expect("a cluster's name is a short text"),
            // NATS allows no dot in a client id.
            client_id_prefix: format!("magpie-{cluster}-{}-", sink_name.replace('.', "_")),
        })
    }

    /// Connects to each server in turn, until one accepts. MQTT cannot check the permission to publish without a message.
    pub(crate) async fn probe(&self, timeout: Duration) -> Result<(), Failure> {
        let share = timeout / self.target.servers.len() as u32;
        let mut result = Ok(());
        for server in &self.target.servers {
            let probing = async {
                self.connect(server, "probe").await?.disconnect().await;
                Ok(())
            };
            result = within(share, probing).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn connect(&self, server: &str, suffix: &str) -> Result<Connection, Failure> {
        let client_id = Text::try_from(format!("{}{suffix}", self.client_id_prefix))
            .expect("a sink's name is a short text");
        // Only an explicit answer leads to MQTT 3.1.1. A broker that has merely failed must not get messages without their properties.
        let versions: &[_] = match self.target.version {
            MqttVersion::Auto => &[ProtocolVersion::V5, ProtocolVersion::V3_1_1],
            MqttVersion::V5 => &[ProtocolVersion::V5],
            MqttVersion::V3_1_1 => &[ProtocolVersion::V3_1_1],
        };
        for version in versions {
            let stream = self.dialer.connect(server).await?;
            let opened = Connection::open(stream, *version, &client_id, &self.target).await;
            if let Some(connection) = opened.map_err(Failure::before_sending)? {
                return Ok(connection);
            }
        }
        Err(FailureKind::Refused.because("the broker does not support the sink's --mqtt-version"))
    }
}

impl Session {
    pub(crate) fn new(bridge: Arc<Bridge>, partition: u16) -> Self {
        Self {
            bridge,
            partition,
            server: partition.into(),
            connection: None,
        }
    }

    pub(crate) async fn send(
        &mut self,
        events: &[&Event],
        accepted: &mut Accepted,
        timeout: Duration,
    ) -> Result<(), Failure> {
        // The connection is put back only when no acknowledgement is outstanding.
        let mut connection = match self.connection.take().and_then(Connection::if_usable) {
            Some(connection) => connection,
            None => {
                let (servers, suffix) = (&self.bridge.target.servers, self.partition.to_string());
                let server = &servers[self.server % servers.len()];
                let connected = within(timeout, self.bridge.connect(server, &suffix)).await;
                connected.inspect_err(|_| self.server += 1)?
            }
        };
        let published =
            pipeline::publish(&self.bridge, &mut connection, events, accepted, timeout).await;
        let refusal = published.inspect_err(|_| self.server += 1)?;
        // A MagpieMQ cluster accepts nothing more on a connection on which it has refused a message.
        if refusal.is_none() || connection.terms.cluster.is_none() {
            self.connection = Some(connection);
        }
        refusal.map_or(Ok(()), Err)
    }

    /// Resolves when there is no connection. It may be dropped at any time.
    pub(crate) async fn keep_alive(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.idle().await;
            self.connection = None;
        }
    }
}
