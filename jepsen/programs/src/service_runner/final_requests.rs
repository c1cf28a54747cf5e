//! The requests after the last fault, which show that the service still has its data and still
//! accepts updates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use sixbells_checker::history::{Completion, Event, EventType, Recorder};
use sixbells_checker::report::Check;

use super::client::ServiceClient;
use super::{ServiceTest, as_int};
use crate::maelstrom::unknown_check;
use crate::time::{FINAL_UPDATE_PAUSE, FINAL_UPDATE_TIMEOUT};

/// The number of failed final reads after which a key is skipped on that node.
const FAILURES_MAX: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl ServiceTest<'_> {
    /// Returns a check for each kind of request that did not succeed. The workload has used `clients`
    /// workers, and keys below `unused_key`.
    pub(super) fn run_final_requests(
        &self,
        clients: usize,
        unused_key: i64,
        recorder: &Arc<Recorder>,
        interrupted: &AtomicBool,
    ) -> Vec<Check> {
        let read = || self.run_final_reads(clients, recorder);
        let update = || self.run_final_update(clients, unused_key, recorder, interrupted);

        // The update goes first if it can, because its retries also wait for an election.
        let (read_error, update_error) = if self.file.capabilities().is_single_register() {
            (read(), update())
        } else {
            let update_error = update();
            (read(), update_error)
        };
        let read_check = read_error.map(|why| unknown_check("last reads", why));
        let update_check = update_error.map(|why| unknown_check("last update", why));
        read_check.into_iter().chain(update_check).collect()
    }

    /// Updates `key` through each node in turn until that succeeds. Returns an explanation if it
    /// does not.
    fn run_final_update(
        &self,
        clients: usize,
        key: i64,
        recorder: &Arc<Recorder>,
        interrupted: &AtomicBool,
    ) -> Option<String> {
        // The statistics report this. One success now would hide it.
        if !recorder.events().iter().any(is_successful_update) {
            return None;
        }

        let mut worker = recorder.worker((clients + self.file.nodes) as u64);
        let started = Instant::now();
        let mut attempt = 0;
        let mut last_error = String::new();
        while started.elapsed() < FINAL_UPDATE_TIMEOUT && !interrupted.load(Ordering::Relaxed) {
            for node in self.file.client_nodes() {
                attempt += 1;
                let invocation = self.file.capabilities().final_update(key, attempt);
                worker.invoke(invocation.f, invocation.value());
                let mut client = ServiceClient::new(self.file, self.placeholders[node].clone());
                let completion = client.invoke(&invocation);
                worker.complete(completion.clone(), Some(format!("n{}", node + 1)), None);

                match completion {
                    Completion::Ok(_) => return None,
                    Completion::Fail(error) | Completion::Info(error) => last_error = error,
                }
            }
            sleep(FINAL_UPDATE_PAUSE);
        }
        Some(format!(
            "no update succeeded in the last {FINAL_UPDATE_TIMEOUT:?}, without faults: {last_error}"
        ))
    }

    /// Reads every key through each node that serves clients, and drains queues.
    ///
    /// Returns an explanation if no node could read a key that was written, because its data may be
    /// lost.
    fn run_final_reads(&self, clients: usize, recorder: &Arc<Recorder>) -> Option<String> {
        let events = recorder.events();
        let key = |event: &Event| as_int(event.value.as_pair()?.0);
        let keys: BTreeSet<i64> = events.iter().filter_map(key).collect();
        let updates =
            events.iter().filter(|event| event.event_type == EventType::Ok && event.f != "read");
        let mut unread: BTreeMap<i64, String> =
            updates.filter_map(key).map(|key| (key, String::new())).collect();

        for (number, node) in (clients as u64..).zip(self.file.client_nodes()) {
            let placeholders = &self.placeholders[node];
            let mut client = ServiceClient::new(self.file, placeholders.clone());
            let mut worker = recorder.worker(number);
            for key in &keys {
                let invocation = self.file.capabilities().final_read(*key);
                let mut failures = 0;
                // Bound the loop, because a faulty queue may never become empty.
                for _ in 0..=events.len() {
                    worker.invoke(invocation.f, invocation.value());
                    let completion = client.invoke(&invocation);
                    let should_repeat = match &completion {
                        Completion::Ok(value)
                            if invocation.f == "dequeue" && *value != invocation.value() =>
                        {
                            true
                        }
                        Completion::Ok(_) => {
                            unread.remove(key);
                            false
                        }
                        Completion::Fail(error) | Completion::Info(error) => {
                            unread
                                .entry(*key)
                                .and_modify(|last_error| last_error.clone_from(error));
                            failures += 1;
                            sleep(RETRY_DELAY);
                            failures < FAILURES_MAX
                        }
                    };
                    worker.complete(completion, Some(format!("n{}", node + 1)), None);
                    if !should_repeat {
                        break;
                    }
                }
            }
        }

        let (key, error) = unread.pop_first()?;
        Some(format!("the final read of key {key} failed, so its data may be lost: {error}"))
    }
}

fn is_successful_update(event: &Event) -> bool {
    event.event_type == EventType::Ok && !matches!(event.f.as_str(), "read" | "dequeue")
}
