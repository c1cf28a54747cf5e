//! What becomes of a snapshot that was sent and found no room: it is refused for longer and longer.
//!
//! Owns [`NoRoom`]. The sender tries again every few seconds. Each try would fill the disk, which the log needs, and carry
//! gigabytes for nothing.
//!
//! Invariant: after each failure, about twice as many tries are refused before one is let through, and [`MOST`] at most.
//!
//! Does not: know how much room there is. Only a write finds that out.

/// Tries that are refused in a row: some minutes.
const MOST: u32 = 63;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct NoRoom {
    reason: String,
    /// Tries that were refused after the last one that was begun, or are to be.
    refused: u32,
    left: u32,
}

impl NoRoom {
    /// There was no room for a snapshot that was begun.
    pub(crate) fn found(&mut self, reason: String) {
        self.refused = (2 * self.refused + 1).min(MOST);
        (self.left, self.reason) = (self.refused, reason);
    }

    /// Why the next one is not begun, if it is not.
    pub(crate) fn refuses(&mut self) -> Option<&str> {
        self.left = self.left.checked_sub(1)?;
        Some(&self.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_have_an_end() {
        let mut no_room = NoRoom::default();
        let mut pauses = Vec::new();
        for _ in 0..8 {
            let refused = std::iter::from_fn(|| no_room.refuses().map(drop)).count();
            pauses.push(refused);
            no_room.found("full".into());
        }
        assert_eq!(pauses, [0, 1, 3, 7, 15, 31, 63, 63]);
    }
}
