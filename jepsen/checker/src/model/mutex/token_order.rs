//! Decides linearizability of a lock with fencing tokens.
//!
//! Tokens increase, and each must be released before the next is issued. That fixes the whole
//! order: the acquire of the lowest token, its release, the acquire of the next token, and so on.
//! The history is linearizable if and only if no token is acquired or released twice, every token
//! but the last is released, every released token was acquired, and this order respects real time,
//! which [`rank::order`] checks.
//!
//! A crashed release names its token. It is included only if a higher token exists and no completed
//! call released this one. If there are several, the earliest is used.
//!
//! A crashed acquire has no recorded token. It is needed only for an *orphan*, a token with a
//! completed release but no completed acquire, and can otherwise be omitted. We match the orphans
//! in ascending order with the crashed acquires in invocation order. This loses no linearization,
//! because two acquires matched the other way can be swapped: neither ever returns, and the one
//! that moves earlier was invoked first.
//!
//! The algorithm requires a token for every completed acquire, and costs `O(n log n)`. A
//! counterexample has one to three calls, unless it has to count crashed acquires against orphans.

use super::FencedInput;
use crate::linearizable::{Contradiction, Decision, Object, Piece};
use crate::model::rank::{self, Inversion};

type FencedObject<'a, 'b> = &'b Object<'a, FencedInput, i64>;

/// The calls of a lock. The `(token, call)` pairs are sorted by token.
#[derive(Default)]
struct TokenCalls {
    acquires: Vec<(i64, u32)>,
    /// Sorted by invocation.
    crashed_acquires: Vec<u32>,
    releases: Vec<(i64, u32)>,
    /// Sorted by token, then by invocation.
    crashed_releases: Vec<(i64, u32)>,
    /// The completed releases whose token has no completed acquire.
    orphans: Vec<u32>,
}

/// Checks a lock. Returns `None` if the algorithm does not apply.
pub(super) fn decide(object: FencedObject<'_, '_>) -> Option<Decision> {
    let mut tokens = TokenCalls::new(object)?;
    let decision = tokens.token_order().and_then(|chain| {
        let ranked = (0..).zip(chain.iter().copied()).collect();
        rank::order(object, ranked).map_err(|inversion| tokens.explain_inversion(object, inversion))
    });
    Some(match decision {
        Ok(order) => Decision::Order(order),
        Err(contradiction) => Decision::Contradiction(contradiction),
    })
}

/// Returns the first call for `token` in a sorted list.
fn call_for_token(list: &[(i64, u32)], token: i64) -> Option<u32> {
    let index = list.partition_point(|(lower, _)| *lower < token);
    list.get(index).filter(|(same, _)| *same == token).map(|(_, call)| *call)
}

impl TokenCalls {
    fn new(object: FencedObject<'_, '_>) -> Option<Self> {
        let mut tokens = Self::default();
        for (call, op) in (0..).zip(&object.calls) {
            match (op.input, op.output, op.happened()) {
                (FencedInput::Acquire, Some(token), true) => tokens.acquires.push((*token, call)),
                (FencedInput::Acquire, None, true) => return None,
                (FencedInput::Acquire, _, false) => tokens.crashed_acquires.push(call),
                (FencedInput::Release(token), _, true) => tokens.releases.push((*token, call)),
                (FencedInput::Release(token), _, false) => {
                    tokens.crashed_releases.push((*token, call));
                }
            }
        }
        tokens.acquires.sort_unstable();
        tokens.releases.sort_unstable();
        tokens.crashed_releases.sort_unstable();
        Some(tokens)
    }

