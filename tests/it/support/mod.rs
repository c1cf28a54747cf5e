//! Harnesses and test doubles that the topics share.

pub(crate) mod cluster;
pub(crate) mod deployment;
pub(crate) mod eventual_cluster;
pub(crate) mod faulty_disk;
pub(crate) mod fixture_machine;
pub(crate) mod hosts;
pub(crate) mod logging;
pub(crate) mod real_time;
pub(crate) mod recording_transport;
pub(crate) mod slow_link;
pub(crate) mod tokio_delegate;
