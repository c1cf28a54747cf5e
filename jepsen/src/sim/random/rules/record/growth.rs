//! Limits how much one call may enlarge the state, because large states would use up the file.

use std::collections::BTreeMap;

use crate::sim::random::values::Name;

/// How much an ordinary call may enlarge the encoded state.
const GROWTH_BYTES_MAX: usize = 4_000;

/// The largest state that a call may produce by exceeding [`GROWTH_BYTES_MAX`].
const STATE_BYTES_MAX: usize = 200_000;

/// By how many calls the large ones must outnumber the small ones, to rule out chance.
const LEAD_MIN: isize = 10;

/// For each method, how many more of its calls have enlarged the state a lot than a little.
#[derive(Default)]
pub(super) struct Growth(BTreeMap<Name, isize>);

impl Growth {
    /// Whether a call that takes the encoded state from `before` to `after` bytes may be recorded.
    ///
    /// A large call is dropped if smaller arguments would do. A method that usually adds a lot, as
    /// one that creates all the seats of a show does, may be called about twice in a sequence.
    pub(super) fn admits(&mut self, method: Name, before: usize, after: usize) -> bool {
        let growth = after.saturating_sub(before);
        let lead = self.0.entry(method).or_default();
        if growth <= GROWTH_BYTES_MAX {
            *lead -= isize::from(growth > 0);
            return true;
        }
        *lead += 1;
        *lead >= LEAD_MIN && before < 2 * growth && after <= STATE_BYTES_MAX
    }
}
