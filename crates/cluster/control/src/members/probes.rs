//! Measures this node's disk, its scheduler, and its links to the other members.
//!
//! A probe waits in the queues that real work uses: that of the log, and the connections for Raft
//! entries and for messages. So it finds a congested link, which pings miss, and an idle hung disk.
//! Padded pings on a connection of their own find a link that loses large packets.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use magpie_rpc::{CallStreams, Purpose};
use magpie_state::control::{Member, Slowness};
use magpie_state::{NodeId, NodeIncarnation};
use magpie_storage::{Log, Space};
use magpie_task::Backoff;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, timeout};

use super::delays::{Delays, WEIGHT_MAX, millis};
use super::relay::Relays;
use crate::members::Members;
use crate::proto::{LinkVitals, ProbeRequest, Rating, Vitals};

/// A call waits for a node's scheduler up to this many times.
pub(crate) const LAGS_PER_CALL: u32 = 8;
/// A link gets one padded ping for so many probes.
const PROBES_PER_PADDED: u32 = 4;
/// The share of the newest sample in the average CPU usage.
const CPU_SMOOTHING: f32 = 0.25;

/// The results of this node's probes.
#[derive(Default)]
pub(crate) struct Measured {
    disk: Mutex<Delays>,
    scheduler: Mutex<Delays>,
    cpu_cores: Mutex<f32>,
    /// The other members that are up. One that restarts begins with a clean record.
    links: Mutex<BTreeMap<NodeIncarnation, Arc<Link>>>,
}

#[derive(Default)]
struct Link {
    calls: Mutex<Delays>,
    pings: Mutex<Delays>,
    padded: Mutex<Delays>,
}

impl Members {
    /// This node's report for its ping replies.
    pub(crate) fn vitals(&self) -> Vitals {
        let config = &self.node.config;
        let now = Instant::now();
        let rate = |delays: &Mutex<Delays>| delays.lock().rating(now, config.election_timeout);
        let hung_ms = millis(config.quorum_lost_after);
        let links = self.measured.links.lock();
        let links = links.iter().map(|(id, link)| {
            let padded = rate(&link.padded);
            LinkVitals {
                node: id.node.0,
                counter: id.incarnation.counter,
                calls: Some(with_hangs(rate(&link.calls), padded, hung_ms)),
                pings: Some(with_hangs(rate(&link.pings), padded, hung_ms)),
            }
        });
        Vitals {
            slow_after_ms: millis(config.slow_after()),
            disk: Some(rate(&self.measured.disk)),
            scheduler: Some(rate(&self.measured.scheduler)),
            cpu_cores: *self.measured.cpu_cores.lock(),
            links: links.collect(),
        }
    }

    pub(crate) fn measure_ping(&self, id: NodeIncarnation, asked: Instant) {
        if let Some(link) = self.measured.links.lock().get(&id) {
            link.pings
                .lock()
                .finish(asked, Instant::now(), self.node.config.election_timeout);
        }
    }

    /// Whether this node's disk hangs while the others' work. Its replicas then apply nothing.
    pub(crate) fn has_hung_disk(&self) -> bool {
        self.peers.verdict() == Some((self.node.id(), Slowness::Disk))
            && self.measured.disk.lock().last() >= self.node.config.election_timeout * WEIGHT_MAX
    }

    /// About how long the slowest commit would take on idle nodes: two round trips and a sync.
    /// Load does not raise it, because the time that probes waited for a CPU is left out.
    pub fn idle_commit_time(&self) -> Duration {
        let lag = self.measured.scheduler.lock().least();
        let mut serving = self.serving_others();
        // Without one of the near nodes, a commit may need the standby.
        let mut standbys = self.reachable_others();
        standbys.retain(|it| self.is_standby(*it));
        let counted = || self.control.state(|it| it.counted_members().count());
        if !standbys.is_empty() && 1 + serving.len() + standbys.len() < counted() {
            serving.extend(standbys);
        }
        let links = self.measured.links.lock();
        let links = links.iter().filter(|(id, _)| serving.contains(&id.node));
        let round_trip = links.map(|(_, link)| link.pings.lock().least()).max();
        let measured = 2 * round_trip.unwrap_or_default() + self.measured.disk.lock().least();
        // Anything longer is a fault, and no reason to wait longer.
        measured
            .saturating_sub(lag * LAGS_PER_CALL)
            .min(2 * self.node.config.election_timeout)
    }
}

/// Padded pings take longer on a narrow or long link that works, so only those that hang count.
fn with_hangs(small: Rating, padded: Rating, hung_ms: u32) -> Rating {
    let worse = |small_ms: u32, padded_ms| {
        if padded_ms >= hung_ms {
            small_ms.max(padded_ms)
        } else {
            small_ms
        }
    };
    Rating {
        sustained_ms: worse(small.sustained_ms, padded.sustained_ms),
        occasional_ms: worse(small.occasional_ms, padded.occasional_ms),
        latest_ms: Some(worse(small.latest_ms(), padded.latest_ms())),
    }
}

/// Runs the probes.
#[derive(Clone)]
pub(crate) struct Prober {
    pub(crate) members: Members,
    pub(crate) relays: Relays,
    pub(crate) log: Log,
}

