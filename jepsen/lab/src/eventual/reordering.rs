//! Detects temporary operation reordering in reads of lists.
//!
//! If commands are ordered before they are applied, a list only grows at its end. In eventual mode,
//! an append that arrives late can be inserted before elements that a client has already read.
//!
//! This module compares successive, non-overlapping reads on the same node. Reads on different
//! nodes are not compared, because members are expected to disagree temporarily.

use std::collections::BTreeMap;

use sixbells_jepsen::internal::replay::{Act, Typed};

use crate::machine::{Answer, Query, Workbench};

/// Two reads of one list on one node that disagree about the order of its elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reordering {
    /// The index of the earlier read in the history.
    pub before: usize,
    /// The index of the later read in the history.
    pub after: usize,
    /// The later read's element at the first position where the reads differ.
    pub came: i64,
    /// The earlier read's element at that position.
    pub shown: i64,
}

/// Compares each read with the previous read of the same list on the same node, and returns the
/// first difference of each pair.
pub(crate) fn reorderings(operations: &[Typed<Workbench>]) -> Vec<Reordering> {
    let mut reads: Vec<(usize, &Typed<Workbench>)> = operations.iter().enumerate().collect();
    reads.sort_by_key(|(_, read)| read.invoked);
    let mut previous_reads: BTreeMap<(i64, &str), (usize, u64, &[i64])> = BTreeMap::new();
    let mut found = Vec::new();
    for (index, read) in reads {
        let Typed { node: Some(node), invoked, returned: Some(returned), act, .. } = read else {
            continue;
        };
        let Act::Read { query: Query::List(key), answer: Some(Answer::List(list)) } = act else {
            continue;
        };
        if let Some((before, previous_returned, earlier)) =
            previous_reads.get(&(*key, node.as_str()))
            && previous_returned < invoked
            && let Some((shown, came)) =
                earlier.iter().zip(list).find(|(shown, came)| shown != came)
        {
            let before = *before;
            let shown = *shown;
            let came = *came;
            found.push(Reordering { before, after: index, came, shown });
        }
        previous_reads.insert((*key, node), (index, *returned, list));
    }
    found
}
