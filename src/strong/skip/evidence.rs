//! Works out from a node's own data whether it may have applied a command that the operator wants
//! to skip. The result is the node's *stance*, which the other members poll.

use std::io;

use openraft::{EntryPayload, Membership};

use super::{LOG_READ_BYTES, next_index};
use crate::{
    command::proposal::{Proposal, ProposalKind},
    error::panic::catch_panic,
    machine::table::take_dirty_bytes,
    runtime::Runtime,
    status::{
        skip::{Evidence, Stance},
        strong::Member,
    },
    storage::{
        LogStore, Record,
        skip_files::{CommandId, PanicRecord},
    },
    strong::raft::{state::SharedState, types::to_entry},
    transport::rpc::Members,
};

/// Returns this node's stance on skipping `command`, and the members that it knows. `state` is the
/// node's snapshot, which must precede the command. `is_pledged` is whether the node promised in an
/// earlier run not to apply the command. This blocks.
pub(super) fn gather<R: Runtime>(
    command: CommandId,
    is_pledged: bool,
    record: Option<PanicRecord>,
    state: &SharedState<R>,
    log: &dyn LogStore,
) -> io::Result<(Stance, Members)> {
    let index = command.entry.index;
    let mut evidence = Evidence { is_pledged, ..Evidence::default() };
    let mut members = state
        .with_cached_summary(|state| members_of(state.membership()))
        .map_err(io::Error::other)?;

    let mut has_entry = false;
    for_each_record(log, next_index(state)?, u64::MAX, |record| {
        let id = record.id;
        has_entry |= id == command.entry;
        match to_entry::<R>(record)?.payload {
            // Collect the membership in effect at the command's entry, and all later ones.
            EntryPayload::Membership(later) if has_entry => members.extend(members_of(&later)),
            EntryPayload::Membership(earlier) => members = members_of(&earlier),
            EntryPayload::Normal(batch) if has_entry => {
                let has_command = batch.proposals().any(|proposal| is_command(&proposal));
                evidence.command_terms.extend(has_command.then_some(id.term));
            }
            EntryPayload::Normal(_) | EntryPayload::Blank => {}
        }
        Ok(())
    })?;
    if has_entry {
        evidence.members = members.clone();
    }

    match record {
        // The panic record proves that this node has never applied the entry.
        Some(record) if record.unapplied_from <= index => {
            evidence.saw_panic = record.command == command;
            evidence.led_terms = record.led_terms;
        }
        // The node passed the checks below before it pledged, and has applied nothing since.
        _ if is_pledged => {}
        // The panic record starts after the entry, so the node got past it.
        Some(_) => return Ok((Stance::Applied, members)),
        // Without a panic record, any entry up to the saved commit index may have been applied.
        None if log.state().committed.is_some_and(|last| last.index >= index) => {
            return Ok((Stance::Applied, members));
        }
        // A crash may have lost the latest commit index, so check that the command panics here.
        None => evidence.replays_without_panic = has_entry && !replay_panics(state, log, index)?,
    }
    Ok((Stance::Undecided(evidence), members))
}

/// Applies the log up to `last_index` to a clone of the state, and returns whether that panicked.
fn replay_panics<R: Runtime>(
    state: &SharedState<R>,
    log: &dyn LogStore,
    last_index: u64,
) -> io::Result<bool> {
    let mut clone = state.capture()?;
    let first_index = next_index(state)?;
    let replayed = catch_panic(|| {
        for_each_record(log, first_index, last_index + 1, |record| {
            clone.apply(record.id, to_entry::<R>(record)?.payload, &Default::default()).map(drop)
        })
    });
    // The clone's table changes are discarded, so they must not count towards a checkpoint.
    take_dirty_bytes();
    match (replayed, state.checkpointer.fatal_error()) {
        (_, Some(table_error)) => Err(io::Error::other(table_error)),
        (Ok(result), None) => result.map(|()| false),
        (Err(_panic), None) => Ok(true),
    }
}

fn for_each_record(
    log: &dyn LogStore,
    mut next_index: u64,
    end_index: u64,
    mut visit: impl FnMut(Record) -> io::Result<()>,
) -> io::Result<()> {
    while next_index < end_index {
        let records = log.read(next_index..end_index, LOG_READ_BYTES)?;
        next_index = records.last().map_or(end_index, |record| record.id.index + 1);
        records.into_iter().try_for_each(&mut visit)?;
    }
    Ok(())
}

fn is_command(proposal: &Proposal) -> bool {
    matches!(proposal.kind(), ProposalKind::Session { .. } | ProposalKind::Keyed { .. })
}

fn members_of(membership: &Membership<u64, Member>) -> Members {
    membership.nodes().map(|(node, member)| (*node, member.clone())).collect()
}
