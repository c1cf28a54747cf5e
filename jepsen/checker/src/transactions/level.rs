//! Transactional consistency levels, and the anomalies that each one forbids.
//!
//! The names and the hierarchy follow Elle, which builds on Adya's formalism. There are two
//! differences: parallel snapshot isolation forbids read skew ([`super::psi`]), and `causal`
//! and `read-atomic` use the definitions in [`super::causal`].
//!
//! Only levels that are actually checked are listed. Any other name is rejected, so that it cannot
//! pass vacuously.

use std::fmt;
use std::str::FromStr;

/// A class of dependency cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cycle {
    /// Only write-write dependencies: a dirty write.
    G0,
    /// Write-write and write-read dependencies: circular information flow.
    G1c,
    /// Exactly one read-write anti-dependency: read skew.
    Single,
    /// Several anti-dependencies, none of them adjacent: a long fork.
    Nonadjacent,
    /// Adjacent anti-dependencies: write skew.
    G2,
}

/// An ordering constraint in addition to data dependencies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Order {
    /// No additional constraint.
    #[default]
    None,
    /// Session order: the transactions of each process are sequential.
    Process,
    /// Real-time order: a transaction precedes all those invoked after it completed.
    RealTime,
}

/// An anomaly that is detected without searching for a dependency cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// Aborted read: a read of a value written by an aborted transaction.
    G1a,
    /// Intermediate read: a read of a value that the writing transaction later overwrote.
    G1b,
    /// A committed write based on an aborted write.
    DirtyUpdate,
    /// Two transactions read and updated the same version.
    LostUpdate,
    /// A read that contradicts its own transaction.
    Internal,
    /// A read of what its own transaction writes later.
    FutureRead,
    /// An element that appears twice in a list.
    DuplicateElements,
    /// Two reads of a list, neither of which is a prefix of the other, or a read that contradicts the
    /// order of one transaction's appends.
    IncompatibleOrder,
    /// A cycle in the version order of a key.
    CyclicVersions,
    /// A read of a value that no transaction wrote.
    GarbageRead,
}

/// A behaviour that some consistency level forbids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Anomaly {
    /// A dependency cycle.
    Cycle(Cycle, Order),
    /// Any other anomaly.
    Fault(Fault),
}

impl fmt::Display for Anomaly {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Anomaly::Cycle(cycle, order) => {
                out.write_str(match cycle {
                    Cycle::G0 => "G0",
                    Cycle::G1c => "G1c",
                    Cycle::Single => "G-single-item",
                    Cycle::Nonadjacent => "G-nonadjacent-item",
                    Cycle::G2 => "G2-item",
                })?;
                match order {
                    Order::None => "",
                    Order::Process => "-process",
                    Order::RealTime => "-realtime",
                }
            }
            Anomaly::Fault(fault) => match fault {
                Fault::G1a => "G1a",
                Fault::G1b => "G1b",
                Fault::DirtyUpdate => "dirty-update",
                Fault::LostUpdate => "lost-update",
                Fault::Internal => "internal",
                Fault::FutureRead => "future-read",
                Fault::DuplicateElements => "duplicate-elements",
                Fault::IncompatibleOrder => "incompatible-order",
                Fault::CyclicVersions => "cyclic-versions",
                Fault::GarbageRead => "garbage-read",
            },
        };
        out.write_str(name)
    }
}

impl Anomaly {
    /// Returns the common name, such as "write skew".
    pub fn known_as(self) -> &'static str {
        match self {
            Anomaly::Cycle(_, Order::Process) => "session order violation",
            Anomaly::Cycle(Cycle::G0, _) => "dirty write",
            Anomaly::Cycle(Cycle::G1c, _) => "circular information flow",
            Anomaly::Cycle(Cycle::Single, Order::RealTime) => "stale read",
            Anomaly::Cycle(Cycle::Single, _) => "read skew",
            Anomaly::Cycle(Cycle::Nonadjacent, _) => "long fork",
            Anomaly::Cycle(Cycle::G2, _) => "write skew",
            Anomaly::Fault(Fault::G1a) => "aborted read",
            Anomaly::Fault(Fault::G1b) => "intermediate read",
            Anomaly::Fault(Fault::DirtyUpdate) => "write based on an aborted write",
            Anomaly::Fault(Fault::LostUpdate) => "an update was lost",
            Anomaly::Fault(Fault::Internal) => "a transaction contradicts itself",
            Anomaly::Fault(Fault::FutureRead) => "read of the transaction's own later write",
            Anomaly::Fault(Fault::DuplicateElements) => {
                "applied twice, possibly by a driver or proxy retry"
            }
            Anomaly::Fault(Fault::IncompatibleOrder) => "reads disagree on the order of a list",
            Anomaly::Fault(Fault::CyclicVersions) => "conflicting version orders for a key",
            Anomaly::Fault(Fault::GarbageRead) => "a value that no transaction wrote",
        }
    }
}

