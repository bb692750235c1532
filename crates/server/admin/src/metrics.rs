//! The Prometheus metrics: the recorder for all crates, plus the cluster's status and the process's resource usage at the time of a scrape.

use std::sync::Arc;

use magpie_broker::Latencies;
use magpie_cluster::{Cluster, Readiness};
use magpie_metrics::Readable;
use metrics_exporter_prometheus::{
    BuildError, Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder,
};

mod histogram;
pub(crate) mod latency;
pub(crate) mod memory;
mod process;
pub(crate) mod resources;
mod status;

/// Bounds of histogram buckets, for durations in seconds: from a write to a good disk to a wait that ends in a timeout.
const SECONDS: [f64; 16] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 10.0,
];

/// Everything else that has a distribution: counts and bytes, in powers of four.
const COUNTS: [f64; 10] = [
    1.0, 4.0, 16.0, 64.0, 256.0, 1024.0, 4096.0, 16384.0, 65536.0, 262_144.0,
];

/// Why metrics cannot be collected.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    /// The buckets of the histograms are not valid.
    #[error("metrics cannot be collected: {0}")]
    Buckets(#[from] BuildError),
    /// The process has a recorder already.
    #[error("metrics cannot be collected: the process has a recorder already")]
    Installed,
}

/// The recorder of this process.
#[derive(Clone)]
pub struct Metrics {
    pub(crate) recorded: Arc<Readable<PrometheusRecorder>>,
    exporter: PrometheusHandle,
}

impl Metrics {
    /// Becomes the recorder of the process. Must come before anything counts.
    ///
    /// # Errors
    /// If there is a recorder already.
    pub fn install() -> Result<Self, MetricsError> {
        let builder = PrometheusBuilder::new()
            .set_buckets(&COUNTS)?
            .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS)?;
        let this = Self::new(builder.build_recorder());
        magpie_metrics::set_global_recorder(Arc::clone(&this.recorded))
            .map_err(|_| MetricsError::Installed)?;
        magpie_metrics::describe();
        magpie_metrics::start_counters();
        Ok(this)
    }

    fn new(exporter: PrometheusRecorder) -> Self {
        Self {
            exporter: exporter.handle(),
            recorded: Arc::new(Readable::new(exporter)),
        }
    }

    /// The body of `/metrics`.
    pub(crate) fn scrape(
        &self,
        readiness: &Readiness,
        cluster: Option<&Cluster>,
        latencies: &Latencies,
    ) -> String {
        self.recorded.update_exporter();
        self.exporter.render()
            + &status::text(readiness, cluster)
            + &latency::text(latencies)
            + &process::text()
    }

    /// Condenses the histograms.
    pub(crate) fn run_upkeep(&self) {
        self.exporter.run_upkeep();
    }

    /// For tests: not installed, so it records nothing.
    #[cfg(test)]
    pub(crate) fn unused() -> Self {
        Self::new(PrometheusBuilder::new().build_recorder())
    }

    /// For tests: has only the metrics that `record` records.
    #[cfg(test)]
    pub(crate) fn of(record: impl FnOnce()) -> Self {
        let this = Self::unused();
        magpie_metrics::with_local_recorder(&this.recorded, record);
        this
    }
}
