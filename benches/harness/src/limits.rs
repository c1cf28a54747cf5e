//! Overrides of the node configuration, with a text form for passing them to a child process.
//!
//! Unset fields keep their defaults, so a benchmark without overrides measures what users get. The
//! node validates the resulting configuration.

use std::{fmt, str::FromStr};

use sixbells::Config;

/// Overrides for the `Config` fields of the same names.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ConfigOverrides {
    /// The maximum number of client sessions.
    pub sessions_max: Option<u64>,
    /// The number of log entries between snapshots.
    pub snapshot_entries: Option<u64>,
    /// The number of command bytes between snapshots.
    pub snapshot_bytes: Option<u64>,
    /// The number of log entries retained after a snapshot covers them.
    pub log_keep_entries: Option<u64>,
    /// The number of worker threads per node.
    pub threads: Option<u64>,
}

/// The text form when nothing is overridden.
const NONE: &str = "default";

impl ConfigOverrides {
    /// Disables automatic snapshots.
    pub fn manual_snapshots() -> Self {
        // Avoid `u64::MAX`, because the threshold is added to a log index.
        let never = Some(1 << 50);
        Self { snapshot_entries: never, snapshot_bytes: never, ..Self::default() }
    }

    pub(crate) fn config(&self) -> Config {
        let default = Config::default();
        Config {
            sessions_max: self.sessions_max.unwrap_or(default.sessions_max),
            snapshot_entries: self.snapshot_entries.unwrap_or(default.snapshot_entries),
            snapshot_bytes: self.snapshot_bytes.unwrap_or(default.snapshot_bytes),
            log_keep_entries: self.log_keep_entries.unwrap_or(default.log_keep_entries),
            threads: self.threads.and_then(|it| it.try_into().ok()).unwrap_or(default.threads),
            ..default
        }
    }

    fn fields(&mut self) -> [(&'static str, &mut Option<u64>); 5] {
        [
            ("sessions_max", &mut self.sessions_max),
            ("snapshot_entries", &mut self.snapshot_entries),
            ("snapshot_bytes", &mut self.snapshot_bytes),
            ("log_keep_entries", &mut self.log_keep_entries),
            ("threads", &mut self.threads),
        ]
    }
}

impl fmt::Display for ConfigOverrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut copy = *self;
        let set = copy.fields().into_iter().filter_map(|(name, value)| Some((name, (*value)?)));
        let set: Vec<String> = set.map(|(name, value)| format!("{name}={value}")).collect();
        f.write_str(if set.is_empty() { NONE.into() } else { set.join(",") }.as_str())
    }
}

impl FromStr for ConfigOverrides {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut limits = Self::default();
        for part in text.split(',').filter(|part| *part != NONE) {
            let invalid = || anyhow::anyhow!("expected a known setting as name=value: {part:?}");
            let (name, value) = part.split_once('=').ok_or_else(invalid)?;
            let mut fields = limits.fields().into_iter();
            let (_, field) = fields.find(|(known, _)| *known == name).ok_or_else(invalid)?;
            *field = Some(value.parse()?);
        }
        Ok(limits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If an override were lost on the way to the node, results would be silently mislabelled.
    #[test]
    fn limits_round_trip_through_text() {
        let custom = ConfigOverrides {
            sessions_max: Some(7),
            threads: Some(2),
            ..ConfigOverrides::manual_snapshots()
        };
        for limits in [ConfigOverrides::default(), custom] {
            assert_eq!(limits.to_string().parse::<ConfigOverrides>().unwrap(), limits);
        }
        assert_eq!((custom.config().sessions_max, custom.config().threads), (7, 2));
        assert!("sessions=7".parse::<ConfigOverrides>().is_err());
    }
}