/// A consistency (isolation) level, parsed from a name such as `snapshot-isolation`.
#[doc(alias = "isolation")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    name: &'static str,
    pub(super) order: Order,
    /// This class of cycle and all more severe ones are forbidden.
    pub(super) cycles: Cycle,
    faults: &'static [Fault],
    pub(super) rule: CycleRule,
}

/// Which cycles through an anti-dependency a level forbids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CycleRule {
    /// All cycles of the forbidden classes.
    Any,
    /// Only those whose other edges are write-read dependencies or session order.
    Causal,
    /// Only those that are closed by a single such edge.
    Atomic,
}

const READ_UNCOMMITTED_FAULTS: &[Fault] =
    &[Fault::DuplicateElements, Fault::CyclicVersions, Fault::GarbageRead];
const ALL_FAULTS: &[Fault] = &[
    Fault::DuplicateElements,
    Fault::CyclicVersions,
    Fault::GarbageRead,
    Fault::G1a,
    Fault::G1b,
    Fault::DirtyUpdate,
    Fault::IncompatibleOrder,
    Fault::FutureRead,
    Fault::Internal,
    Fault::LostUpdate,
];

/// Repeatable read does not require a transaction to see its own writes. Two reads of different
/// versions are detected as a cycle instead.
const REPEATABLE_READ_FAULTS: &[Fault] = &[
    Fault::DuplicateElements,
    Fault::CyclicVersions,
    Fault::GarbageRead,
    Fault::G1a,
    Fault::G1b,
    Fault::DirtyUpdate,
    Fault::IncompatibleOrder,
    Fault::FutureRead,
    Fault::LostUpdate,
];

/// The length of the prefix of [`ALL_FAULTS`] that read committed forbids.
const READ_COMMITTED_LEN: usize = 8;
/// The length of the prefix that also includes internal inconsistency.
const READ_ATOMIC_LEN: usize = 9;

const fn level(name: &'static str, order: Order, cycles: Cycle, faults: &'static [Fault]) -> Level {
    Level { name, order, cycles, faults, rule: CycleRule::Any }
}

/// The supported levels. Of any two comparable levels, the weaker comes first.
pub(super) const LEVELS: &[Level] = &[
    level("read-uncommitted", Order::None, Cycle::G0, READ_UNCOMMITTED_FAULTS),
    level("read-committed", Order::None, Cycle::G1c, ALL_FAULTS.split_at(READ_COMMITTED_LEN).0),
    Level {
        rule: CycleRule::Atomic,
        ..level("read-atomic", Order::None, Cycle::Single, ALL_FAULTS.split_at(READ_ATOMIC_LEN).0)
    },
    Level {
        rule: CycleRule::Causal,
        ..level("causal", Order::Process, Cycle::Single, ALL_FAULTS.split_at(READ_ATOMIC_LEN).0)
    },
    level("parallel-snapshot-isolation", Order::None, Cycle::Single, ALL_FAULTS),
    level("snapshot-isolation", Order::None, Cycle::Nonadjacent, ALL_FAULTS),
    level("repeatable-read", Order::None, Cycle::G2, REPEATABLE_READ_FAULTS),
    level("serializable", Order::None, Cycle::G2, ALL_FAULTS),
    level("strong-session-read-uncommitted", Order::Process, Cycle::G0, READ_UNCOMMITTED_FAULTS),
    level(
        "strong-session-read-committed",
        Order::Process,
        Cycle::G1c,
        ALL_FAULTS.split_at(READ_COMMITTED_LEN).0,
    ),
    level("strong-session-snapshot-isolation", Order::Process, Cycle::Nonadjacent, ALL_FAULTS),
    level("strong-session-serializable", Order::Process, Cycle::G2, ALL_FAULTS),
    level("strong-read-uncommitted", Order::RealTime, Cycle::G0, READ_UNCOMMITTED_FAULTS),
    level(
        "strong-read-committed",
        Order::RealTime,
        Cycle::G1c,
        ALL_FAULTS.split_at(READ_COMMITTED_LEN).0,
    ),
    level("strong-snapshot-isolation", Order::RealTime, Cycle::Nonadjacent, ALL_FAULTS),
    level("strict-serializable", Order::RealTime, Cycle::G2, ALL_FAULTS),
];

