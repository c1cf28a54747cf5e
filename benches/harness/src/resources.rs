//! Checks the machine's free memory, free disk space and open-file limit.
//!
//! The checks are advisory. Nothing is reserved, and an unknown amount never prevents a run.

use std::{
    fmt,
    fs::read_to_string,
    path::Path,
    process::{Command, Stdio},
};

const GIB: f64 = (1_u64 << 30) as f64;

/// Amounts of memory and disk space, either available or required. `None` means unknown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Resources {
    /// Bytes of memory.
    pub memory_bytes: Option<u64>,
    /// Bytes of disk space.
    pub disk_bytes: Option<u64>,
}

impl Resources {
    /// Returns the available memory, and the free space on the file system that contains `dir`.
    pub fn available(dir: &Path) -> Self {
        let memory = number_after(&read("/proc/meminfo"), "MemAvailable:");
        Self { memory_bytes: memory.map(|kib| kib * 1_024), disk_bytes: disk_bytes(dir) }
    }

    /// Returns whether these resources are sufficient for `needed`.
    pub fn covers(&self, needed: &Resources) -> bool {
        let fits = |has: Option<u64>, needs: Option<u64>| {
            has.zip(needs).is_none_or(|(has, needs)| has >= needs)
        };
        fits(self.memory_bytes, needed.memory_bytes) && fits(self.disk_bytes, needed.disk_bytes)
    }
}

impl fmt::Display for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gib = |bytes: Option<u64>| match bytes {
            Some(bytes) => format!("{:.1} GiB", bytes as f64 / GIB),
            None => "an unknown amount".into(),
        };
        write!(f, "{} of memory, {} of disk", gib(self.memory_bytes), gib(self.disk_bytes))
    }
}

/// Returns this process's open-file limit, which its children inherit.
pub fn open_files_max() -> Option<u64> {
    number_after(&read("/proc/self/limits"), "Max open files")
}

fn read(file: &str) -> String {
    read_to_string(file).unwrap_or_default()
}

fn number_after(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Runs `df`, because the standard library cannot query free disk space.
fn disk_bytes(dir: &Path) -> Option<u64> {
    let mut df = Command::new("df");
    let out = df.args(["-B1", "--output=avail"]).arg(dir).stderr(Stdio::null()).output().ok()?;
    String::from_utf8_lossy(&out.stdout).lines().next_back()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_amount_counts_as_sufficient() {
        let available = Resources { memory_bytes: Some(5), disk_bytes: None };
        assert!(available.covers(&Resources { memory_bytes: Some(5), disk_bytes: Some(1 << 60) }));
        assert!(!available.covers(&Resources { memory_bytes: Some(6), disk_bytes: None }));
    }

    #[test]
    fn available_resources_are_detected() {
        let available = Resources::available(Path::new("/"));
        assert!(available.memory_bytes > Some(0) && available.disk_bytes > Some(0), "{available}");
        assert!(open_files_max() > Some(0));
    }
}
