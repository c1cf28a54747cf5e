//! The standard Prometheus process metrics (memory, CPU time, open files).
//!
//! They are read from `/proc`, and are omitted where it is unavailable.

use std::{fmt::Write, fs};

/// `USER_HZ`, the unit of times in `/proc`, which is independent of the kernel's tick rate.
const TICKS_PER_SECOND: f64 = 100.0;

/// Renders the process metrics in the Prometheus text format.
pub(crate) fn render() -> String {
    read_metrics().unwrap_or_default()
}

fn read_metrics() -> Option<String> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // Skip the parenthesized command name, which may contain spaces.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let stat_seconds =
        |field: usize| Some(fields.get(field)?.parse::<f64>().ok()? / TICKS_PER_SECOND);
    let status_kib = |name: &str| {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<u64>().ok()
    };
    let system_stat = fs::read_to_string("/proc/stat").ok()?;
    let boot_time_secs =
        system_stat.lines().find_map(|line| line.strip_prefix("btime "))?.parse::<f64>().ok()?;
    let open_fds = fs::read_dir("/proc/self/fd").ok()?.count();

    // After the command name, fields 11, 12 and 19 are `utime`, `stime` and `starttime`; see
    // proc(5).
    let rows = [
        (
            "cpu_seconds_total",
            "counter",
            "Total user and system CPU time",
            stat_seconds(11)? + stat_seconds(12)?,
        ),
        (
            "resident_memory_bytes",
            "gauge",
            "Resident memory size",
            status_kib("VmRSS:")? as f64 * 1_024.0,
        ),
        ("open_fds", "gauge", "Number of open file descriptors", open_fds as f64),
        (
            "start_time_seconds",
            "gauge",
            "Start time of the process, as Unix time",
            boot_time_secs + stat_seconds(19)?,
        ),
    ];

    let mut out = String::new();
    for (name, kind, help, value) in rows {
        writeln!(
            out,
            "# HELP process_{name} {help}\n# TYPE process_{name} {kind}\nprocess_{name} {value}"
        )
        .ok()?;
    }
    Some(out)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::runtime::{Runtime, TokioRuntime};

    #[test]
    fn reports_plausible_process_metrics() {
        let text = render();
        let value = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            line.unwrap().trim().parse::<f64>().unwrap()
        };
        assert!(value("process_resident_memory_bytes ") > 1e6, "{text}");
        assert!(value("process_open_fds ") >= 3.0, "{text}");
        let age = TokioRuntime::wall().as_secs_f64() - value("process_start_time_seconds ");
        assert!((-2.0..86_400.0).contains(&age), "{age} s\n{text}");
    }
}