/// Lowercase aliases: Adya's names as Elle spells them, and common abbreviations.
const ALIASES: &[(&str, &str)] = &[
    ("pl-1", "read-uncommitted"),
    ("pl-2", "read-committed"),
    ("psi", "parallel-snapshot-isolation"),
    ("pl-si", "snapshot-isolation"),
    ("si", "snapshot-isolation"),
    ("pl-2.99", "repeatable-read"),
    ("pl-3", "serializable"),
    ("conflict-serializable", "serializable"),
    ("strong-session-pl-1", "strong-session-read-uncommitted"),
    ("strong-session-pl-2", "strong-session-read-committed"),
    ("strong-pl-1", "strong-read-uncommitted"),
    ("strong-pl-2", "strong-read-committed"),
    ("pl-ss", "strict-serializable"),
    ("strong-serializable", "strict-serializable"),
];

/// The chain of common levels from which a report picks the strongest that holds and the weakest
/// that fails.
pub(super) const COMMON_LEVELS: [&str; 7] = [
    "read-uncommitted",
    "read-committed",
    "parallel-snapshot-isolation",
    "snapshot-isolation",
    "serializable",
    "strong-session-serializable",
    "strict-serializable",
];

impl Level {
    /// Returns the ordering that the level requires in addition to data dependencies.
    pub fn order(&self) -> Order {
        self.order
    }

    /// Strict serializability, the strongest level.
    pub const STRICT: Level = LEVELS[LEVELS.len() - 1];

    /// Whether every history that satisfies this level also satisfies `other`.
    pub(super) fn implies(&self, other: &Level) -> bool {
        self.rule == CycleRule::Any
            && other.rule == CycleRule::Any
            && self.order >= other.order
            && self.cycles >= other.cycles
            && other.faults.iter().all(|fault| self.faults.contains(fault))
    }

    /// Returns the level's canonical name.
    pub fn name(&self) -> &'static str {
        self.name
    }

    pub(super) fn forbids(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }
}

impl FromStr for Level {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        // Also accept Clojure keywords and SQL spelling.
        let normalized = name.trim_start_matches(':').to_ascii_lowercase().replace([' ', '_'], "-");
        let alias = ALIASES.iter().find(|(alias, _)| *alias == normalized);
        let canonical = alias.map_or(normalized.as_str(), |(_, canonical)| canonical);
        LEVELS.iter().find(|level| level.name == canonical).copied().ok_or_else(|| {
            let known: Vec<&str> = LEVELS.iter().map(|level| level.name).collect();
            format!("`{name}` is not supported; the supported levels are: {}", known.join(", "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_level_names_and_rejects_unknown_ones() {
        for level in LEVELS {
            assert_eq!(level.name().parse(), Ok(*level));
        }
        assert_eq!("strong-serializable".parse(), Ok(Level::STRICT));
        assert!("sequential".parse::<Level>().unwrap_err().contains("not supported"));
        assert!(COMMON_LEVELS.iter().all(|name| name.parse::<Level>().is_ok()));
    }

    #[test]
    fn parses_level_aliases() {
        let parse = |name: &str| name.parse::<Level>().map(|level| level.name());
        for (alias, canonical) in ALIASES {
            assert_eq!(parse(alias), Ok(*canonical));
        }
        assert_eq!(parse("PL-3"), Ok("serializable"));
        assert_eq!(parse(":PL-SI"), Ok("snapshot-isolation"));
        assert_eq!(parse("READ COMMITTED"), Ok("read-committed"));
        // These are distinct, unsupported levels, not aliases.
        for name in ["PL-2+", "PL-3U", "PL-CS"] {
            assert!(parse(name).unwrap_err().starts_with(&format!("`{name}` is not supported")));
        }
    }
}
