//! The resource usage of the process, under Prometheus's standard names.

use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};

/// In the text format of Prometheus; where there is no `/proc`, nothing.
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
    if let Some((cpu_s, resident_bytes)) = read_stat() {
        write(
            "process_cpu_seconds_total",
            "CPU time of the process.",
            "counter",
            cpu_s,
        );
        write(
            "process_resident_memory_bytes",
            "Resident memory of the process.",
            "gauge",
            resident_bytes as f64,
        );
    }
    if let Ok(entries) = std::fs::read_dir("/proc/self/fd") {
        let open = u32::try_from(entries.count()).unwrap_or(u32::MAX);
        write(
            "process_open_fds",
            "Open file descriptors of the process.",
            "gauge",
            f64::from(open),
        );
    }
    text
}

/// CPU seconds and resident bytes.
#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge needs no more than 52 bits"
)]
pub(super) fn read_stat() -> Option<(f64, u64)> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The name of the command, in parentheses, may contain spaces. After it come the fields from the third on.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let ticks = field(14)? + field(15)?;
    let pages = field(24)?;
    Some((
        ticks as f64 / rustix::param::clock_ticks_per_second() as f64,
        pages.saturating_mul(rustix::param::page_size() as u64),
    ))
}

#[cfg(test)]
mod tests {
    #[test]
    #[cfg(target_os = "linux")]
    fn the_process_is_measured() {
        let (_, resident_bytes) = super::read_stat().expect("/proc is there");
        assert!(resident_bytes > 100_000);
    }
}
