//! Harnesses and test doubles that the topics share.

mod any_node;
mod cluster;
mod deployment;
mod errors;
mod eventual_cluster;
mod faulty_disk;
pub(crate) mod fixture_machine;
mod hosts;
mod intercept;
mod ledger;
pub(crate) mod logging;
mod paused_runtime;
pub(crate) mod real_time;
mod recording_transport;
mod slow_link;
pub(crate) mod tar;
mod tcp_cluster;
pub(crate) mod till;
mod tokio_delegate;
mod wait;

pub(crate) use self::{
    any_node::*, cluster::*, deployment::*, errors::*, eventual_cluster::*, faulty_disk::*,
    hosts::*, intercept::*, ledger::*, paused_runtime::*, real_time::free_ports,
    recording_transport::*, slow_link::*, tcp_cluster::*, wait::*,
};
