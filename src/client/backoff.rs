//! Retry backoff and the retry budget.
//!
//! [`Backoff`] produces exponential delays with full jitter for one request. [`RetryBudget`] is a
//! token bucket that limits the retries of all requests together. Without it, the retries that an
//! overload causes would sustain the overload after its trigger is gone. The caller supplies
//! randomness and the time, measured from the client's creation.
//!
//! # Invariants
//!
//! - Retries never exceed `retry_ratio` per request plus `retries_per_second` per elapsed second,
//!   plus an initial ten seconds' worth.
//! - A first attempt needs no token.
//! - The budget stores one counter for each of the last [`TOKEN_TTL_SECONDS`] seconds.

use std::{collections::VecDeque, time::Duration};

use super::ClientConfig;

/// Unused tokens expire after this long, so that a quiet period cannot fund a retry storm. This
/// value and the budget's defaults are Finagle's.
const TOKEN_TTL_SECONDS: u64 = 10;

const MILLIS_PER_SECOND: u64 = 1_000;

/// The cost of one retry. The budget counts in thousandths of a retry.
const RETRY_COST: u64 = 1_000;

/// Exponential backoff between the attempts of one request.
#[derive(Debug)]
pub(super) struct Backoff {
    /// The upper bound of the next delay. It doubles after each attempt, up to `cap`.
    bound: Duration,
    cap: Duration,
}

impl Backoff {
    pub(super) fn new(config: &ClientConfig) -> Self {
        Self { bound: config.backoff_base, cap: config.backoff_cap }
    }

    /// Returns a random delay between zero and the current bound, so that requests that failed
    /// together do not retry together. `draw(n)` must return a random number below `n`.
    pub(super) fn next_delay(&mut self, draw: impl FnOnce(u64) -> u64) -> Duration {
        let micros = u64::try_from(self.bound.as_micros()).unwrap_or(u64::MAX - 1);
        self.bound = self.bound.saturating_mul(2).min(self.cap);
        Duration::from_micros(draw(micros + 1))
    }
}

/// The retry budget shared by a client and its clones.
#[derive(Debug)]
pub(super) struct RetryBudget {
    /// The tokens credited for each request. A retry costs [`RETRY_COST`] tokens.
    tokens_per_request: u64,
    /// The tokens credited for each elapsed second.
    tokens_per_second: u64,
    /// The time up to which `tokens_per_second` has been credited. It is measured from one token
    /// lifetime before the client's creation, so a new client starts with a full bucket.
    refilled_until_ms: u64,
    /// Unused tokens as `(second credited, amount)`, oldest first.
    tokens: VecDeque<(u64, u64)>,
}

