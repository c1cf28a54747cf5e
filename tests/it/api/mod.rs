//! Tests the API that applications use: nodes, handles and clients.

mod clients;
mod definite_errors;
mod embedding;
mod failover;
mod feeds;
mod guest;
mod http;
mod json_oracle;
mod key_eviction;
mod leader_tasks;
mod load_balancer;
mod memory_cluster;
mod service_errors;
mod session_expiry;
mod sessions;
mod sharding;
mod stale_reads;
mod traces;
mod waiting;
mod watch;
