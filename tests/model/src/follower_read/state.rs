//! The state of the model, and the steps of Raft and of the read that change it.

use crate::types::ids::LogId;

pub(super) const NODES: usize = 4;
/// The highest log index.
pub(super) const ENTRIES_MAX: u8 = 4;

type Log = [Entry; ENTRIES_MAX as usize + 1];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Configuration {
    #[default]
    Old,
    Joint,
    New,
}

impl Configuration {
    pub(super) fn next(self) -> Self {
        match self {
            Self::Old => Self::Joint,
            Self::Joint | Self::New => Self::New,
        }
    }
}

/// A log entry, with the configuration that is in effect from it on. Unused slots have term 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) term: u8,
    pub(super) configuration: Configuration,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) term: u8,
    log: Log,
    pub(super) last: u8,
    /// The commit index. To save states, only leaders and the reader keep one.
    pub(super) committed: u8,
    pub(super) is_leader: bool,
    /// A leader's match index for each node.
    pub(super) matched: [u8; NODES],
}

impl Node {
    pub(super) fn entry(&self, index: u8) -> Entry {
        self.log[usize::from(index)]
    }

    pub(super) fn log_id(&self, index: u8) -> LogId {
        LogId { term: self.entry(index).term.into(), index: index.into() }
    }

    pub(super) fn last_log_id(&self) -> LogId {
        self.log_id(self.last)
    }

    pub(super) fn configuration(&self) -> Configuration {
        self.entry(self.last).configuration
    }

    pub(super) fn first_index_of_term(&self) -> u8 {
        let first = (0..=self.last).find(|&index| self.entry(index).term == self.term);
        first.expect("a leader has an entry of its term")
    }

    pub(super) fn append(&mut self, configuration: Configuration) {
        self.last += 1;
        self.log[usize::from(self.last)] = Entry { term: self.term, configuration };
    }
}

/// The stage of the read. `required` is the highest committed index when the read started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Read {
    Idle { cached_term: Option<u8> },
    Started { required: u8 },
    Requested { required: u8, term: u8 },
    Answered { term: u8, index: u8 },
    Finished,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) nodes: [Node; NODES],
    /// The node that serves the read.
    pub(super) reader: usize,
    /// The last index that the reader has accepted from its current leader.
    accepted: u8,
    pub(super) read: Read,

    // Only the properties see the remaining fields.
    /// The entries that any node has committed, and the index of the last one.
    chosen: Log,
    last_chosen: u8,
    pub(super) has_stale_read: bool,
    pub(super) has_early_commit: bool,
    pub(super) has_conflict: bool,
}

impl State {
    pub(super) fn new(reader: usize) -> Self {
        let mut log = Log::default();
        log[0].term = 1;
        let mut nodes = [Node { term: 1, log, ..Node::default() }; NODES];
        nodes[0].is_leader = true;
        Self {
            nodes,
            reader,
            accepted: 0,
            read: Read::Idle { cached_term: None },
            chosen: log,
            last_chosen: 0,
            has_stale_read: false,
            has_early_commit: false,
            has_conflict: false,
        }
    }

    pub(super) fn elect(&mut self, candidate: usize, term: u8, voters: &[usize]) {
        for &voter in voters {
            self.enter_term(voter, term);
        }
        let node = &mut self.nodes[candidate];
        node.is_leader = true;
        node.append(node.configuration());
    }

    /// Delivers the leader's whole log to `follower`, and the acknowledgement to the leader.
    pub(super) fn replicate(&mut self, leader: usize, follower: usize) {
        let Node { term, log, last, .. } = self.nodes[leader];
        self.enter_term(follower, term);

        // Raft truncates a log only at a conflict.
        let node = &mut self.nodes[follower];
        if node.entry(last) != log[usize::from(last)] {
            node.log = log;
            node.last = last;
        }

        self.nodes[leader].matched[follower] = last;
        if follower == self.reader {
            self.accepted = last;
        }
    }

    pub(super) fn commit(&mut self, id: usize, index: u8) {
        let node = &mut self.nodes[id];
        node.committed = node.committed.max(index);
        for index in 0..=node.committed {
            let chosen = &mut self.chosen[usize::from(index)];
            self.has_conflict |= index <= self.last_chosen && *chosen != node.entry(index);
            *chosen = node.entry(index);
        }
        self.last_chosen = self.last_chosen.max(node.committed);
    }

    /// Handles a heartbeat as openraft does: the reader commits only what it has accepted.
    pub(super) fn commit_on_reader(&mut self, leader_commit: u8) {
        let index = leader_commit.min(self.accepted);
        self.has_early_commit |= index > self.last_chosen;
        self.commit(self.reader, index);
    }

    pub(super) fn restart(&mut self, id: usize) {
        self.step_down(id);
        self.nodes[id].committed = 0;
    }

    pub(super) fn start_read(&mut self) {
        let required = self.last_chosen;
        self.read = match self.read {
            Read::Idle { cached_term: Some(term) } => Read::Requested { required, term },
            _ => Read::Started { required },
        };
    }

    pub(super) fn send_request(&mut self) {
        let Read::Started { required } = self.read else { return };
        self.read = Read::Requested { required, term: self.nodes[self.reader].term };
    }

    /// Returns the leader's entry at `index` as the read index.
    pub(super) fn answer(&mut self, leader: usize, index: u8) {
        let Read::Requested { required, .. } = self.read else { return };
        self.has_stale_read |= index < required;
        self.read = Read::Answered { term: self.nodes[leader].entry(index).term, index };
    }

    pub(super) fn finish_read(&mut self) {
        let Read::Answered { index, .. } = self.read else { return };
        self.commit_on_reader(index);
        self.read = Read::Finished;
    }

    fn enter_term(&mut self, id: usize, term: u8) {
        if self.nodes[id].term != term {
            self.nodes[id].term = term;
            self.step_down(id);
        }
    }

    fn step_down(&mut self, id: usize) {
        let node = &mut self.nodes[id];
        node.is_leader = false;
        node.matched = [0; NODES];
        if id == self.reader {
            self.accepted = 0;
        } else {
            node.committed = 0;
        }
    }
}