impl RetryBudget {
    pub(super) fn new(config: &ClientConfig) -> Self {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "ClientConfig::check ensures that the ratio is between 0 and 1"
        )]
        let tokens_per_request = (config.retry_ratio * RETRY_COST as f64).round() as u64;
        let tokens_per_second = u64::from(config.retries_per_second) * RETRY_COST;
        Self {
            tokens_per_request,
            tokens_per_second,
            refilled_until_ms: 0,
            tokens: VecDeque::new(),
        }
    }

    /// Credits the budget for a new request.
    pub(super) fn deposit(&mut self, now: Duration) {
        let now_ms = self.refill(now);
        self.credit(now_ms / MILLIS_PER_SECOND, self.tokens_per_request);
    }

    pub(super) fn has_retry(&mut self, now: Duration) -> bool {
        self.refill(now);
        self.tokens.iter().map(|(_, tokens)| tokens).sum::<u64>() >= RETRY_COST
    }

    /// Takes one retry from the budget, oldest tokens first. Returns `false` if too few are left.
    pub(super) fn withdraw(&mut self, now: Duration) -> bool {
        if !self.has_retry(now) {
            return false;
        }
        let mut remaining_cost = RETRY_COST;
        while let Some((_, oldest)) = self.tokens.front_mut() {
            let used = remaining_cost.min(*oldest);
            *oldest -= used;
            remaining_cost -= used;
            if remaining_cost == 0 {
                break;
            }
            self.tokens.pop_front();
        }
        true
    }

    /// Credits tokens for the elapsed time and drops expired ones. Returns `now` in the time base
    /// of `refilled_until_ms`.
    fn refill(&mut self, now: Duration) -> u64 {
        let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX / 2);
        let ttl_ms = TOKEN_TTL_SECONDS * MILLIS_PER_SECOND;
        let now_ms = (now_ms + ttl_ms).max(self.refilled_until_ms);
        // Skip any period whose tokens would already have expired.
        self.refilled_until_ms = self.refilled_until_ms.max(now_ms - ttl_ms);
        while self.refilled_until_ms < now_ms {
            let second = self.refilled_until_ms / MILLIS_PER_SECOND;
            let until_ms = ((second + 1) * MILLIS_PER_SECOND).min(now_ms);
            self.credit(
                second,
                (until_ms - self.refilled_until_ms) * self.tokens_per_second / MILLIS_PER_SECOND,
            );
            self.refilled_until_ms = until_ms;
        }
        let second = now_ms / MILLIS_PER_SECOND;
        while self
            .tokens
            .front()
            .is_some_and(|(credited_at, _)| credited_at + TOKEN_TTL_SECONDS < second)
        {
            self.tokens.pop_front();
        }
        now_ms
    }

    /// Adds tokens to the counter for `second`, which must be the latest so far.
    fn credit(&mut self, second: u64, tokens: u64) {
        match self.tokens.back_mut() {
            Some((last, sum)) if *last == second => *sum += tokens,
            _ => self.tokens.push_back((second, tokens)),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn drain(budget: &mut RetryBudget, now: Duration) -> u64 {
        std::iter::repeat_with(|| budget.withdraw(now)).take_while(|granted| *granted).count()
            as u64
    }

    /// Callers that failed in the same instant must spread out; the bound doubles up to the cap.
    #[test]
    fn backoff_has_full_jitter_and_cap() {
        let mut backoff = Backoff::new(&ClientConfig::default());
        let longest: Vec<_> =
            (0..8).map(|_| backoff.next_delay(|bound| bound - 1).as_millis()).collect();
        assert_eq!(longest, [25, 50, 100, 200, 250, 250, 250, 250]);
        assert_eq!(backoff.next_delay(|_| 0), Duration::ZERO);
    }

    /// A new client has enough budget to survive its first failover.
    #[test]
    fn budget_starts_full_and_refills_at_rate() {
        let mut budget = RetryBudget::new(&ClientConfig::default());
        assert_eq!(drain(&mut budget, seconds(0)), 100);
        assert_eq!(drain(&mut budget, seconds(1)), 10);
        assert_eq!(drain(&mut budget, Duration::from_millis(1_050)), 0);
        assert_eq!(drain(&mut budget, Duration::from_millis(1_100)), 1);
    }

    /// Five requests earn one retry, and a quiet period does not accumulate tokens.
    #[test]
    fn requests_earn_tokens_that_expire() {
        let config = ClientConfig { retries_per_second: 0, ..ClientConfig::default() };
        let mut budget = RetryBudget::new(&config);
        (0..4).for_each(|_| budget.deposit(seconds(0)));
        assert!(!budget.withdraw(seconds(0)));
        budget.deposit(seconds(1));
        assert!(budget.withdraw(seconds(1)));
        (0..1_000).for_each(|_| budget.deposit(seconds(2)));
        assert_eq!(drain(&mut budget, seconds(3_600)), 0);
    }

    /// In a total outage, every request wants to retry forever. For any arrival pattern, retries
    /// stay within 20% of the requests, plus 10 per second, plus the initial budget.
    #[test]
    fn retry_amplification_is_bounded() {
        for seed in 0..50 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut budget = RetryBudget::new(&ClientConfig::default());
            let (mut now, mut requests, mut retries) = (Duration::ZERO, 0_u64, 0_u64);
            for _ in 0..2_000 {
                now += Duration::from_micros(rng.random_range(0..40_000));
                for _ in 0..rng.random_range(0..20) {
                    budget.deposit(now);
                    requests += 1;
                }
                if rng.random_range(0..3) == 0 {
                    retries += drain(&mut budget, now);
                }
                let bound = requests as f64 * 0.2 + now.as_secs_f64() * 10.0 + 100.0;
                assert!(retries as f64 <= bound, "seed {seed}: {retries} retries, bound {bound}");
            }
            assert!(retries as f64 >= requests as f64 * 0.15, "seed {seed}: too strict");
        }
    }
}
