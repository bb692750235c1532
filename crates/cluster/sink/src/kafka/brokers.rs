//! Finds the leaders of the topic's partitions, and lends the one connection to each broker to one request at a time.
//!
//! Kafka handles a connection's requests one by one anyway, and mutes the connection for the throttle time of a quota.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::select_ok;
use magpie_clock::Clock;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::Target;
use super::connection::Connection;
use crate::outcome::within;
use crate::stream::Dialer;
use crate::{Destination, Failure, FailureKind, Invalid, Sasl};

/// The leaders are looked up again at this age, which finds new partitions.
const LEADERS_AGE_MAX: Duration = Duration::from_secs(180);
/// The next server is asked too, if the previous ones have not answered within this time.
const NEXT_SERVER_AFTER: Duration = Duration::from_millis(250);
/// The most brokers that are asked for metadata beside the bootstrap servers.
const LEARNED_MAX: usize = 16;

pub(super) struct Brokers {
    topic: String,
    bootstrap: Vec<String>,
    dialer: Dialer,
    sasl: Option<Sasl>,
    /// The lock is held during a look-up, so that concurrent sends share it.
    discovery: Mutex<Discovery>,
    /// By address.
    slots: parking_lot::Mutex<BTreeMap<String, Arc<Mutex<Slot>>>>,
}

struct Discovery {
    /// The bootstrap servers and the brokers that the last response named, beginning with the one that gave it.
    servers: Vec<String>,
    leaders: Option<Arc<Leaders>>,
}

pub(super) struct Leaders {
    /// The address of each partition's leader, if it has one. There is at least one partition.
    pub(super) addresses: Vec<Option<String>>,
    found_at: Instant,
    is_stale: AtomicBool,
}

#[derive(Default)]
struct Slot {
    connection: Option<Connection>,
    throttled_until: Option<Instant>,
}

/// The use of a broker's connection. Unless it is released, the connection is closed, as a response may be outstanding.
pub(super) struct Lease {
    pub(super) connection: Connection,
    slot: OwnedMutexGuard<Slot>,
}

impl Brokers {
    pub(super) fn new(
        target: Target,
        destination: &Destination,
        clock: &Clock,
    ) -> Result<Self, Invalid> {
        Ok(Self {
            topic: target.topic,
            bootstrap: target.servers.clone(),
            dialer: Dialer::new(destination, clock)?,
            sasl: destination.sasl.clone(),
            discovery: Mutex::new(Discovery {
                servers: target.servers,
                leaders: None,
            }),
            slots: parking_lot::Mutex::default(),
        })
    }

    pub(super) fn topic(&self) -> &str {
        &self.topic
    }

    pub(super) async fn leaders(&self, timeout: Duration) -> Result<Arc<Leaders>, Failure> {
        let finding = async {
            let mut discovery = self.discovery.lock().await;
            if let Some(leaders) = discovery.leaders.as_ref().filter(|it| it.is_fresh()) {
                return Ok(Arc::clone(leaders));
            }
            let lookups = (0..).zip(&discovery.servers).map(|(at, server)| {
                Box::pin(async move {
                    if at > 0 {
                        tokio::time::sleep(NEXT_SERVER_AFTER * at).await;
                    }
                    Ok::<_, Failure>((at, self.ask(server, timeout).await?))
                })
            });
            let (at, (brokers, addresses)) = select_ok(lookups).await?.0;
            let answering = discovery.servers.swap_remove(at as usize);
            discovery.servers = vec![answering];
            for server in self
                .bootstrap
                .iter()
                .chain(brokers.iter().take(LEARNED_MAX))
            {
                if !discovery.servers.contains(server) {
                    discovery.servers.push(server.clone());
                }
            }
            self.slots.lock().retain(|address, _| {
                discovery.servers.contains(address)
                    || addresses.iter().flatten().any(|it| it == address)
            });
            let leaders = Arc::new(Leaders {
                addresses,
                found_at: Instant::now(),
                is_stale: AtomicBool::new(false),
            });
            Ok(Arc::clone(discovery.leaders.insert(leaders)))
        };
        within(timeout, finding)
            .await
            .map_err(Failure::before_sending)
    }

    /// Waits for the broker's connection and for the end of its throttle time, and connects if necessary.
    pub(super) async fn lease(&self, address: &str, timeout: Duration) -> Result<Lease, Failure> {
        let slot = Arc::clone(self.slots.lock().entry(address.to_owned()).or_default());
        let mut slot = within(timeout, async { Ok(slot.lock_owned().await) }).await?;
        if let Some(until) = slot.throttled_until {
            let rest = until.saturating_duration_since(Instant::now());
            if rest > timeout {
                return Err(Failure {
                    retry_after: Some(rest),
                    ..FailureKind::Temporary.because("the sink has exceeded its Kafka quota")
                });
            }
            tokio::time::sleep_until(until).await;
        }
        let connection = match slot.connection.take().and_then(Connection::if_usable) {
            Some(connection) => connection,
            None => {
                let opening = Connection::open(&self.dialer, address, self.sasl.as_ref());
                within(timeout, opening)
                    .await
                    .map_err(Failure::before_sending)?
            }
        };
        Ok(Lease { connection, slot })
    }

    /// Returns the addresses of all brokers, and those of the leaders.
    async fn ask(
        &self,
        server: &str,
        timeout: Duration,
    ) -> Result<(Vec<String>, Vec<Option<String>>), Failure> {
        let mut lease = self.lease(server, timeout).await?;
        let metadata = lease.connection.metadata(&self.topic).await?;
        lease.release(Duration::ZERO);
        Ok((metadata.brokers(), metadata.leaders(&self.topic)?))
    }
}

impl Leaders {
    /// Makes the next send look them up again.
    pub(super) fn invalidate(&self) {
        self.is_stale.store(true, Ordering::Relaxed);
    }

    fn is_fresh(&self) -> bool {
        !self.is_stale.load(Ordering::Relaxed) && self.found_at.elapsed() < LEADERS_AGE_MAX
    }
}

impl Lease {
    /// Returns the connection after a complete response. Its next request waits for `throttle`.
    pub(super) fn release(mut self, throttle: Duration) {
        *self.slot = Slot {
            connection: Some(self.connection),
            throttled_until: (!throttle.is_zero()).then(|| Instant::now() + throttle),
        };
    }
}
