//! Commands that take longer than their callers wait.
//!
//! An older client gives up after a second, and sends its command again. If each of these were logged, a slow disk would get more to
//! write than before, and no answer would ever be in time. So a repeat joins the command that is under way.
//!
//! Owns [`Overdue`]. In: requests that were given up after they had been proposed, and what became of them. Out: an answer for
//! each repeat.
//!
//! Does not: remember answers. Once a command has been carried out, its session does.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::sync::oneshot;

use super::queue::Written;
use crate::{
    base::{error::Error, ids::RequestId},
    command::applier::Outcome,
};

type Answer = Result<Outcome, Error>;

/// For each overdue request, the repeats that wait for its answer.
type Requests = BTreeMap<RequestId, Vec<oneshot::Sender<Answer>>>;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Overdue {
    /// Whether there are any: hardly ever, and every command asks.
    any: AtomicBool,
    requests: Mutex<Requests>,
}

impl Overdue {
    /// The caller has given up.
    pub(super) fn expect(&self, request: RequestId) {
        self.lock().entry(request).or_default();
        self.any.store(true, Ordering::Relaxed);
    }

    pub(super) fn knows(&self, request: RequestId) -> bool {
        self.any.load(Ordering::Relaxed) && self.lock().contains_key(&request)
    }

    /// The answer to come, if the command is under way. Gone without one, it was not proposed.
    pub(super) fn join(&self, request: RequestId) -> Option<oneshot::Receiver<Answer>> {
        if !self.any.load(Ordering::Relaxed) {
            return None;
        }
        let mut requests = self.lock();
        let asks = requests.get_mut(&request)?;
        let (tell, told) = oneshot::channel();
        asks.push(tell);
        Some(told)
    }

    /// What became of requests, by their place in what was written. `None` if they were not proposed.
    pub(super) fn settle(&self, overdue: &[(usize, RequestId)], written: Option<&Written>) {
        let mut requests = self.lock();
        for (nth, request) in overdue {
            let asking = requests.remove(request).unwrap_or_default();
            let answer = match written {
                Some(Ok((_, outcomes))) => {
                    Ok(outcomes.get(*nth).cloned().unwrap_or(Outcome::Nothing))
                }
                Some(Err(error)) => Err(error.clone()),
                None => continue,
            };
            // They may have given up, too.
            asking.into_iter().for_each(|tell| drop(tell.send(answer.clone())));
        }
        self.any.store(!requests.is_empty(), Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Requests> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::LogId;

    /// A second repeat took the place of the first one, which took that for "not proposed", and proposed the command again.
    #[test]
    fn each_repeat_gets_the_answer() {
        let overdue = Overdue::default();
        overdue.expect(7);
        let repeats = [overdue.join(7).unwrap(), overdue.join(7).unwrap()];
        let outcomes = vec![Outcome::Opened(5)];
        overdue.settle(&[(0, 7)], Some(&Ok((LogId { term: 1, index: 3 }, outcomes))));
        for mut told in repeats {
            assert_eq!(told.try_recv().unwrap(), Ok(Outcome::Opened(5)));
        }
    }

    #[test]
    fn a_repeat_gets_the_answer_of_the_command_that_is_under_way() {
        let overdue = Overdue::default();
        assert!(overdue.join(7).is_none() && !overdue.knows(7));
        [7, 8, 9].into_iter().for_each(|request| overdue.expect(request));
        let (mut seventh, mut ninth) = (overdue.join(7).unwrap(), overdue.join(9).unwrap());
        let outcomes = vec![Outcome::Opened(5), Outcome::Nothing];
        overdue.settle(&[(0, 7), (1, 8)], Some(&Ok((LogId { term: 1, index: 3 }, outcomes))));
        assert_eq!(seventh.try_recv().unwrap(), Ok(Outcome::Opened(5)));
        assert!(!overdue.knows(7) && !overdue.knows(8) && overdue.knows(9));
        overdue.settle(&[(0, 9)], None);
        assert!(ninth.try_recv().is_err(), "it was not proposed, so it has to be");
    }
}
