//! The zone algorithm: decides linearizability of a register whose written values are unique.
//!
//! Unique values reveal which write each read observed, so no search is needed. The algorithm for
//! reads and writes is from Gibbons and Korach, "Testing Shared Memories" (SIAM J. Comput. 26(4),
//! 1997). This version adds compare-and-set (CAS) and crashed calls:
//!
//! 1. A write is *required* if it completed, if its value was read, or if a required CAS consumed
//!    its value. All other writes crashed unobserved. They are dropped, because any linearization
//!    remains valid without them.
//! 2. A *cluster* is a write and the reads of its value. The cluster of a required CAS from `x`
//!    must directly follow the cluster of `x`, so two of them from the same value are a violation,
//!    as is a cycle. A maximal chain of clusters is a *block*. It is contiguous in every
//!    linearization, and its internal order is fixed except among the reads of one cluster. That
//!    order must respect real time.
//! 3. One block must precede another if and only if its earliest return is before the other's
//!    latest invocation. A linearization exists unless two blocks must each precede the other.
//!    Longer cycles need no check: the block with the earliest return must precede all others in
//!    the cycle, including its own predecessor.
//! 4. The interval between a block's earliest return and its latest invocation is its *zone*. The
//!    zone is *forward* if the return is strictly earlier, and *backward* otherwise. Two blocks
//!    conflict if and only if both zones are forward and overlap, or a backward zone lies inside a
//!    forward one.
//! 5. Without conflicts, sorting the zones by their left endpoint, backward zones first if equal,
//!    gives a linearization.
//!
//! If there are ties that timestamps cannot express, a [topological sort](process_order) replaces
//! the last two steps.
//!
//! The cost is `O(n log n)` for `n` calls, regardless of concurrency and of the number of crashed
//! calls. The algorithm does not apply if a value is written twice or the initial value is written.

mod buffers;
mod process_order;
mod toposort;

use std::collections::{BTreeMap, BTreeSet};

use self::buffers::{WriteCluster, ZoneBuffers};
use super::NEVER;
use super::register_op::{NO_VALUE, RegisterOp};

/// The result of the zone algorithm. Calls are identified by their index in the object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ZoneResult {
    /// A linearization, which omits unobserved crashed calls.
    Order(Vec<u32>),
    /// Calls that cannot be linearized, given the writers of their values.
    Contradiction(Vec<u32>),
    /// The written values are not unique.
    NotApplicable,
}

/// The absence of a call or cluster.
pub(super) const NONE: u32 = u32::MAX;

/// A maximal chain of clusters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    /// The first cluster.
    pub(super) head: u32,
    /// The earliest return time, and the call that has it.
    pub(super) min_return: u64,
    pub(super) first_returned: u32,
    /// The latest invocation time, and the call that has it.
    pub(super) max_invoke: u64,
    pub(super) last_invoked: u32,
}

impl Block {
    fn is_forward(&self) -> bool {
        self.min_return < self.max_invoke
    }
}

/// Decides whether `ops` are linearizable from the `initial` value. `tie_predecessors` maps each
/// tied call to its predecessor in the same process.
pub(super) fn decide(
    ops: &[RegisterOp],
    initial: u64,
    tie_predecessors: &BTreeMap<u32, u32>,
) -> ZoneResult {
    let buffers = &mut ZoneBuffers::default();
    match sorted_blocks(ops, initial, tie_predecessors, buffers) {
        Ok(blocks) => ZoneResult::Order(linearize(ops, &blocks, buffers)),
        Err(ZoneResult::Contradiction(calls)) => {
            let calls = with_observers(ops, calls, buffers);
            ZoneResult::Contradiction(with_writers(ops, calls, buffers))
        }
        Err(other) => other,
    }
}

