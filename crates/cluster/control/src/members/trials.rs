//! Tries the routes to a member with large packets, as real work has them (ADR 37).
//!
//! Small pings pass a link with a wrong MTU, so they cannot choose the route alone. Each trial uses
//! new connections: a busy connection is slow on any route, and the route would flap under load.
//! If all links lose large packets, no route works, and a node that restarts does not become ready.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::select_ok;
use magpie_failpoint::case;
use magpie_rpc::PeerChannel;
use magpie_state::NodeId;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Code;

use super::Members;
use super::relay::{Relays, Route};
use crate::proto::PingRequest;

const LOG: &str = "magpie_cluster::control::relay";

/// It exceeds a jumbo frame, and fits into TCP's initial window.
pub(crate) const PADDING: Bytes = Bytes::from_static(&[0; 10 << 10]);
/// A route is replaced if another is so many times as fast, in so many trials in a row.
const FASTER_BY: u32 = 4;
const TRIALS: u32 = 3;

/// The result of one trial of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trial {
    /// It carries large packets, and no other route is much faster.
    Passed,
    /// Not even a small ping has passed.
    Unreached,
    Beaten(Route),
    /// Only small packets pass, and no other route does better.
    LosesLargePackets,
}

impl Relays {
    /// Starts to compare the routes to a member that answers pings, but leaves other calls hanging.
    pub(crate) fn compare_routes(&self, node: NodeId) {
        if !self.members.hears(node) || !self.routes.comparing.lock().insert(node) {
            return;
        }
        let this = self.clone();
        magpie_task::spawn(async move {
            this.node.stop.run_until_cancelled(this.compare(node)).await;
            sleep(this.node.config.quorum_lost_after).await;
            this.routes.comparing.lock().remove(&node);
        });
    }

    async fn compare(&self, node: NodeId) {
        let current = self.of(node);
        let mut rivals = self.rivals(node, current);
        let first = self.trial(node, current, &rivals).await;
        match first {
            Trial::Passed => return self.members.set_loses_large_packets(node, false),
            Trial::Unreached => return,
            Trial::Beaten(rival) => rivals = vec![rival],
            Trial::LosesLargePackets => {}
        }
        for _ in 1..TRIALS {
            if self.trial(node, current, &rivals).await != first || self.of(node) != current {
                return;
            }
        }
        if let Trial::Beaten(rival) = first {
            case!("a route that loses large packets is replaced");
            self.set_route(node, rival);
        } else {
            case!("no route carries large packets");
            self.members.set_loses_large_packets(node, true);
        }
    }

    /// Tries `route` once. The rivals are tried only while its padded ping is late.
    pub(super) async fn trial(&self, node: NodeId, route: Route, rivals: &[Route]) -> Trial {
        let Some(channel) = self.connect(node, route).await else {
            return Trial::Unreached;
        };
        let config = &self.node.config;
        let tried = self.members.ping_padded(node, channel);
        let fastest = self.fastest(node, rivals);
        // The longest supported round trip is half an election timeout.
        race(
            tried,
            fastest,
            config.election_timeout,
            config.quorum_lost_after,
        )
        .await
    }

    /// Whether large packets reach a member that has started, by any route.
    pub(crate) async fn dial_back(&self, node: NodeId) -> bool {
        let current = self.of(node);
        let routes = self.rivals(node, current).into_iter().chain([current]);
        let probes = routes.map(|route| {
            let probe = async move {
                if route != current {
                    sleep(self.ping_late_after()).await;
                }
                self.probe(node, route).await.then_some(()).ok_or(())
            };
            probe.boxed()
        });
        let reached = timeout(self.node.config.dial_back_within(), select_ok(probes)).await;
        let is_reached = matches!(reached, Ok(Ok(_)));
        if !is_reached {
            case!("a node that cannot be called back is not announced");
            tracing::debug!(target: LOG, %node, "a node that has started cannot be called back");
            // No link probe runs for a member that is down, so only this finds the cause.
            self.compare_routes(node);
        }
        is_reached
    }

    fn rivals(&self, node: NodeId, current: Route) -> Vec<Route> {
        let relays = self.relay_candidates(node).into_iter().map(Some);
        relays.chain([None]).filter(|it| *it != current).collect()
    }

