//! A bridge: publishes to another MQTT broker at QoS 1, over one connection for each partition. ADR 33 has the reasons.
//!
//! | module | job |
//! |---|---|
//! | `target` | validates the destination |
//! | `connection` | connects, publishes and pings, on the crate `client`'s connection |
//! | `message` | rewrites a message for the other broker, and detects loops |
//! | `pipeline` | keeps as many messages in flight as their order allows |
//! | `sessions` | finds out whether the broker allows a login several connections |
//! | `failure` | classifies reason codes |

mod connection;
mod failure;
mod message;
mod pipeline;
mod sessions;
mod target;

use std::num::NonZeroU32;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use magpie_clock::Clock;
use magpie_codec::{ProtocolVersion, Text, TopicFilter};
use tokio::time::Instant;

use self::connection::{Connection, Greeting};
pub(crate) use self::message::defects;
use self::sessions::Evidence;
pub(crate) use self::target::Target;
use crate::outcome::{Accepted, within};
use crate::pace::Pace;
use crate::stream::Dialer;
use crate::{Destination, Event, Failure, FailureKind, Invalid, MqttVersion, Origin};

/// A rate is spread over this many bursts a second, for brokers that allow only a small burst.
const BURSTS: u32 = 20;
/// A second failure within this time suggests that the partitions displace each other.
const LOSSES_WITHIN: Duration = Duration::from_secs(30);

/// An MQTT broker as a receiver.
pub(crate) struct Bridge {
    target: Target,
    dialer: Dialer,
    clock: Clock,
    /// The name of this cluster.
    cluster: Text,
    /// The beginning of the client ids, which no other sink or cluster has.
    client_id_prefix: String,
    /// Whether more than one partition has a connection.
    needs_sessions: bool,
    sessions: Evidence,
    /// Whether the broker accepts user properties in CONNECT, once that is known.
    takes_properties: OnceLock<bool>,
}

/// One partition's use of a bridge.
pub(crate) struct Session {
    bridge: Arc<Bridge>,
    partition: u16,
    /// Counts through the bridge's servers.
    server: usize,
    connection: Option<Connection>,
    pace: Pace,
    /// When a connection was last lost or refused.
    lost_at: Option<Instant>,
}

impl Bridge {
    pub(crate) fn new(
        origin: &Origin,
        target: Target,
        destination: &Destination,
    ) -> Result<Self, Invalid> {
        let Origin {
            is_strict: _,
            sink,
            cluster,
            partitions,
            clock,
        } = origin;
        Ok(Self {
            target,
            dialer: Dialer::new(destination, clock)?,
            clock: clock.clone(),
            cluster: Text::try_from(cluster.as_str()).expect("a cluster's name is a short text"),
            // NATS allows no dot in a client id.
            client_id_prefix: format!("magpie-{cluster}-{}-", sink.replace('.', "_")),
            needs_sessions: *partitions > 1,
            sessions: Evidence::default(),
            takes_properties: OnceLock::new(),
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
                self.test_sessions(server, ["probe", "probe-2"], timeout)
                    .await;
                return self.sessions.failure().map_or(Ok(()), Err);
            }
        }
        result
    }

    /// See [`Sender::loops`](crate::Sender::loops). Only MQTT 5 can ask a broker for its name.
    pub(crate) async fn loops(&self, filters: &[String], timeout: Duration) -> bool {
        let sent = TopicFilter::try_from(format!("{}#", self.target.topic_prefix));
        let mut filters = filters
            .iter()
            .flat_map(|it| TopicFilter::try_from(it.as_str()));
        let matches_again = sent.is_ok_and(|sent| filters.any(|it| it.overlaps(&sent)));
        if self.target.version != MqttVersion::V3_1_1 || !matches_again {
            return false;
        }
        let server = &self.target.servers[0];
        let client_id = self.client_id("probe");
        let opening = self.negotiate(server, ProtocolVersion::V5, &client_id);
        let Ok(Some(connection)) = within(timeout, opening).await else {
            return false;
        };
        let is_own = connection.terms.cluster.as_ref() == Some(&self.cluster);
        connection.disconnect().await;
        is_own
    }

    fn client_id(&self, suffix: &str) -> Text {
        Text::try_from(format!("{}{suffix}", self.client_id_prefix))
            .expect("a sink's name is a short text")
    }

    async fn connect(&self, server: &str, suffix: &str) -> Result<Connection, Failure> {
        let client_id = self.client_id(suffix);
        // Only an explicit answer leads to MQTT 3.1.1. A broker that has merely failed must not get messages without their properties.
        let versions: &[_] = match self.target.version {
            MqttVersion::Auto => &[ProtocolVersion::V5, ProtocolVersion::V3_1_1],
            MqttVersion::V5 => &[ProtocolVersion::V5],
            MqttVersion::V3_1_1 => &[ProtocolVersion::V3_1_1],
        };
        for version in versions {
            let opened = self.negotiate(server, *version, &client_id).await;
            if let Some(connection) = opened.map_err(Failure::before_sending)? {
                return Ok(connection);
            }
        }
        Err(FailureKind::Refused.because("the broker does not support the sink's --mqtt-version"))
    }