/// Returns the blocks in linearization order.
fn sorted_blocks(
    ops: &[RegisterOp],
    initial: u64,
    tie_predecessors: &BTreeMap<u32, u32>,
    buffers: &mut ZoneBuffers,
) -> Result<Vec<Block>, ZoneResult> {
    create_clusters(ops, initial, buffers)?;
    assign_reads(ops, buffers)?;
    link_cas_chains(ops, buffers)?;
    let mut blocks = build_blocks(ops, buffers)?;
    if !tie_predecessors.is_empty() {
        return process_order::sort_blocks(ops, tie_predecessors, &blocks, buffers);
    }
    blocks
        .sort_unstable_by_key(|block| (block.min_return.min(block.max_invoke), block.is_forward()));
    check_conflicts(&blocks)?;
    Ok(blocks)
}

/// Creates a cluster for each write. Cluster 0 belongs to the initial value and has no writer.
fn create_clusters(
    ops: &[RegisterOp],
    initial: u64,
    buffers: &mut ZoneBuffers,
) -> Result<(), ZoneResult> {
    let ZoneBuffers { clusters, values, cluster_of, .. } = buffers;
    let cluster = |writer| WriteCluster {
        writer,
        next: NONE,
        previous: NONE,
        required: false,
        first_read: NONE,
        last_read: NONE,
    };

    let count = 1 + ops.iter().filter(|op| !op.is_read()).count();
    clusters.reserve(count);
    clusters.push(WriteCluster { required: true, ..cluster(NONE) });
    values.reserve(count);
    values.insert(initial, 0);
    cluster_of.resize(ops.len(), NONE);

    for (call, op) in (0_u32..).zip(ops) {
        if op.writes != NO_VALUE {
            let id = cluster_index(clusters.len());
            if values.insert(op.writes, id).is_some() {
                return Err(ZoneResult::NotApplicable);
            }
            cluster_of[call as usize] = id;
            clusters.push(cluster(call));
        }
    }
    Ok(())
}

/// Assigns each read to its cluster, and queues the clusters whose write completed or was read.
fn assign_reads(ops: &[RegisterOp], buffers: &mut ZoneBuffers) -> Result<(), ZoneResult> {
    let ZoneBuffers { clusters, values, cluster_of, worklist, .. } = buffers;
    for (index, op) in (0_u32..).zip(ops) {
        if !op.is_read() {
            if op.is_completed() {
                worklist.push(cluster_of[index as usize]);
            }
            continue;
        }
        if !op.is_completed() {
            continue;
        }

        let Some(&id) = values.get(&op.observes) else {
            return Err(ZoneResult::Contradiction(vec![index]));
        };
        cluster_of[index as usize] = id;
        let cluster = &mut clusters[id as usize];
        if cluster.first_read == NONE || op.returned < ops[cluster.first_read as usize].returned {
            cluster.first_read = index;
        }
        if cluster.last_read == NONE || op.invoked > ops[cluster.last_read as usize].invoked {
            cluster.last_read = index;
        }
        if !cluster.required {
            worklist.push(id);
        }
    }
    Ok(())
}

/// Marks the queued clusters as required. Links each CAS to the cluster that it consumes, which
/// becomes required too.
fn link_cas_chains(ops: &[RegisterOp], buffers: &mut ZoneBuffers) -> Result<(), ZoneResult> {
    let ZoneBuffers { clusters, values, worklist, .. } = buffers;
    while let Some(id) = worklist.pop() {
        let cluster = &mut clusters[id as usize];
        if std::mem::replace(&mut cluster.required, true) {
            continue;
        }
        let writer = cluster.writer;
        let observed = ops[writer as usize].observes;
        if observed == NO_VALUE {
            continue;
        }
        let Some(&previous) = values.get(&observed) else {
            return Err(ZoneResult::Contradiction(vec![writer]));
        };
        cluster.previous = previous;
        let other_cas = clusters[previous as usize].next;
        if other_cas != NONE {
            return Err(ZoneResult::Contradiction(vec![
                clusters[other_cas as usize].writer,
                writer,
            ]));
        }
        clusters[previous as usize].next = id;
        worklist.push(previous);
    }
    Ok(())
}

