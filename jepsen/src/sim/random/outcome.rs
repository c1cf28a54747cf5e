//! Tells a call that the state machine accepted from one that it turned down.

use std::{fmt::Debug, io::Write};

/// What a result says, perhaps inside `Ok` or a variant of the response.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Outcome {
    Error,
    /// `None` or `false`.
    Negative,
    /// A list, set or map without elements.
    Empty,
    Other,
}

impl Outcome {
    /// Reads the start of the result's `Debug` form, because `None` and `()` are the same in JSON.
    pub(super) fn of(result: &impl Debug) -> Self {
        let mut start = [b')'; 100];
        drop(write!(&mut start[..], "{result:?}"));

        let mut parts = start.split_inclusive(|byte| !byte.is_ascii_alphanumeric());
        while let Some(part) = parts.next() {
            match part {
                b"Err(" => return Self::Error,
                b"None)" | b"false)" => return Self::Negative,
                b"[" | b"{" if matches!(parts.next(), Some(b"]" | b"}")) => return Self::Empty,
                [_, .., b'('] if part != b"Some(" => {}
                _ => break,
            }
        }
        Self::Other
    }
}

/// Whether `result` is an `Err`, `None` or `false`.
pub(super) fn is_refusal(result: &impl Debug) -> bool {
    matches!(Outcome::of(result), Outcome::Error | Outcome::Negative)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_outer_layers_of_a_result_count() {
        assert!(
            is_refusal(&false)
                && is_refusal(&Ok::<_, ()>(None::<u8>))
                && is_refusal(&Err::<(), _>(1))
        );
        assert!(!is_refusal(&()) && !is_refusal(&Some(false)) && !is_refusal(&(false, "Err(")));
    }

    #[test]
    fn empty_collection_is_recognized_but_is_no_refusal() {
        let empty = Ok::<_, ()>([0_u8; 0]);
        assert_eq!(Outcome::of(&empty), Outcome::Empty);
        assert_eq!(Outcome::of(&std::collections::BTreeSet::<u8>::new()), Outcome::Empty);
        assert_eq!(Outcome::of(&[empty]), Outcome::Other);
        assert_eq!(Outcome::of(&[[0_u8; 0]]), Outcome::Other);
        assert!(!is_refusal(&empty));
    }
}
