//! Tells a call that the state machine accepted from one that it turned down.

use std::{fmt::Debug, io::Write};

/// Whether `result` is an `Err`, `None` or `false`, perhaps inside `Ok` or a variant of the response.
///
/// This reads the start of its `Debug` form, because `None` and `()` are the same in JSON.
pub(super) fn is_refusal(result: &impl Debug) -> bool {
    let mut start = [b')'; 100];
    drop(write!(&mut start[..], "{result:?}"));

    for part in start.split_inclusive(|byte| !byte.is_ascii_alphanumeric()) {
        match part {
            b"Err(" | b"None)" | b"false)" => return true,
            [_, .., b'('] if part != b"Some(" => {}
            _ => break,
        }
    }
    false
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
}
