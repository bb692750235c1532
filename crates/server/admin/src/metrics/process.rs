//! The resource usage of the process, under Prometheus's standard names.

use magpie_platform::usage;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};

/// In the text format of Prometheus, without the values that cannot be read.
#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
pub(super) fn text() -> String {
    let mut text = String::new();
    let mut write = |name, what, kind, value: f64| {
        write_help_line(&mut text, name, what);
        write_type_line(&mut text, name, kind);
        write_metric_line::<&str, f64>(&mut text, name, None, &[], None, value, None);
    };
    if let Some((cpu, resident_bytes)) = usage::own() {
        write(
            "process_cpu_seconds_total",
            "CPU time of the process.",
            "counter",
            cpu.as_secs_f64(),
        );
        write(
            "process_resident_memory_bytes",
            "Resident memory of the process.",
            "gauge",
            resident_bytes as f64,
        );
    }
    if let Some(open) = usage::open_files() {
        write(
            "process_open_fds",
            "Open file descriptors of the process.",
            "gauge",
            open as f64,
        );
    }
    text
}
