//! The memory that this process may use: that of the host, or the limit of a control group.

use std::path::Path;

/// The lowest of the host's memory and the limits of this process's cgroups and their ancestors, in
/// bytes. `None` if none of them can be read.
#[must_use]
pub fn limit() -> Option<u64> {
    limit_from(|path| std::fs::read_to_string(path).ok())
}

fn limit_from(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mut limits = Vec::from_iter(read(Path::new("/proc/meminfo")).and_then(|it| total(&it)));
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let (mount, files): (_, &[&str]) = if controllers.is_empty() {
            ("/sys/fs/cgroup", &["memory.max", "memory.high"])
        } else if controllers.split(',').any(|it| it == "memory") {
            ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes", "memory.stat"])
        } else {
            continue;
        };
        // A container may have its own group at the mount point, which is the last ancestor.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let texts = files.iter().filter_map(|it| read(&Path::new(mount).join(group).join(it)));
            limits.extend(texts.filter_map(|it| group_limit(&it)));
        }
    }
    limits.into_iter().min()
}

/// The limit in a file of a cgroup, or `None` for "max". In version 1, only `memory.stat` shows the
/// limit of an ancestor outside the container, such as a pod.
fn group_limit(text: &str) -> Option<u64> {
    let inherited = text.lines().find_map(|it| it.strip_prefix("hierarchical_memory_limit "));
    inherited.unwrap_or(text).trim().parse().ok()
}

/// The host's memory according to the text of `/proc/meminfo`.
fn total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|it| it.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

#[cfg(test)]
mod tests {
    //! Goal: the lowest limit applies, with both versions of cgroups.
    //! Method: tables of files take the place of the file system.

    use super::*;

    fn limit_with(files: &[(&str, &str)]) -> Option<u64> {
        let host = [("/proc/meminfo", "MemTotal:       8 kB\nMemFree:  1 kB\n")];
        limit_from(|path| {
            files.iter().chain(&host).find(|it| Path::new(it.0) == path).map(|it| it.1.to_owned())
        })
    }

    #[test]
    fn the_lowest_limit_applies() {
        assert_eq!(limit_from(|_| None), None);
        assert_eq!(limit_with(&[]), Some(8_192));
        let unit = ("/proc/self/cgroup", "0::/a/b\n");
        let unlimited = ("/sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(limit_with(&[unit, unlimited]), Some(8_192));
        let parent = ("/sys/fs/cgroup/a/memory.high", "4096\n");
        assert_eq!(limit_with(&[unit, unlimited, parent]), Some(4_096));
        let container = ("/proc/self/cgroup", "5:cpu:/\n4:memory:/docker/1\n");
        let mounted = |bytes| ("/sys/fs/cgroup/memory/memory.limit_in_bytes", bytes);
        assert_eq!(limit_with(&[container, mounted("100\n")]), Some(100));
        assert_eq!(limit_with(&[container, mounted("9223372036854771712\n")]), Some(8_192));
    }

    #[test]
    fn the_limit_of_a_group_outside_the_container_applies() {
        let files = [
            ("/proc/self/cgroup", "4:memory:/ecs/task/container\n0::/\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("/sys/fs/cgroup/memory/memory.stat", "rss 1\nhierarchical_memory_limit 100\nswap 0\n"),
        ];
        assert_eq!(limit_with(&files), Some(100));
    }
}
