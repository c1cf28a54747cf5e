//! The operator actions with which a strong-mode run can end.

use rand::{RngExt, rngs::SmallRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};

/// The members that an action targets. Indexes wrap around.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Members {
    /// One member.
    One(u64),
    /// All members but one.
    AllBut(u64),
    /// All members.
    All,
}

/// The `peers` setting with which a node is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Peers {
    /// The node's original setting.
    Old,
    /// All members, at their current addresses.
    New,
    /// Only the node itself.
    Own,
}

/// One step of an operator scenario. Members are selected by an index that wraps around.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OperatorAction {
    /// Adds a voter.
    Add,
    /// Removes a member and stops its host.
    Remove(u64),
    /// Replaces a member and stops its host.
    Replace(u64),
    /// Transfers leadership to a member.
    Transfer(u64),
    /// Restarts a member with the given `peers` setting.
    Restart(u64, Peers),
    /// Takes a snapshot on all members, and restarts them one at a time.
    RollingRestart,
    /// Restarts members at new addresses, with the given `peers` setting.
    Move(Members, Peers),
    /// Takes members offline. Their disks stay intact.
    Lose(Members),
    /// Brings back the members that [`Lose`](Self::Lose) took offline.
    Return,
    /// Starts every host that was ever stopped, including removed and replaced members.
    PutBack,
    /// Breaks name resolution on one member. Its peers can still reach it.
    Unresolve(u64),
    /// Partitions one member from its peers.
    Cut(u64),
    /// Repairs name resolution and heals all partitions.
    Heal,
    /// Forces a recovery on the member that was last isolated or left out, or else on the given
    /// one.
    Recover(u64),
    /// Takes a backup.
    Backup,
    /// Restores a backup on the founders, with empty disks. Index 0 is the newest backup. If
    /// the flag is `true`, the other hosts keep running.
    Restore(u64, bool),
    /// Bootstraps a new cluster on the founders, with empty disks. If the flag is `true`,
    /// the other hosts keep running.
    Wipe(bool),
    /// Sets all wall clocks hours ahead, until the next restore, wipe or forced recovery.
    DatesAhead,
    /// Rolls members back to the old application version.
    GoBack(Members),
    /// Upgrades members to the new application version.
    Upgrade(Members),
    /// Follows the advice of `sixbells why` until the cluster is available.
    AskWhy,
    /// Adds a learner (non-voting reader).
    AddReader,
    /// Removes two voters concurrently, with both removals conditional on the same membership.
    RemoveTwo(u64),
}

impl OperatorAction {
    /// Generates a random action. Actions that are listed twice are twice as likely.
    pub(crate) fn random(rng: &mut SmallRng) -> Self {
        let index = rng.random_range(0..9);
        let members =
            [Members::One(index), Members::AllBut(index), Members::All][rng.random_range(0..3)];
        let peers = [Peers::Old, Peers::New, Peers::New, Peers::Own][rng.random_range(0..4)];

        let choices = [
            Self::Add,
            Self::Remove(index),
            Self::Replace(index),
            Self::Replace(index),
            Self::Transfer(index),
            Self::Restart(index, peers),
            Self::RollingRestart,
            Self::Move(members, peers),
            Self::Lose(members),
            Self::Lose(Members::AllBut(index)),
            Self::Return,
            Self::PutBack,
            Self::Unresolve(index),
            Self::Cut(index),
            Self::Heal,
            Self::Recover(index),
            Self::Backup,
            Self::Backup,
            Self::Restore(index % 2, rng.random()),
            Self::Wipe(rng.random()),
            Self::DatesAhead,
            Self::GoBack(members),
            Self::Upgrade(members),
            Self::AskWhy,
            Self::AskWhy,
        ];
        choices[rng.random_range(0..choices.len())]
    }

    /// Returns the action's name for pairwise coverage.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Add => "order: add",
            Self::Remove(_) => "order: remove",
            Self::Replace(_) => "order: replace",
            Self::Transfer(_) => "order: transfer",
            Self::Restart(..) => "order: restart",
            Self::RollingRestart => "order: rolling restart",
            Self::Move(..) => "order: move",
            Self::Lose(_) => "order: lose",
            Self::Return => "order: return",
            Self::PutBack => "order: put back",
            Self::Unresolve(_) => "order: unresolve",
            Self::Cut(_) => "order: cut",
            Self::Heal => "order: heal",
            Self::Recover(_) => "order: recover",
            Self::Backup => "order: backup",
            Self::Restore(..) => "order: restore",
            Self::Wipe(_) => "order: wipe",
            Self::DatesAhead => "order: dates ahead",
            Self::GoBack(_) => "order: go back",
            Self::Upgrade(_) => "order: upgrade",
            Self::AskWhy => "order: ask why",
            Self::AddReader => "order: add reader",
            Self::RemoveTwo(_) => "order: remove two",
        }
    }

    /// Picks an action that an operator would plausibly take after this one, if there is any.
    pub(super) fn likely_next(self, rng: &mut SmallRng) -> Option<Self> {
        let index = rng.random_range(0..9);
        let keep_others_running = rng.random();
        let move_all = Self::Move(Members::All, Peers::New);
        let next: &[Self] = match self {
            Self::Lose(Members::AllBut(_)) => {
                &[Self::Recover(index), Self::Recover(index), move_all]
            }
            Self::Move(Members::All, _) => &[Self::Recover(index), Self::Return],
            Self::Unresolve(_) | Self::Cut(_) => &[Self::Recover(index)],
            Self::Recover(_) => &[Self::Add, Self::Return, Self::Heal, move_all, Self::Backup],
            Self::Add => &[Self::Return, Self::Heal, Self::Wipe(true), Self::Remove(index)],
            Self::Replace(_) => &[Self::Wipe(true), Self::PutBack, Self::Backup],
            Self::DatesAhead => &[Self::Backup, Self::Lose(Members::AllBut(index))],
            Self::Backup => &[Self::Restore(0, keep_others_running), Self::DatesAhead],
            Self::Restore(..) => {
                &[Self::Restore(0, keep_others_running), Self::Backup, Self::PutBack]
            }
            Self::GoBack(_) => &[Self::Wipe(false), Self::Upgrade(Members::All), Self::AskWhy],
            Self::Wipe(_) => &[Self::Upgrade(Members::One(index)), Self::PutBack, Self::AskWhy],
            Self::Upgrade(_) => &[Self::GoBack(Members::One(index)), Self::Upgrade(Members::All)],
            Self::Lose(_) | Self::Move(..) | Self::PutBack | Self::Return => &[Self::AskWhy],
            _ => &[],
        };
        next.choose(rng).copied()
    }
}

/// What the operator does after starting an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Pace {
    /// Waits for the action to complete, and runs the checks.
    Careful,
    /// Moves on after a short delay.
    Hurried,
}
