//! Learns which methods belong together, so that an episode can concentrate on one part of a service.
//!
//! With calls drawn from dozens of methods, a chain of three related ones would hardly ever occur.

use std::collections::{BTreeMap, BTreeSet};

use rand::{
    RngExt,
    rngs::SmallRng,
    seq::{IndexedRandom, IteratorRandom},
};

use crate::sim::random::values::Name;

/// A service with at most this many methods is explored as a whole.
const SMALL_SERVICE_MAX: usize = 8;

/// How many links are followed to gather the methods of an episode.
const WALK_STEPS: usize = 12;

/// How often an episode also gets unrelated methods, through which new links are found.
const STRANGER_CHANCE: f64 = 0.4;

/// How often an episode tries only methods that have not changed the state yet.
const UNREACHED_CHANCE: f64 = 0.2;

/// Methods that are declared at most this far apart are likely to be related.
const NEARBY_MAX: usize = 3;

/// What some methods have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Link {
    /// They change this field.
    Field(String),
    /// They lead up to an outcome of this method.
    Prerequisite(Name),
}

pub(super) struct Relations {
    /// In the order of their declaration.
    methods: Vec<Name>,
    /// The methods that have not changed the state yet. They may only lack the right predecessor.
    unreached: Vec<Name>,
    links: BTreeMap<Link, BTreeSet<Name>>,
}

impl Relations {
    pub(super) fn new(methods: Vec<Name>) -> Self {
        Self { unreached: methods.clone(), methods, links: BTreeMap::new() }
    }

    /// Notes that all of `calls` were needed for an outcome in which the last one changed `fields`.
    pub(super) fn learn(&mut self, calls: &[Name], fields: &BTreeSet<String>) {
        let Some(&method) = calls.last() else { return };
        self.links.entry(Link::Prerequisite(method)).or_default().extend(calls);
        for field in fields {
            self.links.entry(Link::Field(field.clone())).or_default().insert(method);
        }
        if !fields.is_empty() {
            self.unreached.retain(|other| *other != method);
        }
    }

    /// Chooses the methods for an episode that follows `calls`.
    pub(super) fn choose(&self, calls: &[Name], rng: &mut SmallRng) -> BTreeSet<Name> {
        if self.methods.len() <= SMALL_SERVICE_MAX {
            return self.methods.iter().copied().collect();
        }

        if !calls.is_empty() && !self.unreached.is_empty() && rng.random_bool(UNREACHED_CHANCE) {
            return (0..4).filter_map(|_| self.unreached.choose(rng).copied()).collect();
        }

        // Only the latest calls count, because a setup may touch every part.
        let mut chosen: BTreeSet<Name> = calls.iter().rev().take(4).copied().collect();
        chosen.retain(|method| self.methods.contains(method));
        if chosen.is_empty() {
            chosen.extend(self.methods.choose(rng));
        }
        for _ in 0..WALK_STEPS {
            let next = chosen.iter().choose(rng).and_then(|method| self.neighbor(method, rng));
            chosen.extend(next);
        }

        if chosen.len() == 1 || rng.random_bool(STRANGER_CHANCE) {
            let nearby = chosen.iter().choose(rng).map_or(&[][..], |method| self.nearby(method));
            for candidates in [nearby, nearby, &self.unreached, &self.methods] {
                chosen.extend(candidates.choose(rng));
            }
        }
        chosen
    }

    fn nearby(&self, method: Name) -> &[Name] {
        let index = self.methods.iter().position(|other| *other == method).unwrap_or_default();
        let end = self.methods.len().min(index + NEARBY_MAX + 1);
        &self.methods[index.saturating_sub(NEARBY_MAX)..end]
    }

    /// Picks a link first, so that a field that every method changes does not hide the other links.
    fn neighbor(&self, method: Name, rng: &mut SmallRng) -> Option<Name> {
        let linked = self.links.values().filter(|linked| linked.contains(method)).choose(rng)?;
        linked.iter().choose(rng).copied()
    }
}
