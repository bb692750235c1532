//! The resource usage of the process, under Prometheus's standard names.

use magpie_metrics::Description;
use magpie_platform::usage;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};

/// In the text format of Prometheus, without the values that cannot be read.
pub(super) fn text() -> String {
    let mut text = String::new();
    let mut write = |metric: &Description, value: f64| {
        let name = metric.name;
        write_help_line(&mut text, name, metric.help);
        write_type_line(&mut text, name, metric.kind.name());
        write_metric_line::<&str, f64>(&mut text, name, None, &[], None, value, None);
    };
    if let Some((cpu, resident_bytes)) = usage::own() {
        write(
            &magpie_metrics::PROCESS_CPU_SECONDS_TOTAL.description,
            cpu.as_secs_f64(),
        );
        write(
            &magpie_metrics::PROCESS_RESIDENT_MEMORY_BYTES.description,
            resident_bytes as f64,
        );
    }
    if let Some(open) = usage::open_files() {
        write(&magpie_metrics::PROCESS_OPEN_FDS.description, open as f64);
    }
    text
}
