//! Integration tests that need the `tls` feature. They are a separate binary so that the other
//! integration tests need not be compiled a second time with that feature.

mod access;
// The feature adds the decoders of certificates and secrets to this test.
#[path = "../it/bad_input/fuzz_corpus.rs"]
mod fuzz_corpus;
mod rotation;
mod secret;
mod startup;
mod waiting;

#[expect(dead_code, reason = "shared with tests/it")]
#[path = "../it/support"]
mod support {
    mod ledger;
    pub(crate) mod real_time;
    mod tcp_cluster;
    mod wait;

    pub(crate) use self::{ledger::*, real_time::free_ports, tcp_cluster::*, wait::*};
}
