//! Formats linearizability verdicts, and turns them into test assertions.
//!
//! Only a history that was proven linearizable passes, so an unknown verdict panics too. The
//! message for a violation lists the conflicting calls, one per line.

use std::fmt;

use crate::linearizable::{Verdict, Witness};
use crate::plural::counted;

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Linearizable { witness } => {
                let calls: usize = witness.orders.iter().map(|order| order.judged).sum();
                write!(out, "linearizable: found a valid order for {}", counted(calls, "operation"))
            }
            Verdict::Violation { explanation, .. } => {
                write!(out, "not linearizable: {explanation}")?;
                explanation.operations.iter().try_for_each(|call| write!(out, "\n  {call}"))
            }
            Verdict::Unknown { why } => write!(out, "not decided: {why}"),
        }
    }
}

impl Verdict {
    /// Returns the linearization that proves the history valid.
    ///
    /// # Panics
    ///
    /// Panics with an explanation if the verdict is a violation or unknown.
    #[track_caller]
    pub fn unwrap(self) -> Witness {
        match self {
            Verdict::Linearizable { witness } => witness,
            Verdict::Violation { .. } | Verdict::Unknown { .. } => panic!("{self}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;
    use crate::Explanation;
    use crate::linearizable::Method;

    #[test]
    fn unwrap_panics_unless_linearizable() {
        let explanation = Explanation {
            key: Some("7".to_owned()),
            sentence: "because".to_owned(),
            operations: vec!["one".to_owned(), "another".to_owned()],
            culprits: vec![0, 1],
        };
        let violation = Verdict::Violation { explanation, method: Method::Search };
        let unknown = Verdict::Unknown { why: "too hard".to_owned() };
        let cases = [
            (violation, "not linearizable: key 7: because\n  one\n  another"),
            (unknown, "not decided: too hard"),
        ];
        for (verdict, message) in cases {
            let panic = catch_unwind(|| verdict.unwrap()).unwrap_err();
            assert_eq!(*panic.downcast::<String>().unwrap(), message);
        }
        let witness = Witness::default();
        assert_eq!(Verdict::Linearizable { witness: witness.clone() }.unwrap(), witness);
    }
}