impl Prober {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let probes = async { tokio::join!(self.probe_process(), self.probe_disk()) };
        self.members.node.stop.run_until_cancelled(probes).await;
    }

    async fn probe_process(&self) {
        let measured = &self.members.measured;
        let cpu_time = || magpie_platform::usage::own().unwrap_or_default().0;
        let mut used = cpu_time();
        loop {
            let began = Instant::now();
            let tick = self.tick();
            let due = tick.deadline();
            tick.await;
            measured
                .scheduler
                .lock()
                .finish(due, Instant::now(), self.interval());
            self.follow_members();
            let before = std::mem::replace(&mut used, cpu_time());
            let cores = used
                .saturating_sub(before)
                .div_duration_f32(began.elapsed());
            let mut average = measured.cpu_cores.lock();
            *average += (cores - *average) * CPU_SMOOTHING;
        }
    }

    async fn probe_disk(&self) {
        let measured = &self.members.measured;
        // A full disk has its own alarm, and needs its last bytes.
        let has_space = || self.log.space() == Space::Ok;
        loop {
            self.tick().await;
            if measured.links.lock().is_empty() || !has_space() {
                continue;
            }
            let (done, synced) = oneshot::channel();
            // The time is taken on the log's thread, so that a busy runtime does not add to it.
            self.log.probe(move || {
                let _ = done.send(std::time::Instant::now());
            });
            let synced = async {
                synced
                    .await
                    .map_or_else(|_| Instant::now(), Instant::from_std)
            };
            self.measure(&measured.disk, synced, has_space).await;
        }
    }

    /// Starts to probe each new incarnation, and forgets those that have ended.
    fn follow_members(&self) {
        let Members {
            node,
            control,
            measured,
            ..
        } = &self.members;
        let up: Vec<_> = control.state(|state| {
            let all = state.members().values().map(Member::node_incarnation);
            all.filter(|id| id.node != node.id() && state.is_up(id.node))
                .collect()
        });
        let mut links = measured.links.lock();
        links.retain(|id, _| up.contains(id));
        for id in up {
            links.entry(id).or_insert_with(|| {
                let link = Arc::<Link>::default();
                let probing = self.clone().probe_link(id, Arc::clone(&link));
                magpie_task::spawn(node.stop.clone().run_until_cancelled_owned(probing));
                link
            });
        }
    }

    async fn probe_link(self, id: NodeIncarnation, link: Arc<Link>) {
        let is_wanted = || self.is_probed(id);
        let log = CallStreams::default();
        let forwarding = CallStreams::default();
        let ping_padded = async || {
            while is_wanted() {
                let channel = self.members.node.channels.to(id.node, Purpose::Probe);
                if self.members.ping_padded(id.node, channel).await {
                    return self.members.set_loses_large_packets(id.node, false);
                }
                Backoff::Background.pause().await;
            }
        };
        let is_alive = || self.members.is_reachable(id);
        let small = async {
            while is_wanted() {
                let calls = async {
                    tokio::join!(
                        self.call(id, Purpose::Log, &log),
                        self.call(id, Purpose::Forwarding, &forwarding)
                    )
                };
                let calls = self.watch_route(id.node, calls);
                self.measure(&link.calls, calls, is_alive).await;
                self.tick().await;
            }
        };
        let large = async {
            while is_wanted() {
                let ping = self.watch_route(id.node, ping_padded());
                self.measure(&link.padded, ping, is_alive).await;
                magpie_task::tick(self.interval() * PROBES_PER_PADDED).await;
            }
        };
        tokio::join!(Box::pin(small), Box::pin(large));
    }

    fn is_probed(&self, id: NodeIncarnation) -> bool {
        self.members.measured.links.lock().contains_key(&id)
    }

    /// Repeats a call on the connection for `purpose` until it is answered.
    async fn call(
        &self,
        id: NodeIncarnation,
        purpose: Purpose,
        stream: &CallStreams<ProbeRequest>,
    ) {
        let channel = || self.members.node.channels.to(id.node, purpose);
        // HTTP/2 keep-alive ends a call on a dead connection.
        while stream
            .call(id.node, ProbeRequest {}, channel)
            .await
            .is_err()
            && self.is_probed(id)
        {
            Backoff::Background.pause().await;
        }
    }

    /// Looks for a better route to `node` for as long as `probe` hangs. Returns the probe's end.
    async fn watch_route(&self, node: NodeId, probe: impl Future) -> Instant {
        let mut probe = pin!(probe);
        while timeout(2 * self.interval(), &mut probe).await.is_err() {
            self.relays.compare_routes(node);
        }
        Instant::now()
    }

    /// Records how long `probe` takes, which returns its end. While it hangs although its subject
    /// `is_alive`, it counts again and again. A dead node thus causes one stall, and is not slow.
    async fn measure(
        &self,
        delays: &Mutex<Delays>,
        probe: impl Future<Output = Instant>,
        is_alive: impl Fn() -> bool,
    ) {
        let mut probe = pin!(probe);
        let interval = self.interval();
        let stall = (interval * WEIGHT_MAX).max(self.members.node.config.quorum_lost_after);
        loop {
            let began = *delays.lock().unfinished.get_or_insert_with(Instant::now);
            let was_alive = is_alive();
            let due = Instant::now() + stall;
            match timeout(stall, &mut probe).await {
                Ok(ended) => return delays.lock().finish(began, ended, interval),
                // A late timer means that this process has stalled, and not the probe.
                Err(_) if was_alive && is_alive() && due.elapsed() < interval => {
                    delays.lock().finish(began, Instant::now(), interval);
                }
                Err(_) => {}
            }
        }
    }

    fn interval(&self) -> Duration {
        self.members.node.config.election_timeout
    }

    /// The period is uneven, so that probes meet all phases of a periodic delay like a CPU quota.
    fn tick(&self) -> Sleep {
        magpie_task::tick(self.interval() * 12 / 13)
    }
}
