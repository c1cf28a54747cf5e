//! Tests how a cluster forms, and how its membership changes.

mod address_change;
mod bootstrap;
mod changes;
mod connections;
mod copies;
mod founding;
mod init;
mod join;
mod join_faults;
mod learners;
mod replicas;
