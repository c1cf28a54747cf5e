//! A model of one follower read during one change of the voters, around the rules in
//! `src/strong/read_index/rules.rs`.
//!
//! There are four nodes, and those that are not voters are learners. Node 0 leads term 1, whose
//! first entry is committed everywhere. The leader appends a joint configuration and then the new
//! one, and every entry counts as a write. Acknowledgements, commit index updates and each stage of
//! the read can be delayed without limit. A restart loses the commit index.
//!
//! The search is exhaustive up to term 2. `SIXBELLS_TERMS` raises this bound.
//!
//! openraft is described here, not called: an election and the delivery of an append are single
//! steps. Disk IDs and the sharing of a read index are left to the unit tests and the simulator.

mod state;
mod tests;

use std::collections::BTreeSet;

use stateright::{Model, Property};

use self::state::{Configuration, ENTRIES_MAX, Entry, NODES, Read, State};
use crate::{
    read_rules::{self, Leader},
    types::{
        ids::{LogId, NodeId},
        quorum::is_quorum,
    },
};

const FRESH_READ: &str = "a read index covers all that was committed when the read started";
const LEADER_COMMITS_FIRST: &str = "a follower commits only what a leader has committed";
const ONE_ENTRY_PER_INDEX: &str = "no two nodes commit different entries at one index";
const CONFIRMS: &str = "a request confirms the leader";
const ADVANCES: &str = "a read index advances the follower's commit index";

/// A part of the protocol that a variant of the model does without. The rules themselves stay as
/// they are: the model falsifies the input that the guard examines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Guard {
    /// Without it, a follower in any term confirms the leader.
    SameTerm,
    /// Without it, a leader replies before it has committed an entry of its term.
    CommitInOwnTerm,
    /// Without it, any two nodes are a quorum.
    Quorum,
    /// Without it, only the new voters count in the joint configuration.
    OldVoters,
    /// Without it, the follower may send a term that it read before the read started.
    FreshTerm,
    /// Without it, the follower takes a new leader's first entry as committed.
    FirstEntryOfTerm,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Elect { candidate: usize, term: u8, voters: Vec<usize> },
    AppendConfiguration { leader: usize },
    Replicate { leader: usize, follower: usize },
    Commit { leader: usize, index: u8 },
    UpdateCommitIndex { leader: usize },
    Restart { node: usize },
    CacheTerm,
    StartRead,
    SendRequest,
    ConfirmByRequest { leader: usize },
    ConfirmByHeartbeats { leader: usize },
    AdvanceCommitIndex,
}

#[derive(Clone)]
struct FollowerRead {
    /// The voters before and after the change.
    voters: [BTreeSet<NodeId>; 2],
    removed: Option<Guard>,
    term_max: u8,
}

impl FollowerRead {
    fn lacks(&self, guard: Guard) -> bool {
        self.removed == Some(guard)
    }

    fn voter_sets(&self, configuration: Configuration) -> &[BTreeSet<NodeId>] {
        match configuration {
            Configuration::Old => &self.voters[..1],
            Configuration::Joint => &self.voters,
            Configuration::New => &self.voters[1..],
        }
    }

    /// Whether the nodes that `includes` selects are a quorum in the configuration of `node`.
    fn has_quorum(&self, state: &State, node: usize, includes: impl Fn(usize) -> bool) -> bool {
        let nodes = (0..NODES).filter(|&other| includes(other)).map(|other| other as NodeId);
        is_quorum(self.voter_sets(state.nodes[node].configuration()), &nodes.collect())
    }

    /// Lists every way for `candidate` to win an election.
    fn list_elections(&self, state: &State, candidate: usize, actions: &mut Vec<Action>) {
        let node = &state.nodes[candidate];
        let voter_sets = self.voter_sets(node.configuration());
        for term in node.term + 1..=self.term_max {
            let would_grant = |&voter: &usize| {
                voter_sets.iter().any(|set| set.contains(&(voter as NodeId)))
                    && state.nodes[voter].term < term
                    && state.nodes[voter].last_log_id() <= node.last_log_id()
            };
            for subset in 0..1 << NODES {
                let voters: Vec<_> = (0..NODES).filter(|voter| subset >> voter & 1 == 1).collect();
                if voters.contains(&candidate)
                    && voters.iter().all(would_grant)
                    && self.has_quorum(state, candidate, |voter| voters.contains(&voter))
                {
                    actions.push(Action::Elect { candidate, term, voters });
                }
            }
        }
    }

