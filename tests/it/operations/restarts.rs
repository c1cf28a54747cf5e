//! Tests that regular restarts do not defeat the limits on the log.

use sixbells::Config;

use crate::support::{Command, Ledger, real_time};

/// Each run ends with a snapshot, as with a table, and writes less than a quarter of the limit.
#[tokio::test]
async fn log_is_purged_although_no_run_reaches_the_byte_limit() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { log_keep_bytes: 8_000, ..real_time::config() };
    for _ in 0..40 {
        let builder = real_time::single_node::<Ledger>(dir.path()).config(config.clone());
        let node = builder.start().await.unwrap();
        for _ in 0..10 {
            node.handle().write(Command::Add(0, 1)).await.unwrap();
        }
        node.snapshot().await.unwrap();

        let purged = node.status().purged;
        node.shutdown().await;
        if purged.is_some_and(|purged| purged.index > 10) {
            return;
        }
    }
    panic!("the log was never purged");
}
