//! The consistency [`Mode`], and its spelling in configuration, flags and messages.
//!
//! A node's mode depends on which `Builder` method started it. A client's mode is configured.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The consistency mode of a cluster. See [`docs/consistency.md`].
///
/// [`docs/consistency.md`]: https://docs.rs/crate/sixbells/latest/source/docs/consistency.md
#[doc(alias = "consistency")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Strong consistency: nodes agree on the order of commands, then apply them. See
    /// [`Builder::start`](crate::Builder::start).
    #[default]
    Strong,
    /// Eventual consistency: nodes apply commands immediately, and agree on their order later. See
    /// [`Builder::start_eventual`](crate::Builder::start_eventual).
    Eventual,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Mode::Strong => "strong",
            Mode::Eventual => "eventual",
        })
    }
}

impl FromStr for Mode {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "strong" => Ok(Mode::Strong),
            "eventual" => Ok(Mode::Eventual),
            _ => Err(format!("unknown mode {name:?}; use \"strong\" or \"eventual\"")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mode_round_trips_through_its_name() {
        for mode in [Mode::Strong, Mode::Eventual] {
            assert_eq!(mode.to_string().parse(), Ok(mode));
        }
        assert!("Eventual".parse::<Mode>().unwrap_err().contains("\"eventual\""));
        assert_eq!(Mode::default(), Mode::Strong);
    }
}
