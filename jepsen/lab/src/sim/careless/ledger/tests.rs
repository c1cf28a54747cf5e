//! Tests of what the ledger expects after a power failure.

use sixbells_jepsen::internal::world::{Settings, World};

use super::*;

/// Lets a node with a backup receive a snapshot, and restart before it has warned of that backup.
/// Returns whether the ledger then expects the warning.
fn expects_warning_after_restart(is_snapshot_durable: bool) -> bool {
    let (result, _) = World::run(Settings::default(), async move {
        let backup = Some(Backup::new(1, vec![Vec::new()]).unwrap());
        let settings = NodeSettings { backup, ..NodeSettings::new(&[1, 2, 3]) };
        let ledger = SharedLedger::new(SimNetwork::default());
        let mut ledger = ledger.lock();

        ledger.on_start((3, 0), 7, false, &settings);
        ledger.on_log_opened(3, None);
        ledger.on_data(3, LogId { term: 1, index: 9 }, None);

        ledger.on_start((3, 0), 7, is_snapshot_durable, &settings);
        ledger.on_log_opened(3, None);
        ledger.has_unused_backup(3)
    });
    result.unwrap()
}

#[test]
fn backup_is_unused_only_if_the_received_snapshot_survives() {
    assert!(expects_warning_after_restart(true));
    assert!(!expects_warning_after_restart(false));
}
