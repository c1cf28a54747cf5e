//! Compares the linearizability algorithms with brute-force oracles on random histories.

mod differential;
mod key_value_differential;
mod ties_differential;
