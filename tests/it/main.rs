//! The library's stories, one a file, in one binary.

#![expect(clippy::unwrap_used, reason = "a story that meets what it did not expect ends there")]

mod admin;
mod agreement;
mod backup;
mod balancer;
mod clients;
mod cluster;
mod copies;
mod corpus;
mod crashes;
mod damage;
mod delegate;
mod deploy;
mod diagnoses;
mod duties;
mod encodings;
mod eventual;
mod eventual_client;
mod eventual_mistakes;
mod eventual_operators;
mod faults;
mod forming;
mod garbage;
mod gate;
mod growth;
mod leadership;
mod lost_disk;
mod membership;
mod misread;
mod moving;
mod one_thread;
mod real;
mod receipts;
mod recent;
mod refusals;
mod released;
mod runtime;
mod schism;
#[cfg(feature = "tls")]
mod secret;
mod sessions;
mod shop;
mod site;
mod slow_code;
mod slow_network;
mod snapshots;
mod tables;
mod tap;
mod thin;
mod tidy;
mod timers;
mod trio;
mod types;
mod upgrades;
mod watch;
