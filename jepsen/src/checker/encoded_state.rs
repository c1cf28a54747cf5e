//! A state of the user's state machine, in the form that a linearizability search needs.
//!
//! States are compared by their snapshot encoding. This is sound because anything that the encoding
//! omits is lost on restart, so no result may depend on it. If equal states have different
//! encodings, the search is only slower.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use sixbells::StateMachine;

/// The estimated memory overhead of a state, in addition to its encoded size.
const STATE_OVERHEAD_BYTES: usize = 64;

/// A state that is compared and hashed by its encoding.
pub(super) struct EncodedState<S> {
    bytes: Rc<[u8]>,
    pub(super) machine: Rc<S>,
}

impl<S: StateMachine> EncodedState<S> {
    pub(super) fn new(machine: S) -> Self {
        Self { bytes: sixbells::encode(&machine).into(), machine: Rc::new(machine) }
    }

    /// Estimates the memory that the state uses.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len() + STATE_OVERHEAD_BYTES
    }
}

impl<S> Clone for EncodedState<S> {
    fn clone(&self) -> Self {
        Self { bytes: Rc::clone(&self.bytes), machine: Rc::clone(&self.machine) }
    }
}

impl<S> fmt::Debug for EncodedState<S> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?}", self.bytes)
    }
}

impl<S> PartialEq for EncodedState<S> {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl<S> Eq for EncodedState<S> {}

impl<S> Hash for EncodedState<S> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.bytes.hash(hasher);
    }
}
