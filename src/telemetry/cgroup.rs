//! Reads this process's memory limit from cgroup v1 or v2, as a container or a systemd unit sets it.

use std::{fs, path::Path};

/// Version 1 reports the absence of a limit as a number close to `i64::MAX`.
const NO_LIMIT_MIN: u64 = 1 << 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryUsage {
    /// The memory that the kernel cannot reclaim, unlike the page cache.
    pub(crate) anonymous_bytes: u64,
    pub(crate) limit_bytes: u64,
}

/// Returns the usage of the enclosing cgroup that is closest to its limit, if any has one. `root` is
/// the directory that contains `proc` and `sys`.
pub(crate) fn memory_usage(root: &Path) -> Option<MemoryUsage> {
    let memberships = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let mut usages = Vec::new();
    for line in memberships.lines() {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, limit_file, statistic) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max", "anon "),
            "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", "total_rss "),
            _ => continue,
        };

        // A parent may set the limit. A container may also see its own cgroup as the topmost one.
        for cgroup in Path::new(path).ancestors() {
            usages.extend(read_usage(&root.join(mount).join(cgroup), limit_file, statistic));
        }
    }
    usages.into_iter().min_by_key(|usage| usage.limit_bytes.saturating_sub(usage.anonymous_bytes))
}

fn read_usage(dir: &Path, limit_file: &str, statistic: &str) -> Option<MemoryUsage> {
    let limit_bytes = fs::read_to_string(dir.join(limit_file)).ok()?.trim().parse().ok()?;
    if limit_bytes >= NO_LIMIT_MIN {
        return None;
    }
    let statistics = fs::read_to_string(dir.join("memory.stat")).ok()?;
    let anonymous = statistics.lines().find_map(|line| line.strip_prefix(statistic))?;
    Some(MemoryUsage { anonymous_bytes: anonymous.parse().ok()?, limit_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage_in(membership: &str, files: &[(&str, &str)]) -> Option<(u64, u64)> {
        let root = tempfile::tempdir().unwrap();
        let files = files.iter().map(|(name, text)| (format!("sys/fs/cgroup/{name}"), *text));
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
    fn version_1_finds_the_limit_of_a_container() {
        for (limit, expected) in [("100\n", Some((7, 100))), ("9223372036854771712\n", None)] {
            let files =
                [("memory/memory.limit_in_bytes", limit), ("memory/memory.stat", "total_rss 7\n")];
            assert_eq!(usage_in("5:cpu:/docker/a\n4:memory:/docker/a\n0::/\n", &files), expected);
        }
    }
}
