//! The broker's histograms of client latency: their text for Prometheus, and their last five minutes for the dashboard.

use std::collections::VecDeque;
use std::time::Duration;

use magpie_broker::{Distribution, Latencies};
use parking_lot::Mutex;

use super::histogram::write_histogram;

/// How often the [`Window`] moves.
pub(crate) const STEP: Duration = Duration::from_secs(10);
/// The window covers at least five minutes, like the alert rules.
const READINGS: usize = 31;

/// In the text format of Prometheus.
pub(super) fn text(latencies: &Latencies) -> String {
    let mut text = String::new();
    let mut write_histogram = |metric, durations: &Distribution| {
        let buckets = durations.cumulative();
        let buckets = buckets.map(|(bound, count)| (bound.as_secs_f64(), count));
        let sum_s = durations.sum().as_secs_f64();
        write_histogram(&mut text, metric, buckets, sum_s, durations.count());
    };
    write_histogram(
        &magpie_metrics::PUBLISH_DURATION_SECONDS,
        &latencies.publish,
    );
    write_histogram(
        &magpie_metrics::CONNECT_DURATION_SECONDS,
        &latencies.connect,
    );
    text
}

/// Recent readings of the histograms, oldest first.
pub(crate) struct Window(Mutex<VecDeque<Latencies>>);

impl Window {
    /// The window begins with the empty histograms of the node's start.
    pub(crate) fn new() -> Self {
        Self(Mutex::new(VecDeque::from([Latencies::default()])))
    }

    /// Adds a reading. Call it once per [`STEP`].
    pub(crate) fn advance(&self, current: Latencies) {
        let mut readings = self.0.lock();
        if readings.len() == READINGS {
            readings.pop_front();
        }
        readings.push_back(current);
    }

    /// The part of `current` that is within the window.
    pub(crate) fn recent(&self, current: &Latencies) -> Latencies {
        let oldest = &self.0.lock()[0];
        Latencies {
            publish: current.publish.since(&oldest.publish),
            connect: current.connect.since(&oldest.connect),
        }
    }
}
