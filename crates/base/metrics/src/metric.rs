//! A declared metric, and how it is recorded.

use std::marker::PhantomData;

use metrics::{
    Counter, Gauge, Histogram, IntoF64, Key, Label, Level, Metadata, Recorder, SharedString,
};

use crate::description::Description;

/// Recorders require this, but ours ignores it.
pub(crate) static METADATA: Metadata<'static> = Metadata::new(module_path!(), Level::INFO, None);

/// A metric with `LABELS` labels, whose series have handles of type `H`.
///
/// Each use looks the series up in the current recorder, and does nothing if there is none. Code on a hot path keeps the handle instead.
#[derive(Debug)]
pub struct Metric<H, const LABELS: usize> {
    /// The declaration.
    pub description: Description,
    /// The key without labels, which is hashed at compile time.
    key: Key,
    handle: PhantomData<fn() -> H>,
}

/// A [`Counter`], a [`Gauge`] or a [`Histogram`].
pub trait Handle {
    /// Finds or creates the series with this key.
    fn register(recorder: &dyn Recorder, key: &Key) -> Self;
}

impl Handle for Counter {
    fn register(recorder: &dyn Recorder, key: &Key) -> Self {
        recorder.register_counter(key, &METADATA)
    }
}

impl Handle for Gauge {
    fn register(recorder: &dyn Recorder, key: &Key) -> Self {
        recorder.register_gauge(key, &METADATA)
    }
}

impl Handle for Histogram {
    fn register(recorder: &dyn Recorder, key: &Key) -> Self {
        recorder.register_histogram(key, &METADATA)
    }
}

/// The series with these values, in the order of the labels. An empty value omits its label, which means the same to Prometheus.
pub(crate) fn series<H: Handle>(
    description: &Description,
    values: impl IntoIterator<Item = SharedString>,
) -> H {
    let labels = description.labels.iter().zip(values);
    let labels = labels.filter(|(_, value)| !value.is_empty());
    let labels = labels.map(|(label, value)| Label::new(label.name, value));
    let key = Key::from_parts(description.name, Vec::from_iter(labels));
    metrics::with_recorder(|recorder| H::register(recorder, &key))
}

impl<H, const LABELS: usize> Metric<H, LABELS> {
    pub(crate) const fn new(description: Description) -> Self {
        Self {
            key: Key::from_static_name(description.name),
            description,
            handle: PhantomData,
        }
    }

    /// The name in `/metrics`.
    pub const fn name(&self) -> &'static str {
        self.description.name
    }
}

impl<H: Handle> Metric<H, 0> {
    /// The only series.
    pub fn handle(&self) -> H {
        metrics::with_recorder(|recorder| H::register(recorder, &self.key))
    }
}

impl<H: Handle> Metric<H, 1> {
    /// The series with this value of the label.
    pub fn with(&self, value: impl Into<SharedString>) -> H {
        series(&self.description, [value.into()])
    }
}

impl<H: Handle> Metric<H, 2> {
    /// The series with these values, in the order of the declaration. An empty value omits its label.
    pub fn with(&self, first: impl Into<SharedString>, second: impl Into<SharedString>) -> H {
        series(&self.description, [first.into(), second.into()])
    }
}

impl Metric<Counter, 0> {
    /// Adds to the counter.
    pub fn increment(&self, count: u64) {
        self.handle().increment(count);
    }
}

impl Metric<Gauge, 0> {
    /// Sets the gauge.
    pub fn set(&self, value: impl IntoF64) {
        self.handle().set(value);
    }
}