/// Builds a block from each chain of clusters, checking its internal order and computing its zone.
fn build_blocks(ops: &[RegisterOp], buffers: &mut ZoneBuffers) -> Result<Vec<Block>, ZoneResult> {
    let ZoneBuffers { clusters, .. } = buffers;
    let mut blocks = Vec::with_capacity(clusters.len());
    let mut seen = 0_usize;
    let mut required = 0_usize;
    for head in 0..clusters.len() {
        required += usize::from(clusters[head].required);
        if !clusters[head].required || clusters[head].previous != NONE {
            continue;
        }
        let mut block = Block {
            head: cluster_index(head),
            min_return: NEVER,
            first_returned: NONE,
            max_invoke: 0,
            last_invoked: NONE,
        };

        let mut id = cluster_index(head);
        while id != NONE {
            seen += 1;
            let WriteCluster { writer, next, first_read, last_read, .. } = clusters[id as usize];
            // The initial value is written before every call.
            if writer == NONE {
                block.min_return = 0;
            }
            // Visit the write, then its reads. Each must not return before an earlier part of the
            // block is invoked.
            for (first_returned, last_invoked) in [(writer, writer), (first_read, last_read)] {
                if first_returned == NONE {
                    continue;
                }
                let returned = ops[first_returned as usize].returned;
                let invoked = ops[last_invoked as usize].invoked;
                if returned < block.max_invoke {
                    return Err(ZoneResult::Contradiction(vec![
                        first_returned,
                        block.last_invoked,
                    ]));
                }
                if returned < block.min_return {
                    block.min_return = returned;
                    block.first_returned = first_returned;
                }
                if invoked > block.max_invoke {
                    block.max_invoke = invoked;
                    block.last_invoked = last_invoked;
                }
            }
            id = next;
        }
        blocks.push(block);
    }

    if seen < required {
        return Err(ZoneResult::Contradiction(find_cas_cycle(clusters)));
    }
    Ok(blocks)
}

/// Returns the writers in a CAS cycle, whose clusters are unreachable from the head of any chain.
fn find_cas_cycle(clusters: &[WriteCluster]) -> Vec<u32> {
    let mut reached = vec![false; clusters.len()];
    for head in 0..clusters.len() {
        let mut index = head;
        while clusters[head].previous == NONE && !std::mem::replace(&mut reached[index], true) {
            match clusters[index].next {
                NONE => break,
                next => index = next as usize,
            }
        }
    }
    let is_unreached = |index: &usize| clusters[*index].required && !reached[*index];
    let Some(start) = (0..clusters.len()).find(is_unreached) else {
        return Vec::new();
    };
    let mut writers = vec![clusters[start].writer];
    let mut index = clusters[start].previous as usize;
    while index != start {
        writers.push(clusters[index].writer);
        index = clusters[index].previous as usize;
    }
    writers
}

/// Fails if two blocks must each precede the other. `blocks` must be sorted by left endpoint.
fn check_conflicts(blocks: &[Block]) -> Result<(), ZoneResult> {
    let mut last_forward: Option<&Block> = None;
    for block in blocks {
        // The earlier forward zones are disjoint, so only the most recent one can conflict with
        // this block.
        let conflicts = |last_forward: &&Block| match block.is_forward() {
            true => block.min_return < last_forward.max_invoke,
            false => {
                last_forward.min_return < block.max_invoke
                    && block.min_return < last_forward.max_invoke
            }
        };
        if let Some(last_forward) = last_forward.filter(conflicts) {
            let calls = [
                last_forward.first_returned,
                last_forward.last_invoked,
                block.first_returned,
                block.last_invoked,
            ];
            let calls = calls.into_iter().filter(|call| *call != NONE).collect();
            return Err(ZoneResult::Contradiction(calls));
        }
        if block.is_forward() {
            last_forward = Some(block);
        }
    }
    Ok(())
}

