//! Tracks the age of the file's readers.
//!
//! redb reuses no page, of any table, that is freed while an older read transaction is open. The
//! live state gets new readers from each checkpoint. A stuck call, a slow query or a clone that the
//! application keeps does not, so the file grows for as long as it lasts.

use std::sync::{Arc, Weak};

use super::TableStore;

/// A reader is not overdue before this many checkpoints. The node's own readers last two or three.
const OVERDUE_CHECKPOINTS_MIN: u64 = 8;

/// A reader is not overdue before this many bytes are written, however small the file is.
const OVERDUE_BYTES_MIN: u64 = 2 << 20;

/// The state of the file after one checkpoint. The readers of that checkpoint keep it alive.
#[derive(Debug, Default)]
pub(super) struct Epoch {
    checkpoint_count: u64,
    written_bytes: u64,
    file_bytes: u64,
}

impl Epoch {
    /// Whether a reader of this epoch may have cost half of the file's space by `now`.
    ///
    /// This counts writes instead of growth, because the file never shrinks. Otherwise each new
    /// reader could double the file again.
    fn is_overdue(&self, now: &Epoch) -> bool {
        now.checkpoint_count - self.checkpoint_count >= OVERDUE_CHECKPOINTS_MIN
            && now.written_bytes - self.written_bytes >= OVERDUE_BYTES_MIN.max(now.file_bytes / 2)
    }
}

/// The latest epoch, and the earlier ones that may still have readers, oldest first.
#[derive(Default)]
pub(super) struct Epochs {
    pub(super) latest: Arc<Epoch>,
    earlier: Vec<Weak<Epoch>>,
}

impl Epochs {
    pub(super) fn new(file_bytes: u64) -> Self {
        Self { latest: Arc::new(Epoch { file_bytes, ..Epoch::default() }), earlier: Vec::new() }
    }
}

impl TableStore {
    /// Starts the epoch of a checkpoint that has just been committed.
    pub(super) fn start_epoch(&self) {
        let file_bytes = self.file.usage().allocated_bytes;
        let written_bytes = self.file.written_bytes();

        let Epochs { latest, earlier } = &mut *self.epochs.lock();
        earlier.retain(|epoch| epoch.strong_count() > 0);
        earlier.push(Arc::downgrade(latest));
        let checkpoint_count = latest.checkpoint_count + 1;
        *latest = Arc::new(Epoch { checkpoint_count, written_bytes, file_bytes });
    }

    pub(super) fn is_overdue(&self, epoch: &Epoch) -> bool {
        epoch.is_overdue(&self.epochs.lock().latest)
    }

    /// Whether the file has doubled in size while an overdue reader has been open.
    pub(crate) fn has_doubled_under_reader(&self) -> bool {
        let Epochs { latest, earlier } = &*self.epochs.lock();
        let Some(oldest) = earlier.iter().find_map(Weak::upgrade) else { return false };
        oldest.is_overdue(latest) && latest.file_bytes > 2 * oldest.file_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_is_overdue_after_several_checkpoints_have_rewritten_half_of_the_file() {
        let is_overdue = |checkpoint_count, written_mib: u64, file_mib: u64| {
            let written_bytes = written_mib << 20;
            let now = Epoch { checkpoint_count, written_bytes, file_bytes: file_mib << 20 };
            Epoch::default().is_overdue(&now)
        };
        assert!(is_overdue(8, 50, 100));
        assert!(!is_overdue(8, 49, 100));
        assert!(!is_overdue(2, 100, 100), "a bulk load");
        assert!(!is_overdue(100, 1, 1), "a tiny file");
    }
}
