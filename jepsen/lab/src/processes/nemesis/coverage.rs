//! Tracks which faults actually fired during a run.
//!
//! A fault that was requested but never fired is a coverage gap. A run with a gap does not pass,
//! even if its history is valid.
//!
//! Most faults count as fired once the target has confirmed their injection. A partition or delay
//! counts only if it affected traffic, because cutting an idle link tests nothing.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Fault;

/// The fault statistics of one run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Coverage {
    /// One row per fault and variant, such as `partition` `bridge`.
    pub rows: Vec<Row>,
    #[serde(skip)]
    requested: Vec<Fault>,
    #[serde(skip)]
    index: BTreeMap<(Fault, &'static str), usize>,
}

/// The statistics of one variant of a fault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Row {
    /// The fault.
    pub fault: &'static str,
    /// The variant: which nodes are affected, or the shape of a partition.
    pub variant: &'static str,
    /// The number of times that the fault was injected.
    pub installed: u64,
    /// The number of times that the fault was healed.
    pub healed: u64,
    /// The number of times that the fault was not applicable.
    pub skipped: u64,
    /// The number of bytes and connections that were blocked or delayed.
    pub held_back: u64,
    /// The reason why the fault was last skipped.
    pub why: Option<String>,
}

impl Coverage {
    /// Creates empty statistics for the `requested` faults.
    pub fn new(requested: &[Fault]) -> Self {
        let mut requested = requested.to_vec();
        requested.sort_unstable();
        requested.dedup();
        Self { requested, ..Self::default() }
    }

    /// Returns the row for a variant, and creates it on first use.
    pub fn row(&mut self, fault: Fault, variant: &'static str) -> &mut Row {
        let next = self.rows.len();
        let at = *self.index.entry((fault, variant)).or_insert(next);
        if at == next {
            self.rows.push(Row { fault: fault.name(), variant, ..Row::default() });
        }
        &mut self.rows[at]
    }

    /// Describes each fault that was requested but never fired.
    pub fn gaps(&self) -> Vec<String> {
        let unfired = self.requested.iter().filter(|fault| !self.fired(**fault));
        unfired.map(|fault| self.describe_gap(*fault)).collect()
    }

    fn rows_of(&self, fault: Fault) -> impl Iterator<Item = &Row> {
        self.rows.iter().filter(move |row| row.fault == fault.name())
    }

    fn fired(&self, fault: Fault) -> bool {
        self.rows_of(fault).any(|row| match fault {
            Fault::Partition | Fault::Delay => row.held_back > 0,
            _ => row.installed > 0,
        })
    }

    fn describe_gap(&self, fault: Fault) -> String {
        let why = if self.rows_of(fault).any(|row| row.installed > 0) {
            "it did not block or delay any traffic".to_owned()
        } else {
            let why = self.rows_of(fault).find_map(|row| row.why.clone());
            why.unwrap_or_else(|| "the run was too short to schedule it".to_owned())
        };
        format!("fault {fault} was requested but never fired: {why}")
    }

    /// Formats one line per variant.
    pub fn table(&self) -> Vec<String> {
        let row = |row: &Row| {
            let Row { fault, variant, installed, healed, skipped, held_back, why } = row;
            let name = format!("{fault} {variant}");
            let mut line = format!("{name:<26} {installed:>4} injected {healed:>4} healed");
            if *held_back > 0 {
                line += ", held back traffic";
            }
            if let Some(why) = why {
                line += &format!(", {skipped} skipped ({why})");
            }
            line
        };
        self.rows.iter().map(row).collect()
    }
}