    /// The first of `routes` to carry a padded ping, and the duration of that ping.
    async fn fastest(&self, node: NodeId, routes: &[Route]) -> Option<(Route, Duration)> {
        if routes.is_empty() {
            return None;
        }
        let pings = routes.iter().map(|route| {
            let ping = async move {
                let channel = self.connect(node, *route).await.ok_or(())?;
                let began = Instant::now();
                let within = self.node.config.quorum_lost_after;
                match timeout(within, self.members.ping_padded(node, channel)).await {
                    Ok(true) => Ok((*route, began.elapsed())),
                    Ok(false) | Err(_) => Err(()),
                }
            };
            ping.boxed()
        });
        select_ok(pings).await.ok().map(|(first, _)| first)
    }

    /// A new connection on which a small ping has passed, so that no handshake delays the next.
    async fn connect(&self, node: NodeId, route: Route) -> Option<PeerChannel> {
        let channel = self.new_channel(node, route);
        let ping = self.members.ping_on(node, channel.clone(), Bytes::new());
        let is_reached = timeout(self.node.config.dial_back_within(), ping).await;
        (is_reached == Ok(true)).then_some(channel)
    }
}

impl Members {
    /// Whether a padded ping and its reply pass on `channel`. There is no timeout.
    pub(super) async fn ping_padded(&self, node: NodeId, channel: PeerChannel) -> bool {
        self.ping_on(node, channel, PADDING).await
    }

    async fn ping_on(&self, node: NodeId, channel: PeerChannel, padding: Bytes) -> bool {
        let asked = Instant::now();
        let request = PingRequest {
            padding,
            ..PingRequest::default()
        };
        match magpie_rpc::call(channel, request, None).await {
            Ok(reply) => {
                // Without this, the leaders on that node would be unconfirmed until the first ping on a new route.
                self.learn_leaders(node, asked, &reply);
                true
            }
            // The member considers this incarnation ended, which is no fault of the route.
            Err(error) => error.code() == Some(Code::PermissionDenied),
        }
    }
}

/// Judges a padded ping, which is `tried`. `fastest` starts only once that is late, so a stall of
/// the member delays both, and the ping that was sent first wins.
async fn race(
    tried: impl Future<Output = bool>,
    fastest: impl Future<Output = Option<(Route, Duration)>>,
    late_after: Duration,
    lost_after: Duration,
) -> Trial {
    let began = Instant::now();
    let mut verdict = pin!(async {
        sleep(late_after).await;
        let (outcome, after) = match fastest.await {
            Some((rival, time)) => (Trial::Beaten(rival), time * FASTER_BY),
            None => (Trial::LosesLargePackets, late_after + lost_after),
        };
        sleep_until(began + after).await;
        outcome
    });
    tokio::select! {
        biased;
        true = tried => Trial::Passed,
        outcome = &mut verdict => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELAY: Route = Some(NodeId(3));
    const NEVER: u64 = 1_000_000;

    /// A trial with the default timeouts, in which the pings take so many milliseconds.
    async fn trial(tried_ms: u64, rival_ms: Option<u64>) -> Trial {
        let ms = Duration::from_millis;
        let tried = sleep(ms(tried_ms)).map(|()| true);
        let fastest = async {
            let time = ms(rival_ms?);
            sleep(2 * time).await;
            Some((RELAY, time))
        };
        race(tried, fastest, ms(500), ms(1500)).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_route_is_beaten_only_if_it_is_late_and_four_times_as_slow() {
        for tried_ms in (0..3000).step_by(50) {
            for rival_ms in [1, 10, 100, 250, 600] {
                let outcome = trial(tried_ms, Some(rival_ms)).await;
                let is_beaten = tried_ms > (500 + 2 * rival_ms).max(4 * rival_ms);
                let expected = if is_beaten {
                    Trial::Beaten(RELAY)
                } else {
                    Trial::Passed
                };
                assert_eq!(outcome, expected, "{tried_ms} ms against {rival_ms} ms");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_rival_a_slow_route_passes_and_a_hung_one_does_not() {
        assert_eq!(trial(1900, None).await, Trial::Passed);
        assert_eq!(trial(NEVER, None).await, Trial::LosesLargePackets);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_ping_does_not_pass() {
        let second = Duration::from_secs(1);
        let fastest = async { Some((RELAY, second)) };
        let outcome = race(async { false }, fastest, second, second).await;
        assert_eq!(outcome, Trial::Beaten(RELAY));
    }
}
