//! Writes a histogram whose buckets were counted elsewhere. A recorder takes only single values.

use magpie_metrics::{Histogram, Metric};
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};

/// Appends a histogram in the text format of Prometheus. `buckets` are upper bounds with cumulative counts.
pub(super) fn write_histogram(
    text: &mut String,
    metric: &Metric<Histogram, 0>,
    buckets: impl Iterator<Item = (f64, u64)>,
    sum: f64,
    count: u64,
) {
    let name = metric.name();
    write_help_line(text, name, metric.description.help);
    write_type_line(text, name, "histogram");
    let buckets = buckets.map(|(bound, count)| (bound.to_string(), count));
    for (bound, count) in buckets.chain([("+Inf".to_owned(), count)]) {
        let label = Some(("le", bound));
        write_metric_line(text, name, Some("bucket"), &[], label, count, None);
    }
    write_metric_line::<&str, f64>(text, name, Some("sum"), &[], None, sum, None);
    write_metric_line::<&str, u64>(text, name, Some("count"), &[], None, count, None);
    text.push('\n');
}
