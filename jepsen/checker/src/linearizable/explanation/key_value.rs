//! The parts of an explanation that only a key with deletes, refusals or versions needs.

use super::{Anomaly, Explainer, IndexedCall, Reasoning};
use crate::collection::sort_by_u64_key;
use crate::model::AccessKind;

impl Explainer<'_> {
    /// Explains a `read` that cannot be linearized as stale, if its value and version belong
    /// together, but an earlier call had already shown a higher version. The values alone do not
    /// prove this if their writes were concurrent.
    pub(super) fn explain_old_version(
        &self,
        read: IndexedCall,
        counterexample: &[IndexedCall],
    ) -> Option<Reasoning> {
        let access = self.history.value_access(read.history_index)?;
        if access.kind != AccessKind::Get {
            return None;
        }
        let value = access.effect.observes?;
        let version = access.returned_version?;
        let writer = self.sole_writer(read)?;

        // If another call has this value at another version, the version is at fault.
        let mut same_value = self.calls().filter(|other| {
            let effect = self.effect(*other);
            effect.writes.or(effect.observes) == Some(value)
        });
        if same_value.any(|other| self.version_after(other).is_some_and(|other| other != version)) {
            return None;
        }

        let witness = self
            .calls()
            .filter(|other| other.precedes(&read) && !other.precedes(&writer))
            .filter(|other| self.version_after(*other) > Some(version))
            .max_by_key(|other| other.call.returned)?;

        // Only a delete can lower the version. If one may have, the proof needs the other calls.
        let mut mentioned = vec![witness, read];
        let mut deletes = self.calls().filter(|other| self.is_delete(*other));
        let why = if deletes.all(|delete| delete.precedes(&witness) || read.precedes(&delete)) {
            "the key was not deleted in between"
        } else {
            mentioned.extend(counterexample);
            "no order of the other operations explains the lower version"
        };
        self.add_writers(&mut mentioned);

        let sentence = format!(
            "{}, but {} had finished with version {}, {} before that read began, and {why}",
            self.format_clause(read),
            self.format_noun(witness),
            self.version_after(witness)?,
            self.format_gap(witness.call.returned?, read.call.invoked),
        );
        let anomaly = Some(Anomaly::StaleRead);
        Some(Reasoning { subject: Some(read), anomaly, sentence, mentioned })
    }

    /// Adds the writer of each value that `calls` observed, and keeps them sorted by invocation.
    pub(super) fn add_writers(&self, calls: &mut Vec<IndexedCall>) {
        let writers: Vec<_> = calls.iter().filter_map(|call| self.sole_writer(*call)).collect();
        if writers.is_empty() {
            return;
        }
        calls.extend(writers);
        sort_by_u64_key(calls, |entry| entry.history_index.into());
        calls.dedup_by_key(|entry| entry.history_index);
        sort_by_u64_key(calls, |entry| entry.call.invoked);
    }

    /// Returns the only call that can have written the value that `observer` saw on a key.
    fn sole_writer(&self, observer: IndexedCall) -> Option<IndexedCall> {
        let value = self.history.value_access(observer.history_index)?.effect.observes?;
        let mut writers = self.writers(observer, value);
        writers.retain(|writer| !observer.precedes(writer));
        match writers[..] {
            [writer] if value != self.history.initial_value() => Some(writer),
            _ => None,
        }
    }

    /// Returns the version that the key had right after the call, if the call shows it.
    fn version_after(&self, entry: IndexedCall) -> Option<u64> {
        self.history.value_access(entry.history_index)?.version_after()
    }
}
