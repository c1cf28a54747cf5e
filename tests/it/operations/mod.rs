//! Tests what operators rely on: the admin server, diagnostics, logs and deployment files.

pub(crate) mod admin;
mod aging;
mod config_docs;
mod deploy;
mod deploy_logging;
#[cfg(unix)]
mod descriptors;
mod diagnostics;
mod log_volume;
mod loopback;
mod production;
mod restarts;
mod slow_admin_ops;
mod task_panics;
