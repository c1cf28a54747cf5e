//! Minimizes a failing plan.
//!
//! Steps are removed by delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating
//! Failure-Inducing Input", TSE 2002): first halves, then quarters, down to single steps.
//! Parameters such as the number of clients are then reduced one at a time. Both passes repeat
//! until the plan stops shrinking or the budget of attempts is spent.
//!
//! A candidate is kept only if it was seen to fail. The seed and each step's fault never change, so
//! that the rest of the run stays as close to the original as possible.

use std::time::Duration;

use super::Plan;

/// Returns the smallest plan found for which `fails` holds, after at most `tries` candidates.
pub fn shrink(plan: &Plan, tries: u32, fails: impl Fn(&Plan) -> bool) -> Plan {
    let mut shrinker = Shrinker { best: plan.clone(), tries_left: tries, fails };
    loop {
        let before = shrinker.best.clone();
        shrinker.drop_steps();
        shrinker.reduce_parameters();
        if shrinker.best == before || shrinker.tries_left == 0 {
            return shrinker.best;
        }
    }
}

struct Shrinker<F> {
    best: Plan,
    tries_left: u32,
    fails: F,
}

impl<F: Fn(&Plan) -> bool> Shrinker<F> {
    /// Keeps `candidate` if it differs from the best plan and still fails. Returns whether it was
    /// kept.
    fn try_candidate(&mut self, candidate: Plan) -> bool {
        if self.tries_left == 0 || candidate == self.best {
            return false;
        }
        self.tries_left -= 1;
        let fails = (self.fails)(&candidate);
        if fails {
            self.best = candidate;
        }
        fails
    }

    fn try_change(&mut self, change: impl FnOnce(&mut Plan)) -> bool {
        let mut candidate = self.best.clone();
        change(&mut candidate);
        self.try_candidate(candidate)
    }

    fn drop_steps(&mut self) {
        self.try_change(|plan| plan.ending = None);
        self.try_change(|plan| plan.after_healing.clear());
        for index in (0..self.best.after_healing.len()).rev() {
            self.try_change(|plan| drop(plan.after_healing.drain(index..=index)));
        }
        let mut size = self.best.steps.len();
        while size > 0 {
            let mut index = 0;
            while index < self.best.steps.len() {
                let end = (index + size).min(self.best.steps.len());
                if !self.try_change(|plan| drop(plan.steps.drain(index..end))) {
                    index = end;
                }
            }
            size /= 2;
        }
    }

    fn reduce_parameters(&mut self) {
        self.try_change(|plan| plan.cancels = false);
        self.try_change(|plan| plan.starts_on_old_version = false);
        let end = self.best.steps.iter().map(|step| step.at + step.lasting).max();
        self.try_change(|plan| plan.active = end.unwrap_or_default() + Duration::from_secs(1));
        while self.try_change(|plan| plan.clients = (plan.clients / 2).max(1)) {}
        while self.try_change(|plan| plan.operations = (plan.operations / 2).max(1)) {}
        for nodes in 1..self.best.nodes {
            if self.try_change(|plan| plan.nodes = nodes) {
                break;
            }
        }
        self.try_change(|plan| plan.links.loss = 0.0);
        self.try_change(|plan| plan.links.duplicate = 0.0);
        self.try_change(|plan| plan.keyed = 0);
        self.try_change(|plan| plan.shuffle = false);
        let mut index = 0;
        while index < self.best.steps.len() {
            self.try_change(|plan| {
                if let Some(step) = plan.steps.get_mut(index) {
                    step.lasting /= 2;
                }
            });
            index += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::plan::PlanConstraints;

    /// The failure needs only one step of a certain kind and at least two clients.
    #[test]
    fn keeps_only_what_the_failure_needs() {
        let constraints = PlanConstraints {
            uses_all_faults: true,
            nodes: vec![5],
            clients: 6,
            ..PlanConstraints::default()
        };
        let plan = Plan::draw(3, &constraints);
        let kind = plan.steps[1].fault.kind();
        let fails = |plan: &Plan| {
            plan.steps.iter().any(|step| step.fault.kind() == kind) && plan.clients >= 2
        };
        let small = shrink(&Plan { clients: 6, ..plan }, 500, fails);
        assert_eq!(small.steps.len(), 1);
        assert_eq!((small.clients, small.nodes, small.operations), (3, 1, 1));
        assert!(small.after_healing.is_empty() && small.ending.is_none());
        assert!(fails(&small));
    }

    #[test]
    fn respects_attempt_budget() {
        let tried = std::cell::Cell::new(0);
        let plan = Plan::draw(3, &PlanConstraints::default());
        let small = shrink(&plan, 7, |_| {
            tried.set(tried.get() + 1);
            false
        });
        assert_eq!((tried.get(), small), (7, plan));
    }
}
