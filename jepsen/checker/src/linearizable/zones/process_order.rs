//! Adds process order to the [zone algorithm](super) when timestamps are tied.
//!
//! [`crate::linearizable::ties`] lists the pairs of calls whose order cannot be expressed by
//! timestamps. A pair within one block must agree with that block's internal order. A pair that
//! spans two blocks becomes an edge for the [topological sort](toposort).

use std::collections::BTreeMap;

use super::buffers::ZoneBuffers;
use super::toposort::{self, ZoneBounds};
use super::{Block, NONE, ZoneResult};
use crate::linearizable::machine::to_u32;
use crate::linearizable::register_op::RegisterOp;

/// A block and an offset within it. Each write has an even offset, and its reads the next odd one.
type BlockPosition = (u32, u32);

/// Sorts the blocks by real time and process order, or returns a counterexample.
pub(super) fn sort_blocks(
    ops: &[RegisterOp],
    tie_predecessors: &BTreeMap<u32, u32>,
    blocks: &[Block],
    buffers: &ZoneBuffers,
) -> Result<Vec<Block>, ZoneResult> {
    let positions = cluster_positions(blocks, buffers);
    let position = |call: u32| {
        let cluster = buffers.cluster_of[call as usize];
        let position =
            positions.get(cluster as usize).copied().filter(|position| position.0 != NONE)?;
        Some((position.0, position.1 + u32::from(ops[call as usize].is_read())))
    };

    let mut edges = Vec::new();
    let mut calls = Vec::new();
    for (second, first) in tie_predecessors {
        let Some((later, later_offset)) = position(*second) else { continue };
        // A call without any effect is in no block, so use its predecessor instead.
        let mut first = *first;
        while position(first).is_none()
            && let Some(earlier) = tie_predecessors.get(&first)
        {
            first = *earlier;
        }
        let Some((earlier, earlier_offset)) = position(first) else { continue };
        if earlier != later {
            edges.push((earlier, later));
            calls.push((first, *second));
        } else if earlier_offset > later_offset {
            return Err(ZoneResult::Contradiction(vec![first, *second]));
        }
    }

    let intervals: Vec<ZoneBounds> = blocks
        .iter()
        .map(|block| ZoneBounds { min_return: block.min_return, max_invoke: block.max_invoke })
        .collect();
    match toposort::topological_sort(&intervals, &edges) {
        Ok(order) => Ok(order.into_iter().map(|index| blocks[index as usize]).collect()),
        Err(cycle) => {
            let next = cycle.iter().cycle().skip(1);
            let counterexample =
                cycle.iter().zip(next).flat_map(|((block, edge), (next, _))| match edge {
                    Some(edge) => [calls[*edge as usize].0, calls[*edge as usize].1],
                    None => [
                        blocks[*block as usize].first_returned,
                        blocks[*next as usize].last_invoked,
                    ],
                });
            let mut counterexample: Vec<u32> =
                counterexample.filter(|call| *call != NONE).collect();
            counterexample.sort_unstable();
            counterexample.dedup();
            Err(ZoneResult::Contradiction(counterexample))
        }
    }
}

/// Returns the position of each cluster's write. A dropped cluster has the block `NONE`.
fn cluster_positions(blocks: &[Block], buffers: &ZoneBuffers) -> Vec<BlockPosition> {
    let mut positions = vec![(NONE, 0); buffers.clusters.len()];
    for (index, block) in blocks.iter().enumerate() {
        let mut cluster = block.head;
        let mut offset = 0;
        while cluster != NONE {
            positions[cluster as usize] = (to_u32(index), offset);
            cluster = buffers.clusters[cluster as usize].next;
            offset += 2;
        }
    }
    positions
}
