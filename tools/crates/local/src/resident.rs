//! The resident set size of processes.

use anyhow::{Context, Result};

/// The total resident set size of `processes`, in bytes.
///
/// # Errors
/// A process has exited.
pub fn resident(processes: &[u32]) -> Result<u64> {
    processes.iter().map(|&pid| memory(pid, "VmRSS:")).sum()
}

/// The resident bytes of a process that no file backs, which excludes the page cache.
///
/// # Errors
/// The process has exited.
pub fn anonymous_rss(pid: u32) -> Result<u64> {
    memory(pid, "RssAnon:")
}

fn memory(pid: u32, field: &str) -> Result<u64> {
    let path = format!("/proc/{pid}/status");
    let text = std::fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
    bytes_in(&text, field).with_context(|| format!("{path} has no field '{field}'"))
}

fn bytes_in(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|it| it.strip_prefix(field))?;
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
        assert_eq!(bytes_in("VmHWM:\t  900 kB\nVmRSS:\t  512 kB\n", "VmRSS:"), Some(512 << 10));
        assert_eq!(bytes_in("VmHWM:\t  900 kB\n", "VmRSS:"), None);
        assert!(resident(&[std::process::id()]).expect("this process") > 1 << 20);
    }
}
