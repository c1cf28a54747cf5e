//! Accepts the variable names of this example's earlier versions.
//!
//! Omit this file from a new service, in which a name such as `ADMIN` may mean something else.

use std::{env, fs, os::unix::process::CommandExt, process::Command};

use anyhow::Context;

use crate::env_var;

/// Each of these overrides the variable of the same name with a `SIXBELLS_` prefix.
const RENAMED: [&str; 6] = ["DATA_DIR", "CLUSTER", "LISTEN", "ADMIN", "ADMIN_NAME", "SECRET"];

/// If an old name is in use, executes this program again with the new names. That keeps the process
/// ID, and avoids `env::set_var`, which is unsafe.
pub(crate) fn translate() -> anyhow::Result<()> {
    let mut program = Command::new(env::current_exe()?);
    if let Some(peers) = env_var("PEERS")? {
        let id = node_id()?;
        program.env_remove("PEERS").env("SIXBELLS_NODE", id.to_string());
        eprintln!("PEERS is deprecated: because it is set, SIXBELLS_NODE becomes {id}");
        if !omits(&peers, id) {
            print_translation("PEERS");
            program.env("SIXBELLS_PEERS", peers);
        }
        for (name, default) in
            [("SIXBELLS_LISTEN", "0.0.0.0:7001"), ("SIXBELLS_ADMIN", "127.0.0.1:9001")]
        {
            if env_var(name)?.is_none() {
                eprintln!("PEERS is deprecated: because it is set, {name} defaults to {default}");
                program.env(name, default);
            }
        }
    }
    for name in RENAMED {
        if let Some(value) = env_var(name)? {
            print_translation(name);
            program.env_remove(name).env(format!("SIXBELLS_{name}"), value);
        }
    }

    if program.get_envs().next().is_none() {
        return Ok(());
    }
    Err(program.exec()).context("cannot restart with the SIXBELLS_* variables; set them instead")
}

/// Bypasses the log, whose queue would be lost in `exec`. Omits the value, which may be a secret.
fn print_translation(name: &str) {
    eprintln!("{name} is deprecated: its value overrides SIXBELLS_{name}. Rename or unset {name}");
}

/// Whether `peers` is a valid list without `id`. Such a node waits for `sixbells members add`.
fn omits(peers: &str, id: u64) -> bool {
    peers.split(',').all(|peer| match peer.split_once('=') {
        Some((listed, _)) => listed.trim().parse::<u64>().is_ok_and(|listed| listed != id),
        None => false,
    })
}

/// Returns `NODE`, or else the host name's numeric suffix plus one: `bank-0` is node 1.
fn node_id() -> anyhow::Result<u64> {
    if let Some(id) = env_var("NODE")? {
        return id.parse().with_context(|| format!("NODE must be a number, but is {id:?}"));
    }

    let host = fs::read_to_string("/proc/sys/kernel/hostname").context("NODE is not set")?;
    let name = host.trim().split('.').next().unwrap_or_default();
    let number = name.rsplit_once('-').and_then(|(_, number)| number.parse::<u64>().ok());
    let id = number.and_then(|number| number.checked_add(1));
    id.with_context(|| format!("cannot derive a node ID from host name {name:?}; set NODE"))
}
