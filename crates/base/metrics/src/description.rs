//! The description of a metric, and the macro that declares metrics.

use metrics::{Counter, SharedString};

use crate::metric::series;

/// Declares the metrics of one subject as statics, and lists them in `ALL`. The crate's documentation explains the syntax.
macro_rules! declare {
    ($(
        $(#[doc = $help:literal])+
        $metric:ident: $kind:ident $(($($label:ident $(= $initial:expr)?),+))? = $name:literal $(, $option:ident)?;
    )+) => {
        $(
            $(#[doc = $help])+
            pub static $metric: $crate::Metric<$crate::$kind, { <[&str]>::len(&[$($(stringify!($label)),+)?]) }> =
                $crate::Metric::new($crate::Description {
                    name: $name,
                    kind: $crate::Kind::$kind,
                    help: concat!($($help),+).trim_ascii(),
                    labels: &[$($($crate::Label {
                        name: stringify!($label),
                        initial: $crate::description::declare!(@initial $($initial)?),
                    }),+)?],
                    is_copied: $crate::description::declare!(@copied $($option)?),
                });
        )+
        pub(crate) static ALL: &[&$crate::Description] = &[$(&$metric.description),+];
    };
    (@initial) => { &[] };
    (@initial $values:expr) => { &$values };
    (@copied) => { false };
    (@copied copied) => { true };
}
pub(crate) use declare;

/// The declaration of a metric.
#[derive(Debug)]
pub struct Description {
    /// The name in `/metrics`.
    pub name: &'static str,
    /// The type in `/metrics`.
    pub kind: Kind,
    /// The doc comment, as one line.
    pub help: &'static str,
    /// The labels, in the order in which their values are given.
    pub labels: &'static [Label],
    /// Whether this is a counter that is kept elsewhere and only copied, so that it must not be started at 0.
    pub(crate) is_copied: bool,
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that only rises.
    Counter,
    /// A value that rises and falls.
    Gauge,
    /// A distribution of values.
    Histogram,
}

/// A label of a metric.
#[derive(Debug)]
pub struct Label {
    /// The name in `/metrics`.
    pub name: &'static str,
    /// The values for which a counter starts at 0. Any other value appears with its first use.
    pub initial: &'static [&'static str],
}

impl Kind {
    /// The name in the text format of Prometheus.
    pub fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

impl Description {
    /// Gives the help text to the current recorder.
    pub(crate) fn describe(&self) {
        let (name, help) = (self.name.into(), self.help.into());
        metrics::with_recorder(|recorder| match self.kind {
            Kind::Counter => recorder.describe_counter(name, None, help),
            Kind::Gauge => recorder.describe_gauge(name, None, help),
            Kind::Histogram => recorder.describe_histogram(name, None, help),
        });
    }

    /// Creates a series for each way to continue `chosen` with initial values of the remaining labels.
    pub(crate) fn start_at_zero(&self, chosen: &[&'static str]) {
        let Some(label) = self.labels.get(chosen.len()) else {
            let values = chosen.iter().copied().map(SharedString::from);
            return series::<Counter>(self, values).increment(0);
        };
        for value in label.initial {
            self.start_at_zero(&[chosen, &[value]].concat());
        }
    }
}
