//! The random operator: procedures of the manual, one after the other, in orders that the manual does not foresee.
//!
//! Owns [`Order`], and how a seed draws a night of them. `night` carries them out, and `advice` does what `why` says. `checks` says what must hold
//! after each order, and `outside` what clients must see. `ledger` and `conduct` have the rules that need no cluster.
//!
//! Invariants
//! - Any order may follow any other. Those that people give after each other are more likely.
//! - Orders are data in the plan, so a failing night is made shorter as any other plan is.
//!
//! Does not: give orders in eventual mode.

mod advice;
mod checks;
mod conduct;
mod ledger;
pub(super) mod night;
mod outside;

use rand::{RngExt, rngs::SmallRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};

use super::fault::Fault;

/// Which members an order is about. A number is counted round among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Members {
    /// One member.
    One(u64),
    /// All members but one.
    AllBut(u64),
    /// All members.
    All,
}

/// The `peers` with which a node is started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Peers {
    /// Those that it first had.
    Old,
    /// All members, at their addresses of now.
    New,
    /// The node itself, and no other.
    Own,
}

/// What an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Order {
    /// Adds a node.
    Add,
    /// Removes a member, and switches its machine off.
    Remove(u64),
    /// Replaces a member, and switches its machine off.
    Replace(u64),
    /// Lets a member lead.
    Transfer(u64),
    /// Restarts a member with these `peers`.
    Restart(u64, Peers),
    /// Lets all members take a snapshot, and restarts one after the other.
    RollingRestart,
    /// Gives members new addresses, and these `peers`.
    Move(Members, Peers),
    /// Members are gone, with their disks.
    Lose(Members),
    /// The members that were gone are back.
    Return,
    /// Every machine that was ever switched off is started again, also those that were replaced.
    PutBack,
    /// A member cannot resolve the names of the others. They still reach it.
    Unresolve(u64),
    /// A member is cut off from the others.
    Cut(u64),
    /// Names resolve again, and nothing is cut.
    Heal,
    /// Goes on with one survivor: the member that was last left alone, or this one.
    Recover(u64),
    /// Writes a backup.
    Backup,
    /// Starts the first members on empty disks, with a backup, counted from the newest. `true` leaves the other machines running.
    Restore(u64, bool),
    /// Starts the first members on empty disks, with their first `peers`. `true` leaves the other machines running.
    Wipe(bool),
    /// All dates are hours ahead, until a cluster begins anew.
    DatesAhead,
    /// Restarts members with the older release of the service.
    GoBack(Members),
    /// Restarts members with the newer release.
    Upgrade(Members),
    /// Asks `why`, and does what it says, until the cluster serves.
    AskWhy,
    /// Adds a node without a vote.
    AddReader,
    /// Two operators remove one voter each at the same moment. Both expect the same members.
    RemoveTwo(u64),
}

impl Order {
    /// Any order.
    pub(super) fn draw(rng: &mut SmallRng) -> Self {
        let number = rng.random_range(0..9);
        let members =
            [Members::One(number), Members::AllBut(number), Members::All][rng.random_range(0..3)];
        let peers = [Peers::Old, Peers::New, Peers::New, Peers::Own][rng.random_range(0..4)];
        let any = [
            Self::Add,
            Self::Remove(number),
            Self::Replace(number),
            Self::Replace(number),
            Self::Transfer(number),
            Self::Restart(number, peers),
            Self::RollingRestart,
            Self::Move(members, peers),
            Self::Lose(members),
            Self::Lose(Members::AllBut(number)),
            Self::Return,
            Self::PutBack,
            Self::Unresolve(number),
            Self::Cut(number),
            Self::Heal,
            Self::Recover(number),
            Self::Backup,
            Self::Backup,
            Self::Restore(number % 2, rng.random()),
            Self::Wipe(rng.random()),
            Self::DatesAhead,
            Self::GoBack(members),
            Self::Upgrade(members),
            Self::AskWhy,
            Self::AskWhy,
        ];
        any[rng.random_range(0..any.len())]
    }

    /// Its name in a table of coverage.
    fn name(self) -> &'static str {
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

    /// What people often do next.
    fn usually_next(self, rng: &mut SmallRng) -> Option<Self> {
        let (number, leaves) = (rng.random_range(0..9), rng.random());
        let moved = Self::Move(Members::All, Peers::New);
        let next: &[Self] = match self {
            Self::Lose(Members::AllBut(_)) => {
                &[Self::Recover(number), Self::Recover(number), moved]
            }
            Self::Move(Members::All, _) => &[Self::Recover(number), Self::Return],
            Self::Unresolve(_) | Self::Cut(_) => &[Self::Recover(number)],
            Self::Recover(_) => &[Self::Add, Self::Return, Self::Heal, moved, Self::Backup],
            Self::Add => &[Self::Return, Self::Heal, Self::Wipe(true), Self::Remove(number)],
            Self::Replace(_) => &[Self::Wipe(true), Self::PutBack, Self::Backup],
            Self::DatesAhead => &[Self::Backup, Self::Lose(Members::AllBut(number))],
            Self::Backup => &[Self::Restore(0, leaves), Self::DatesAhead],
            Self::Restore(..) => &[Self::Restore(0, leaves), Self::Backup, Self::PutBack],
            Self::GoBack(_) => &[Self::Wipe(false), Self::Upgrade(Members::All), Self::AskWhy],
            Self::Wipe(_) => &[Self::Upgrade(Members::One(number)), Self::PutBack, Self::AskWhy],
            Self::Upgrade(_) => &[Self::GoBack(Members::One(number)), Self::Upgrade(Members::All)],
            Self::Lose(_) | Self::Move(..) | Self::PutBack | Self::Return => &[Self::AskWhy],
            _ => &[],
        };
        next.choose(rng).copied()
    }
}

/// The orders of one night.
pub(super) fn draw_night(rng: &mut SmallRng) -> Vec<Fault> {
    let mut last: Option<Order> = None;
    let count = rng.random_range(3..=8);
    let next = |_| {
        let usual = last.filter(|_| rng.random_bool(0.75)).and_then(|last| last.usually_next(rng));
        let order = usual.unwrap_or_else(|| Order::draw(rng));
        last = Some(order);
        Fault::Order { order, hurry: rng.random_bool(0.2) }
    };
    (0..count).map(next).collect()
}
