//! Reads this process's memory limit from cgroup v1 or v2, as a container or a systemd unit sets it.
//! Without one, the limit is the machine's memory.

use std::{fs, path::Path};

/// Version 1 reports the absence of a limit as a number close to `i64::MAX`.
const NO_LIMIT_MIN: u64 = 1 << 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryUsage {
    /// The memory that the kernel cannot reclaim, unlike the page cache.
    pub(crate) anonymous_bytes: u64,
    pub(crate) limit_bytes: u64,
}

/// Returns the usage that is closest to its limit, among the enclosing cgroups and the machine.
/// `root` is the directory that contains `proc` and `sys`.
pub(crate) fn memory_usage(root: &Path) -> Option<MemoryUsage> {
    let memberships = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut usages = Vec::from_iter(read_machine_usage(root));
    for line in memberships.lines() {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, limit_files, statistic): (_, &[_], _) = match controllers {
            // The kernel throttles a cgroup above `memory.high` almost to a halt.
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"], "anon "),
            "memory" => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"], "total_rss "),
            _ => continue,
        };

        // A parent may set the limit. A container may also see its own cgroup as the topmost one.
        for cgroup in Path::new(path).ancestors() {
            usages.extend(read_usage(&root.join(mount).join(cgroup), limit_files, statistic));
        }
    }
    usages.into_iter().min_by_key(|usage| usage.limit_bytes.saturating_sub(usage.anonymous_bytes))
}

fn read_usage(dir: &Path, limit_files: &[&str], statistic: &str) -> Option<MemoryUsage> {
    let statistics = dir.join("memory.stat");
    let own_limits = limit_files.iter().filter_map(|file| read_number(&dir.join(file), ""));
    // Version 1 also reveals the limit of a parent that a container cannot see.
    let inherited_limit = read_number(&statistics, "hierarchical_memory_limit ");
    let limit_bytes = own_limits.chain(inherited_limit).min()?;
    if limit_bytes >= NO_LIMIT_MIN {
        return None;
    }
    Some(MemoryUsage { anonymous_bytes: read_number(&statistics, statistic)?, limit_bytes })
}

/// Counts only this process, so that other programs on the machine raise no warning.
fn read_machine_usage(root: &Path) -> Option<MemoryUsage> {
    Some(MemoryUsage {
        anonymous_bytes: read_number(&root.join("proc/self/status"), "RssAnon:")? << 10,
        limit_bytes: read_number(&root.join("proc/meminfo"), "MemTotal:")? << 10,
    })
}

/// Returns the number after `label`, in the first line of `file` that starts with it.
fn read_number(file: &Path, label: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage_in(membership: &str, files: &[(&str, &str)]) -> Option<(u64, u64)> {
        let root = tempfile::tempdir().unwrap();
        let files = files.iter().map(|(name, text)| {
            let dir = if name.starts_with("proc/") { "" } else { "sys/fs/cgroup/" };
            (format!("{dir}{name}"), *text)
        });
        for (name, text) in files.chain([("proc/self/cgroup".into(), membership)]) {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        memory_usage(root.path()).map(|usage| (usage.anonymous_bytes, usage.limit_bytes))
    }

    #[test]
    fn version_2_finds_the_limit_of_a_parent() {
        let files = [
            ("slice/unit/memory.max", "max\n"),
            ("slice/unit/memory.stat", "anon 5\n"),
            ("slice/memory.max", "100\n"),
            ("slice/memory.stat", "anon_thp 1\nanon 7\nfile 90\n"),
        ];
        assert_eq!(usage_in("0::/slice/unit\n", &files), Some((7, 100)));
        assert_eq!(usage_in("0::/slice/unit\n", &files[..2]), None);
    }

    #[test]
    fn the_lowest_of_the_machine_and_both_limits_counts() {
        let files = [
            ("proc/self/status", "VmRSS:\t  9 kB\nRssAnon:\t  2 kB\n"),
            ("proc/meminfo", "MemTotal:     8 kB\n"),
            ("unit/memory.stat", "anon 7\n"),
            ("unit/memory.max", "9000\n"),
            ("unit/memory.high", "100\n"),
        ];
        assert_eq!(usage_in("0::/unit\n", &files[..2]), Some((2 << 10, 8 << 10)));
        assert_eq!(usage_in("0::/unit\n", &files[..4]), Some((2 << 10, 8 << 10)));
        assert_eq!(usage_in("0::/unit\n", &files), Some((7, 100)));
    }

    #[test]
    fn version_1_finds_the_limit_of_a_hidden_parent() {
        let files = [
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/memory.stat", "hierarchical_memory_limit 100\ntotal_rss 7\n"),
        ];
        assert_eq!(usage_in("4:memory:/\n", &files), Some((7, 100)));
    }

    #[test]
    fn version_1_finds_the_limit_of_a_container() {
        for (limit, expected) in [("100\n", Some((7, 100))), ("9223372036854771712\n", None)] {
            let files =
                [("memory/memory.limit_in_bytes", limit), ("memory/memory.stat", "total_rss 7\n")];
            assert_eq!(usage_in("5:cpu:/docker/a\n4:memory:/docker/a\n0::/\n", &files), expected);
        }
    }
}
