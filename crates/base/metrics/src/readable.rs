//! A recorder whose counters and gauges the node can read itself.
//!
//! An exporter offers its values only as text. So this recorder keeps them, and copies them to the
//! exporter before each export. Histograms and help texts go straight to the exporter.

use std::sync::atomic::Ordering::Relaxed;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_util::registry::{AtomicStorage, Registry};

use crate::metric::METADATA;

/// A recorder in front of the exporter `R`.
pub struct Readable<R> {
    exporter: R,
    series: Registry<Key, AtomicStorage>,
}

impl<R: Recorder> Readable<R> {
    /// Creates a recorder without series.
    pub fn new(exporter: R) -> Self {
        Self {
            exporter,
            series: Registry::atomic(),
        }
    }

    /// The sum of a counter's series. With the name and value of a label, only of those that have it.
    pub fn sum(&self, counter: &str, label: Option<(&str, &str)>) -> u64 {
        let has = |key: &Key, label| key.labels().any(|it| (it.key(), it.value()) == label);
        let mut sum = 0_u64;
        self.series.visit_counters(|key, count| {
            let is_selected = key.name() == counter && label.is_none_or(|label| has(key, label));
            if is_selected {
                sum = sum.saturating_add(count.load(Relaxed));
            }
        });
        sum
    }

    /// The series of a gauge that are at least 1, rounded down. Each comes with the value of its
    /// first label, which is empty if it has none, and they are sorted by that value.
    pub fn positive(&self, gauge: &str) -> Vec<(String, u64)> {
        let mut found = Vec::new();
        self.series.visit_gauges(|key, bits| {
            let value = f64::from_bits(bits.load(Relaxed)) as u64;
            if key.name() == gauge && value > 0 {
                let label = key.labels().next().map_or("", |it| it.value());
                found.push((label.to_owned(), value));
            }
        });
        found.sort();
        found
    }

    /// Gives the exporter the current values of all counters and gauges.
    pub fn update_exporter(&self) {
        self.series.visit_counters(|key, count| {
            let exported = self.exporter.register_counter(key, &METADATA);
            exported.absolute(count.load(Relaxed));
        });
        self.series.visit_gauges(|key, bits| {
            let exported = self.exporter.register_gauge(key, &METADATA);
            exported.set(f64::from_bits(bits.load(Relaxed)));
        });
    }
}

impl<R: Recorder> Recorder for Readable<R> {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_counter(key, unit, help);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_gauge(key, unit, help);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_histogram(key, unit, help);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.series
            .get_or_create_counter(key, |it| Counter::from_arc(it.clone()))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.series
            .get_or_create_gauge(key, |it| Gauge::from_arc(it.clone()))
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.exporter.register_histogram(key, metadata)
    }
}
