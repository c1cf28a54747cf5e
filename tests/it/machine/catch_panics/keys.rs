//! Tests that idempotency keys expire although the nodes restart more often than `keys_time`.

use super::*;

const KEY_BYTES: u64 = 128 + 200;
const KEYS_BYTES_MAX: u64 = 2 << 10;

/// Has room for six keys.
async fn start(snapshot_entries: u64) -> Cluster<List> {
    let config = Config {
        keys_max: 2,
        keys_time: Duration::from_secs(6),
        keys_bytes_max: KEYS_BYTES_MAX,
        snapshot_entries,
        ..Config::default()
    };
    Cluster::catching_panics_on(Hosts::new(3, config)).await
}

async fn write_with_key(cluster: &Cluster<List>, item: u64) -> Result<(), Error> {
    cluster.at(1).write_once_checked(format!("{item:200}"), Push(item)).await
}

/// Writes the items from 10 to 25, two after each restart of all nodes.
async fn write_between_restarts(cluster: &mut Cluster<List>) {
    for item in (10..26).step_by(2) {
        for id in 1..=3 {
            let node = cluster.deploy(id).await;
            cluster.nodes.insert(id, node);
        }
        sleep_secs(3).await;
        write_with_key(cluster, item).await.unwrap();
        write_with_key(cluster, item + 1).await.unwrap();
        assert!(cluster.status(1).idempotency_keys * KEY_BYTES <= 3 * KEYS_BYTES_MAX);
    }
}

async fn pause_and_resume_timers(cluster: &Cluster<List>) {
    cluster.at(1).write(Command::PanicInTick(0)).await.unwrap();
    cluster.at(1).write(Command::CancelTimer).await.unwrap();
    cluster.at(1).write(Command::ReadTime).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn restarts_neither_refuse_keys_nor_use_up_the_room_for_a_pause() {
    let mut cluster = start(2).await;
    write_between_restarts(&mut cluster).await;
    assert_eq!(cluster.status(1).idempotency_keys, 2 * KEYS_BYTES_MAX / KEY_BYTES);

    // After a real pause, no key is evicted, and so the limit is reached in the end.
    pause_and_resume_timers(&cluster).await;
    for item in 30..37 {
        write_with_key(&cluster, item).await.unwrap();
    }
    assert_overloaded(write_with_key(&cluster, 37).await, "keys_bytes_max");
}

/// No snapshot covers the pause, so every restart applies its entries again.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn an_old_pause_in_the_log_does_not_count_again_after_each_restart() {
    let mut cluster = start(1_000).await;
    pause_and_resume_timers(&cluster).await;
    write_between_restarts(&mut cluster).await;
    assert_eq!(cluster.status(1).idempotency_keys, 2 * KEYS_BYTES_MAX / KEY_BYTES);
}
