//! The resident set size of processes.

use anyhow::{Context, Result};

/// The total resident set size of `processes`, in bytes.
///
/// # Errors
/// A process has exited.
pub fn resident(processes: &[u32]) -> Result<u64> {
    processes
        .iter()
        .map(|number| {
            let path = format!("/proc/{number}/status");
            let text = std::fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
            rss(&text).with_context(|| format!("{path} has no VmRSS"))
        })
        .sum()
}

fn rss(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|it| it.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    //! Goal: resident memory is read as the kernel reports it.
    //! Method: an excerpt of /proc/.../status, and this process.

    use super::*;

    #[test]
    fn resident_memory_is_read() {
        assert_eq!(rss("VmHWM:\t  900 kB\nVmRSS:\t  512 kB\n"), Some(512 << 10));
        assert_eq!(rss("VmHWM:\t  900 kB\n"), None);
        assert!(resident(&[std::process::id()]).expect("this process") > 1 << 20);
    }
}