    /// Returns the calls in the order that their tokens imply.
    fn token_order(&mut self) -> Result<Vec<u32>, Contradiction> {
        if let Some(pair) = self.acquires.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(explain_duplicate(pair, "got the same token"));
        }
        if let Some(pair) = self.releases.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            let mut twice = explain_duplicate(pair, "released the same token");
            twice.calls.extend(call_for_token(&self.acquires, pair[0].0));
            return Err(twice);
        }

        let known = self.acquires.iter().chain(&self.releases).map(|(token, _)| *token);
        let mut tokens: Vec<i64> = known.collect();
        tokens.sort_unstable();
        tokens.dedup();
        let mut chain = Vec::with_capacity(2 * tokens.len());
        for (index, token) in tokens.iter().enumerate() {
            let release = call_for_token(&self.releases, *token);
            let acquire = match call_for_token(&self.acquires, *token) {
                Some(acquire) => acquire,
                None => self.match_orphan(release)?,
            };
            chain.push(acquire);

            let Some(next) = tokens.get(index + 1) else {
                chain.extend(release);
                break;
            };
            match release.or_else(|| call_for_token(&self.crashed_releases, *token)) {
                Some(release) => chain.push(release),
                None => {
                    let next = call_for_token(&self.acquires, *next)
                        .or(call_for_token(&self.releases, *next));
                    return Err(explain_unreleased(acquire, next));
                }
            }
        }
        Ok(chain)
    }

    /// Records an orphaned release, and matches it with the next crashed acquire.
    fn match_orphan(&mut self, release: Option<u32>) -> Result<u32, Contradiction> {
        self.orphans.extend(release);
        let index = self.orphans.len() - 1;
        self.crashed_acquires
            .get(index)
            .copied()
            .ok_or_else(|| self.explain_missing_acquire(index, None))
    }

    /// Explains that too few crashed acquires account for the orphans up to index `orphan`. If
    /// `early` is given, too few were invoked before that call returned.
    fn explain_missing_acquire(&self, orphan: usize, early: Option<u32>) -> Contradiction {
        let crashed = &self.crashed_acquires[..orphan.min(self.crashed_acquires.len())];
        let orphans = &self.orphans[..=orphan];
        let last = orphans[orphan];
        let mut calls: Vec<u32> = orphans.iter().chain(crashed).copied().chain(early).collect();
        calls.sort_unstable();
        calls.dedup();
        let message = match crashed.len() {
            0 => ", but no process had acquired that token yet".to_owned(),
            1 => ", but several tokens were released without a successful acquire, and only one \
                  acquire with an unknown outcome could have obtained any of them in time"
                .to_owned(),
            count => format!(
                ", but {} tokens were released without a successful acquire, and only {count} \
                 acquires with an unknown outcome could have obtained any of them in time",
                orphan + 1
            ),
        };
        let mut argument = vec![Piece::Subject(last), message.into()];
        if let Some(early) = early.filter(|early| *early != last) {
            argument.extend([", and that must have come before ".into(), Piece::Noun(early)]);
        }
        Contradiction { calls, argument }
    }

    /// Explains why `early` must follow `late`, although it returned before `late` was invoked.
    fn explain_inversion(
        &self,
        object: FencedObject<'_, '_>,
        Inversion { early, late }: Inversion,
    ) -> Contradiction {
        let op = &object.calls[late as usize];
        let mut calls = vec![early, late];
        match op.input {
            FencedInput::Acquire if !op.happened() => {
                let index = self.crashed_acquires.binary_search(&late).unwrap_or(0);
                return self.explain_missing_acquire(index, Some(early));
            }
            // Include the acquire, which proves that the crashed release was needed.
            FencedInput::Release(token) if !op.happened() => {
                calls.extend(call_for_token(&self.acquires, *token));
            }
            FencedInput::Acquire | FencedInput::Release(_) => {}
        }
        let argument = vec![
            Piece::Subject(late),
            ", but ".into(),
            Piece::Noun(early),
            ", which comes later in token order, had finished ".into(),
            Piece::Gap(early, late),
            " before that operation began".into(),
        ];
        Contradiction { calls, argument }
    }
}

fn explain_duplicate(pair: &[(i64, u32)], message: &str) -> Contradiction {
    let one = pair[0].1;
    let other = pair[1].1;
    let argument = vec![
        Piece::Subject(other),
        ", but ".into(),
        Piece::Noun(one),
        format!(" {message}").into(),
    ];
    Contradiction { calls: vec![one, other], argument }
}

/// Explains a token that was never released, although `next` used a higher one.
fn explain_unreleased(acquire: u32, next: Option<u32>) -> Contradiction {
    let subject = next.map(Piece::Subject);
    let message =
        [", but the lock taken by ".into(), Piece::Noun(acquire), " had not been released".into()];
    let argument = subject.into_iter().chain(message).collect();
    Contradiction { calls: [acquire].into_iter().chain(next).collect(), argument }
}