    fn list_leader_actions(&self, state: &State, leader: usize, actions: &mut Vec<Action>) {
        let node = &state.nodes[leader];
        let committed = node.entry(node.committed);
        if node.last < ENTRIES_MAX
            && node.configuration() != Configuration::New
            && committed == (Entry { term: node.term, configuration: node.configuration() })
        {
            actions.push(Action::AppendConfiguration { leader });
        }

        for follower in (0..NODES).filter(|&follower| follower != leader) {
            if state.nodes[follower].term <= node.term {
                actions.push(Action::Replicate { leader, follower });
            }
        }

        for index in node.committed + 1..=node.last {
            let has_entry = |other: usize| other == leader || node.matched[other] >= index;
            if node.entry(index).term == node.term && self.has_quorum(state, leader, has_entry) {
                actions.push(Action::Commit { leader, index });
            }
        }

        if leader == state.reader {
            return;
        }
        if state.nodes[state.reader].term == node.term {
            actions.push(Action::UpdateCommitIndex { leader });
        }
        if let Read::Requested { term, .. } = state.read {
            if self.confirms(state, leader, term) {
                actions.push(Action::ConfirmByRequest { leader });
            }
            if self.has_quorum(state, leader, |other| state.nodes[other].term == node.term) {
                actions.push(Action::ConfirmByHeartbeats { leader });
            }
        }
    }

    /// Asks the real rule whether a request from `sent_term` confirms `leader`.
    fn confirms(&self, state: &State, leader: usize, mut sent_term: u8) -> bool {
        let node = &state.nodes[leader];
        let mut input = Leader {
            node_id: leader as NodeId,
            term: node.term.into(),
            committed: node.log_id(node.committed),
            voter_sets: self.voter_sets(node.configuration()),
        };
        match self.removed {
            Some(Guard::SameTerm) => sent_term = node.term,
            Some(Guard::CommitInOwnTerm) => input.committed.term = input.term,
            Some(Guard::Quorum) => input.voter_sets = &[],
            Some(Guard::OldVoters) if node.configuration() == Configuration::Joint => {
                input.voter_sets = self.voter_sets(Configuration::New);
            }
            _ => {}
        }
        read_rules::confirms(&input, state.reader as NodeId, sent_term.into())
    }

    /// Asks the real rule whether the reader may take `read_index` as its commit index.
    fn advances(&self, state: &State, read_index: LogId) -> bool {
        let node = &state.nodes[state.reader];
        let mut committed = node.log_id(node.committed);
        if self.lacks(Guard::FirstEntryOfTerm) {
            committed.term = read_index.term;
        }

        // The first two conditions are those of `commit_index::advance_to`.
        u64::from(node.term) == read_index.term
            && u64::from(node.last) >= read_index.index
            && read_rules::advances(read_index, committed)
    }

    fn can_advance(&self, state: &State) -> bool {
        let Read::Answered { term, index } = state.read else { return false };
        self.advances(state, LogId { term: term.into(), index: index.into() })
    }
}

impl Model for FollowerRead {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        (0..NODES).map(State::new).collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (id, node) in state.nodes.iter().enumerate() {
            if node.last < ENTRIES_MAX {
                self.list_elections(state, id, actions);
            }
            if node.is_leader {
                self.list_leader_actions(state, id, actions);
            }
            // The other nodes have nothing that a restart would lose.
            if node.is_leader || id == state.reader {
                actions.push(Action::Restart { node: id });
            }
        }

        match state.read {
            Read::Idle { .. } => {
                actions.push(Action::StartRead);
                if self.lacks(Guard::FreshTerm) {
                    actions.push(Action::CacheTerm);
                }
            }
            Read::Started { .. } => actions.push(Action::SendRequest),
            Read::Answered { .. } if self.can_advance(state) => {
                actions.push(Action::AdvanceCommitIndex);
            }
            _ => {}
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::Elect { candidate, term, voters } => next.elect(candidate, term, &voters),
            Action::AppendConfiguration { leader } => {
                let node = &mut next.nodes[leader];
                node.append(node.configuration().next());
            }
            Action::Replicate { leader, follower } => next.replicate(leader, follower),
            Action::Commit { leader, index } => next.commit(leader, index),
            Action::UpdateCommitIndex { leader } => {
                next.commit_on_reader(state.nodes[leader].committed);
            }
            Action::Restart { node } => next.restart(node),
            Action::CacheTerm => {
                next.read = Read::Idle { cached_term: Some(state.nodes[state.reader].term) };
            }
            Action::StartRead => next.start_read(),
            Action::SendRequest => next.send_request(),
            Action::ConfirmByRequest { leader } => {
                next.answer(leader, state.nodes[leader].committed)
            }
            Action::ConfirmByHeartbeats { leader } => {
                let node = &state.nodes[leader];
                next.answer(leader, node.committed.max(node.first_index_of_term()));
            }
            Action::AdvanceCommitIndex => next.finish_read(),
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(FRESH_READ, |_, state: &State| !state.has_stale_read),
            Property::always(LEADER_COMMITS_FIRST, |_, state: &State| !state.has_early_commit),
            Property::always(ONE_ENTRY_PER_INDEX, |_, state: &State| !state.has_conflict),
            // Rules that never allowed anything would be safe too.
            Property::sometimes(CONFIRMS, |model: &Self, state: &State| {
                let Read::Requested { term, .. } = state.read else { return false };
                (0..NODES).any(|id| state.nodes[id].is_leader && model.confirms(state, id, term))
            }),
            Property::sometimes(ADVANCES, Self::can_advance),
        ]
    }
}
