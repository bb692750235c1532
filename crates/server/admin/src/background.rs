//! The tasks that run for as long as the server does: they sample the traffic, the latency, the resource usage and the alarm counters, and condense histograms.

use std::path::PathBuf;
use std::time::Duration;

use magpie_cluster::Cluster;

use crate::alarms::Counts;
use crate::api::traffic::TrafficQuery;
use crate::metrics::latency;
use crate::metrics::resources::Meter;
use crate::peer_query;
use crate::state::SharedState;
use crate::traffic::{MINUTE_MS, RECENT_MS};

/// How often a starting node requests the traffic counts from the others, and how many times: they may be starting too.
const CATCH_UP_EVERY: Duration = Duration::from_secs(2);
const CATCH_UP_TRIES: u32 = 30;
/// How often histograms are condensed, so that they do not grow between scrapes.
const UPKEEP_EVERY: Duration = Duration::from_secs(5);
/// How often the resource usage is measured.
const MEASURE_EVERY: Duration = Duration::from_secs(5);

/// Fetches the traffic counts that this node has missed from the other nodes.
pub(crate) async fn fetch_traffic(state: SharedState) {
    for _ in 0..CATCH_UP_TRIES {
        tokio::time::sleep(CATCH_UP_EVERY).await;
        let Ok(cluster) = state.formed_cluster() else {
            continue;
        };
        let gathered = peer_query::all(cluster, &TrafficQuery {}).await;
        // One answer is that of this node.
        let is_done =
            gathered.missing.is_empty() && cluster.status().members.len() == gathered.answers.len();
        for (_, minutes) in gathered.answers {
            state.traffic.learn(minutes);
        }
        if is_done {
            return;
        }
    }
}

/// Takes a sample at the end of each minute.
pub(crate) async fn sample(state: SharedState) {
    loop {
        let at_ms = end_of_interval(&state, MINUTE_MS).await;
        let status = state.cluster().map(Cluster::status);
        let groups = status.map(|status| status.groups).unwrap_or_default();
        let counts = Counts::of(&state.metrics, &groups);
        state.watched.record(counts);
        if let Ok(cluster) = state.formed_cluster() {
            state.traffic.record(at_ms, &cluster.loads.all());
        }
    }
}

/// Takes a sample every ten seconds.
pub(crate) async fn sample_recent(state: SharedState) {
    let mut has_begun = false;
    loop {
        let at_ms = end_of_interval(&state, RECENT_MS).await;
        let Ok(cluster) = state.formed_cluster() else {
            continue;
        };
        if std::mem::replace(&mut has_begun, true) {
            state.recent.record(at_ms, &cluster.loads.all())
        } else {
            state.recent.begin(&cluster.loads.all())
        }
    }
}

/// Moves the window of the recent latency. Unlike the traffic, it needs no dates.
pub(crate) async fn sample_latency(state: SharedState) {
    loop {
        tokio::time::sleep(latency::STEP).await;
        if let Ok(node) = state.node() {
            state.latency.advance(node.latencies());
        }
    }
}

/// Waits for the end of the current interval of cluster time, and returns its start.
async fn end_of_interval(state: &SharedState, interval_ms: u64) -> u64 {
    let now_ms = state.clock().now_ms();
    let at_ms = now_ms - now_ms % interval_ms;
    tokio::time::sleep(Duration::from_millis(at_ms + interval_ms - now_ms)).await;
    at_ms
}

/// Measures the resource usage. Requests read the latest result, so a stalled disk blocks only this task.
pub(crate) async fn measure_resources(state: SharedState, data_dir: PathBuf) {
    let mut meter = Meter::new(data_dir);
    loop {
        let measuring = tokio::task::spawn_blocking(move || (meter.measure(), meter));
        // Fails only while the runtime shuts down.
        let Ok((resources, returned)) = measuring.await else {
            return;
        };
        meter = returned;
        *state.resources.lock() = resources;
        tokio::time::sleep(MEASURE_EVERY).await;
    }
}

/// Keeps the histograms small.
pub(crate) async fn condense_histograms(state: SharedState) {
    let mut ticks = tokio::time::interval(UPKEEP_EVERY);
    loop {
        ticks.tick().await;
        state.metrics.run_upkeep();
    }
}