    /// Asks in a user property whether the broker is a MagpieMQ cluster, unless it refuses such a CONNECT, as Azure Event Grid does.
    async fn negotiate(
        &self,
        server: &str,
        version: ProtocolVersion,
        client_id: &Text,
    ) -> Result<Option<Connection>, Failure> {
        let open = async |asks_name| {
            let stream = self
                .dialer
                .connect(server)
                .await
                .map_err(|it| (it, false))?;
            let greeting = Greeting {
                version,
                client_id,
                asks_name,
            };
            Connection::open(stream, greeting, &self.target).await
        };
        let known = self.takes_properties.get().copied();
        let mut opened = open(known != Some(false)).await;
        if known.is_none() && version.has_properties() {
            // One failure may be an outage. A cluster that is not asked for its name gets its own messages back, so it takes two.
            if let Err((_, true)) = opened
                && let Ok(Some(plain)) = open(false).await
            {
                plain.disconnect().await;
                opened = open(true).await;
                if let Err((_, true)) = opened
                    && let Ok(Some(plain)) = open(false).await
                {
                    let _ = self.takes_properties.set(false);
                    return Ok(Some(plain));
                }
            }
            if let Ok(Some(_)) = opened {
                let _ = self.takes_properties.set(true);
            }
        }
        opened.map_err(|it| it.0)
    }
}

impl Session {
    pub(crate) fn new(bridge: Arc<Bridge>, partition: u16, rate: Option<NonZeroU32>) -> Self {
        Self {
            bridge,
            partition,
            server: partition.into(),
            connection: None,
            pace: Pace::new(rate, BURSTS),
            lost_at: None,
        }
    }

    pub(crate) async fn send(
        &mut self,
        events: &[&Event],
        accepted: &mut Accepted,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let failure = match self.publish(events, accepted, timeout).await {
            Ok(refusal) => return refusal.map_or(Ok(()), Err),
            Err(failure) => failure,
        };
        let is_repeated =
            (self.lost_at.replace(Instant::now())).is_some_and(|it| it.elapsed() < LOSSES_WITHIN);
        let is_rejection = matches!(
            failure.kind,
            FailureKind::RejectedBatch | FailureKind::RejectedEvent
        );
        if is_repeated && !is_rejection && self.bridge.sessions.is_due() {
            self.test_sessions(timeout).await;
        }
        self.server += 1;
        Err((self.bridge.sessions.failure().filter(|_| !is_rejection)).unwrap_or(failure))
    }

    /// Whether the connection is open, and the broker has accepted a message on it.
    pub(crate) fn has_proven_connection(&mut self) -> bool {
        self.connection = self.connection.take().and_then(Connection::if_usable);
        self.connection.as_ref().is_some_and(|it| it.has_delivered)
    }

    /// Succeeds if the broker keeps two connections of the sink open right now.
    pub(crate) async fn rule_out_takeovers(&self, timeout: Duration) -> Result<(), Failure> {
        if self.test_sessions(timeout).await {
            return Ok(());
        }
        Err(self.bridge.sessions.failure().unwrap_or_else(|| {
            FailureKind::Refused.because(
                "the receiver closes each connection on the message, and a further connection does not last either; check its log and its limits",
            )
        }))
    }

    /// Returns the broker's refusal, if any. After an error, there is no connection.
    async fn publish(
        &mut self,
        events: &[&Event],
        accepted: &mut Accepted,
        timeout: Duration,
    ) -> Result<Option<Failure>, Failure> {
        // The connection is put back only when no acknowledgement is outstanding.
        let mut connection = match self.connection.take().and_then(Connection::if_usable) {
            Some(connection) => connection,
            None => {
                let suffix = self.partition.to_string();
                let connected = within(timeout, self.bridge.connect(self.server(), &suffix)).await;
                connected.map_err(Failure::before_sending)?
            }
        };
        let bridge = &self.bridge;
        let pace = &mut self.pace;
        let refusal =
            pipeline::publish(bridge, &mut connection, pace, events, accepted, timeout).await?;
        // A MagpieMQ cluster accepts nothing more on a connection on which it has refused a message.
        if refusal.is_none() || connection.terms.cluster.is_none() {
            self.connection = Some(connection);
        }
        Ok(refusal)
    }

    /// Call it only without a connection, because it uses this partition's client id.
    async fn test_sessions(&self, timeout: Duration) -> bool {
        debug_assert!(
            self.connection.is_none(),
            "the test would take over the partition's own connection"
        );
        let own = self.partition.to_string();
        self.bridge
            .test_sessions(self.server(), [&own, "probe"], timeout)
            .await
    }

    fn server(&self) -> &str {
        let servers = &self.bridge.target.servers;
        &servers[self.server % servers.len()]
    }

    /// Resolves when there is no connection. It may be dropped at any time.
    pub(crate) async fn keep_alive(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.idle().await;
            self.connection = None;
        }
    }
}