/// Extends a counterexample with proof that each of its crashed calls took effect: a read of its
/// value, or a CAS that consumed the value and is itself proven.
fn with_observers(ops: &[RegisterOp], mut calls: Vec<u32>, buffers: &ZoneBuffers) -> Vec<u32> {
    let ZoneBuffers { clusters, cluster_of, .. } = buffers;
    let mut known: BTreeSet<u32> = calls.iter().copied().collect();
    let mut index = 0;
    while let Some(&call) = calls.get(index) {
        index += 1;
        if ops[call as usize].is_completed() {
            continue;
        }
        let WriteCluster { first_read, next, .. } = clusters[cluster_of[call as usize] as usize];
        let observer = match (first_read, next) {
            (NONE, NONE) => continue,
            (NONE, next) => clusters[next as usize].writer,
            (read, _) => read,
        };
        if known.insert(observer) {
            calls.push(observer);
        }
    }
    calls
}

/// Extends a counterexample with the writers of the observed values, and with the CAS chains that
/// connect calls in the same block.
fn with_writers(ops: &[RegisterOp], calls: Vec<u32>, buffers: &ZoneBuffers) -> Vec<u32> {
    let mut visits: BTreeMap<u32, u32> = calls.iter().map(|call| (*call, 1)).collect();
    // Trace each observed value back to a blind write or to a call in the counterexample. Paths
    // that meet belong to the same block.
    let path_of = |call: &u32| {
        let mut path = Vec::new();
        let mut observed = ops[*call as usize].observes;
        while let Some(&id) = buffers.values.get(&observed)
            && path.len() < buffers.clusters.len()
        {
            let writer = buffers.clusters[id as usize].writer;
            if writer == NONE {
                break;
            }
            path.push(writer);
            if visits.contains_key(&writer) {
                break;
            }
            observed = ops[writer as usize].observes;
        }
        path
    };
    let paths: Vec<Vec<u32>> = calls.iter().map(path_of).collect();

    for call in paths.iter().flatten() {
        *visits.entry(*call).or_insert(0) += 1;
    }
    let mut extended = calls;
    for path in paths {
        // Keep the path up to where it meets another, or just the direct writer if it meets none.
        let shared = path.iter().position(|call| visits[call] > 1);
        let end = shared.map_or(path.len().min(1), |position| position + 1);
        extended.extend(&path[..end]);
    }

    extended.sort_unstable();
    extended.dedup();
    extended
}

/// Expands sorted blocks into a linearization. Each write is followed by its reads in invocation
/// order.
fn linearize(ops: &[RegisterOp], blocks: &[Block], buffers: &mut ZoneBuffers) -> Vec<u32> {
    let ZoneBuffers { clusters, cluster_of, worklist: offsets, .. } = buffers;
    // Reuse the worklist for each cluster's offset in the linearization.
    offsets.clear();
    offsets.resize(clusters.len(), NONE);
    let mut sizes = vec![0_u32; clusters.len()];
    let read = |op: &RegisterOp| op.is_read() && op.is_completed();
    for (op, cluster_id) in ops.iter().zip(cluster_of.iter()) {
        if read(op) {
            sizes[*cluster_id as usize] += 1;
        }
    }

    let mut offset = 0;
    for block in blocks {
        let mut id = block.head;
        while id != NONE {
            offsets[id as usize] = offset;
            let cluster = &clusters[id as usize];
            offset += sizes[id as usize] + u32::from(cluster.writer != NONE);
            id = cluster.next;
        }
    }

    // Within a cluster, the write comes first and its reads follow.
    let mut order = vec![0; offset as usize];
    for cluster in clusters.iter().zip(offsets.iter_mut()).filter(|(cluster, _)| cluster.required) {
        let (WriteCluster { writer, .. }, offset) = cluster;
        if *writer != NONE {
            order[*offset as usize] = *writer;
            *offset += 1;
        }
    }
    for (index, (op, cluster_id)) in (0_u32..).zip(ops.iter().zip(cluster_of.iter())) {
        if read(op) {
            let position = &mut offsets[*cluster_id as usize];
            order[*position as usize] = index;
            *position += 1;
        }
    }
    order
}

fn cluster_index(number: usize) -> u32 {
    u32::try_from(number).expect("a history has fewer than 2^32 calls")
}
