//! Operator fuzzing: runs the manual's procedures in sequences that the manual does not anticipate.
//!
//! A strong-mode run can end with a random sequence of [`OperatorAction`]s. Any action may follow
//! any other, but realistic sequences are more likely. The actions are part of the plan, so a
//! failing sequence is shrunk like any other fault schedule.
//!
//! - `scenario` executes the actions, and `remediation` follows the recommendations of `sixbells
//!   why`. After a restore, `old_node` does so on a member of the old cluster.
//! - `checks` verifies the cluster after each action, and `external_client` does so from a client's
//!   view.
//! - `uniqueness` and `safety` hold the checks that need no running cluster.

mod checks;
mod external_client;
mod old_node;
mod remediation;
mod safety;
pub(crate) mod scenario;
mod uniqueness;
