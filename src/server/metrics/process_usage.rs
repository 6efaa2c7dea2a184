//! The CPU time, memory and file descriptors of this process, under the names that Prometheus's
//! client libraries use. A metric is omitted if `/proc` does not provide its value.

use std::fs;
use std::sync::OnceLock;

use tandem_os::clock;

use super::{MetricsSnapshot, catalog};
use crate::process::open_files;

/// `USER_HZ`, the unit of the times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// The numbers of fields in proc_pid_stat(5).
const USER_TIME: usize = 14;
const SYSTEM_TIME: usize = 15;
const START_TIME: usize = 22;

/// The Unix time of the boot. It is computed once, so that the start time does not jitter.
static BOOT_SECONDS: OnceLock<f64> = OnceLock::new();

pub fn add_metrics(sheet: &mut MetricsSnapshot) {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let seconds = |field| Some(stat_field(&stat, field)? / TICKS_PER_SECOND);
    if let Some((user, system)) = seconds(USER_TIME).zip(seconds(SYSTEM_TIME)) {
        sheet.fractional_counter(catalog::PROCESS_CPU_SECONDS, user + system);
    }
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |name| Some(status_field(&status, name)? * 1_024.0);
    let boot = BOOT_SECONDS.get_or_init(|| clock::wall_ahead_ms() as f64 / 1e3);
    let start = seconds(START_TIME).map(|it| boot + it);
    let open = fs::read_dir("/proc/self/fd").ok().map(|it| it.count() as f64);
    for (metric, value) in [
        (catalog::PROCESS_RESIDENT_MEMORY_BYTES, bytes("VmRSS:")),
        (catalog::PROCESS_ANONYMOUS_MEMORY_BYTES, bytes("RssAnon:")),
        (catalog::PROCESS_VIRTUAL_MEMORY_BYTES, bytes("VmSize:")),
        (catalog::PROCESS_START_TIME_SECONDS, start),
        (catalog::PROCESS_OPEN_FDS, open),
        (catalog::PROCESS_MAX_FDS, Some(open_files::allowed() as f64)),
    ] {
        if let Some(value) = value {
            sheet.gauge(metric, value);
        }
    }
}

/// Field 2 is the program's name in parentheses, which may contain spaces and parentheses.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
}

fn status_field(status: &str, name: &str) -> Option<f64> {
    status.lines().find_map(|it| it.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    //! Goal: the right fields are read, whatever the program's name is.
    //! Method: lines in which each field's value is its number.

    use super::*;

    #[test]
    fn fields_are_found_after_any_program_name() {
        let stat = "1 (a) 9 b) S 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23\n";
        assert_eq!(stat_field(stat, USER_TIME), Some(14.0));
        assert_eq!(stat_field(stat, START_TIME), Some(22.0));
        assert_eq!(stat_field("", USER_TIME), None);
        assert_eq!(status_field("VmSize:\t 1 kB\nVmRSS:\t  2 kB\n", "VmRSS:"), Some(2.0));
    }
}
