//! Tests that a rewind yields a state that the cluster had, or fails.

use std::{assert_matches, fs};

use sixbells::{Config, LogEngine, StartError, StateMachine, offline};
use tempfile::TempDir;

use super::{
    Forgetful, HAS_EDITED_RULE, HOUR_MS, Leases, PANICS, Production, Seen, assert_fails,
    assert_unverified, edit_log, index_of, logged_commands, purge_through, rewind, try_rewind,
};
use crate::support::{Cluster, Hosts, real_time, sleep_secs};

#[tokio::test(start_paused = true)]
async fn rewind_cuts_inside_a_batch_and_fires_no_later_timer() {
    let mut production = Production::start("sixbells").await;
    let writes = production.cluster.node(1).handle().write_many([(1, 0), (2, 0), (3, 0)]);
    let mut history = Vec::from_iter(writes.await.into_iter().map(Result::unwrap));
    assert_eq!(index_of(history[1].position), index_of(history[2].position));
    history.push(production.write(4).await);
    production.stop().await;

    let copy = production.copy(2);
    for seen in history {
        assert_eq!(rewind::<1>(&copy, seen.position, None).unwrap(), seen.state);
    }
}

#[tokio::test(start_paused = true)]
async fn restored_rewind_remembers_only_the_earlier_keys() {
    let mut production = Production::start("sixbells").await;
    let client = production.cluster.client::<Leases>();
    let kept = client.write_once_checked("kept", (1, HOUR_MS)).await.unwrap();
    let undone = client.write_once_checked("undone", (2, HOUR_MS)).await.unwrap();
    production.stop().await;

    let file = production.dir.path().join("rewound");
    offline::rewind::<Leases>(production.copy(3), undone.position, None, &file).unwrap();
    let mut restored = Cluster::<Leases>::on(Hosts::new(3, Config::default()));
    for id in 1..=3 {
        restored.start_with(id, restored.builder(id).restore(&file)).await.unwrap();
    }

    let client = restored.client::<Leases>();
    assert_eq!(client.write_once_checked("kept", (1, HOUR_MS)).await.unwrap(), kept);
    let again = client.write_once_checked("undone", (2, HOUR_MS)).await.unwrap();
    assert!(again.position > undone.position);
    assert_eq!(again.state, undone.state);
}

#[tokio::test(start_paused = true)]
async fn base_must_connect_to_the_log() {
    let mut production = Production::start("sixbells").await;
    production.write(1).await;
    let too_old = production.backup(1, "too old").await;
    let last = production.write(2).await;
    let base = production.backup(1, "base").await;
    let Seen { position, state } = production.write(3).await;
    let too_new = production.backup(1, "too new").await;
    production.stop().await;

    let copy = production.copy(1);
    let [rewound, saved] = ["rewound", "saved"].map(|name| production.dir.path().join(name));
    offline::rewind::<Leases>(&copy, last.position, Some(&too_old), &rewound).unwrap();
    offline::save(offline::load::<Leases>(&base).unwrap(), &saved).unwrap();
    purge_through(&copy, index_of(last.position));

    assert_fails(rewind::<1>(&copy, position, None), "snapshot already includes the command");
    assert_fails(rewind::<1>(&copy, position, Some(&too_old)), "Use a later backup");
    assert_fails(rewind::<1>(&copy, position, Some(&too_old)), "The log reaches back");
    assert_fails(rewind::<1>(&copy, last.position, None), "`log_keep_bytes`");
    assert_fails(rewind::<1>(&copy, position, Some(&too_new)), "Use an earlier backup");
    assert_fails(rewind::<1>(&copy, position, Some(&rewound)), "written offline");
    assert_fails(rewind::<1>(&copy, position, Some(&saved)), "written offline");
    assert_fails(offline::rewind::<Leases>(&copy, position, Some(&base), &base), "already exists");
    assert_eq!(rewind::<1>(&copy, position, Some(&base)).unwrap(), state);
}

#[tokio::test(start_paused = true)]
async fn base_of_another_cluster_is_refused() {
    let mut production = Production::start("sixbells").await;
    for key in 0..5 {
        production.write(key).await;
    }
    let position = production.write(5).await.position;
    production.stop().await;
    let copy = production.copy(1);

    for (name, cause) in [("staging", "\"staging\""), ("sixbells", "with the same name")] {
        let other = Production::start(name).await;
        sleep_secs(1).await;
        other.write(0).await;
        assert_fails(rewind::<1>(&copy, position, Some(&other.backup(1, "base").await)), cause);
    }
}

/// The log has no entry of the base left to compare, and no record could expose the difference.
#[tokio::test(start_paused = true)]
async fn foreign_base_is_refused_even_if_it_ends_at_the_purge_point() {
    let other = Production::start("sixbells").await;
    other.write(9).await;
    let foreign = other.backup(1, "base").await;

    let mut production = Production::start("sixbells").await;
    production.write(1).await;
    let base = production.backup(1, "base").await;
    let Seen { position, state } = production.write(2).await;
    production.stop().await;

    let [last, foreign_last] =
        [&base, &foreign].map(|file| offline::summarize(file, &|_, _| {}).unwrap().backup.last);
    assert_eq!(last, foreign_last);
    let copy = production.copy(1);
    purge_through(&copy, last.index);
    assert_eq!(rewind::<1>(&copy, position, Some(&base)).unwrap(), state);

    fs::remove_file(copy.path().join("state-hash")).unwrap();
    assert_fails(rewind::<1>(&copy, position, Some(&foreign)), "with the same name");
}

#[tokio::test(start_paused = true)]
async fn base_needs_neither_the_snapshot_nor_the_tables() {
    let mut production = Production::start("sixbells").await;
    production.write(1).await;
    let base = production.backup(1, "base").await;
    let Seen { position, state } = production.write(2).await;
    production.stop().await;

    let copy = production.copy(1);
    fs::write(copy.path().join("tables"), [1; 9_000]).unwrap();
    assert_fails(rewind::<1>(&copy, position, None), "copy the directory again");
    assert_eq!(rewind::<1>(&copy, position, Some(&base)).unwrap(), state);
}

#[tokio::test(start_paused = true)]
async fn position_of_a_retry_is_refused() {
    let mut production = Production::start("sixbells").await;
    let client = production.cluster.client::<Leases>();
    let original = client.write_once_checked("job-7", (1, HOUR_MS)).await.unwrap();
    client.write_once_checked("job-7", (1, HOUR_MS)).await.unwrap();
    production.write(2).await;
    production.stop().await;

    let copy = production.copy(1);
    let [first, retry, unkeyed] = &logged_commands(copy.path()).unwrap()[..] else { panic!() };
    assert_eq!(first.key.as_deref(), Some(&b"job-7"[..]));
    assert_eq!((&retry.key, &unkeyed.key), (&first.key, &None));
    assert_eq!(rewind::<1>(&copy, first.position, None).unwrap(), original.state);
    assert_fails(rewind::<1>(&copy, retry.position, None), "it is a retry");
}

#[tokio::test(start_paused = true)]
async fn edited_rule_is_refused_until_the_record_is_deleted() {
    let mut production = Production::start("sixbells").await;
    let base = production.backup(1, "base").await;
    production.cluster.node(1).handle().write((1, 0)).await.unwrap();
    let position = production.write(2).await.position;
    production.stop().await;
    let copy = production.copy(2);

    HAS_EDITED_RULE.set(true);
    for base in [None, Some(&*base)] {
        assert_fails(rewind::<1>(&copy, position, base), "in the field `ticks`");
        assert_fails(rewind::<1>(&copy, position, base), "delete `state-hash` from the copy");
    }

    fs::remove_file(copy.path().join("state-hash")).unwrap();
    let file = production.dir.path().join("rewound");
    let backup = offline::rewind::<Leases>(&copy, position, None, file).unwrap();
    assert!(backup.to_string().contains("unverified because the copy has no"), "{backup}");
}

#[tokio::test(start_paused = true)]
async fn record_must_lie_between_the_command_and_the_end_of_the_log() {
    let mut production = Production::start("sixbells").await;
    let first = production.write(1).await;
    production.stop().await;
    let early_copy = production.copy(1);

    let mut production = production.deploy::<Leases>().await;
    let second = production.write(2).await;
    production.stop().await;
    let late_copy = production.copy(1);

    let [early, late] = [&early_copy, &late_copy].map(|copy| copy.path().join("state-hash"));
    let [early_record, late_record] = [&early, &late].map(|file| fs::read(file).unwrap());
    fs::write(&early, &late_record).unwrap();
    fs::write(&late, early_record).unwrap();

    let rewound = try_rewind::<Leases>(&late_copy, second.position, None);
    assert_eq!(assert_unverified(rewound, "precedes the command").query(()), second.state);
    let rewound = try_rewind::<Leases>(&early_copy, first.position, None);
    assert_eq!(assert_unverified(rewound, "log does not reach").query(()), first.state);
    assert_eq!(fs::read(early).unwrap(), late_record);
}

#[tokio::test(start_paused = true)]
async fn rewind_fails_unless_it_can_reproduce_the_state() {
    let mut production = Production::start("sixbells").await;
    let first = production.write(1).await.position;
    let position = production.write(2).await.position;
    production.stop().await;
    let copy = production.copy(1);

    let rounded_up = position | 0xfff;
    for wrong in [0, rounded_up, u64::MAX] {
        assert_fails(rewind::<1>(&copy, wrong, None), "no command at position");
    }
    assert_fails(rewind::<0>(&copy, position, None), "application version 1");
    assert_fails(rewind::<2>(&copy, position, None), "ran under application version 1");

    PANICS.set(true);
    assert_fails(rewind::<1>(&copy, position, None), "panicked: a bug");
    PANICS.set(false);

    edit_log(&copy, index_of(first), |log, id| log.save_committed(id));
    fs::remove_file(copy.path().join("state-hash")).unwrap();
    assert_fails(rewind::<1>(&copy, position, None), "not known to be committed");
}

/// A node logs its commit index only with the next entry, which an idle cluster never writes.
#[tokio::test(start_paused = true)]
async fn state_hash_proves_that_the_last_write_is_committed() {
    let mut production = Production::start("sixbells").await;
    let first = production.write(1).await;
    production.stop().await;
    let early_copy = production.copy(1);

    let mut production = production.deploy::<Leases>().await;
    let last = production.write(2).await;
    production.stop().await;
    let late_copy = production.copy(1);

    for (copy, seen) in [(&early_copy, &first), (&late_copy, &last)] {
        edit_log(copy, index_of(seen.position) - 1, |log, id| log.save_committed(id));
        assert_eq!(rewind::<1>(copy, seen.position, None).unwrap(), seen.state);
    }

    // A hash proves nothing if it precedes the command, or if the log lacks its entry.
    let [early, late] = [&early_copy, &late_copy].map(|copy| copy.path().join("state-hash"));
    let [early_record, late_record] = [&early, &late].map(|file| fs::read(file).unwrap());
    fs::write(early, late_record).unwrap();
    fs::write(late, early_record).unwrap();
    assert_fails(rewind::<1>(&late_copy, last.position, None), "not known to be committed");
    assert_fails(rewind::<1>(&early_copy, first.position, None), "not known to be committed");
}

#[tokio::test(start_paused = true)]
async fn another_build_may_neither_drop_fields_of_the_base_nor_fire_timers() {
    let mut production = Production::start("sixbells").await;
    production.cluster.node(1).handle().write((1, 5_000)).await.unwrap();
    let base = production.backup(1, "base").await;
    sleep_secs(6).await;
    let position = production.write(2).await.position;
    production.stop().await;
    let copy = production.copy(1);

    let file = production.dir.path().join("rewound");
    assert_fails(
        offline::rewind::<Forgetful>(&copy, position, Some(&base), file),
        "Forgetful.expiry",
    );
    assert_fails(rewind::<2>(&copy, position, Some(&base)), "ran under application version 1");
}

#[tokio::test]
async fn sled_directory_is_rewound_only_once_its_node_has_stopped() {
    let dir = TempDir::new().unwrap();
    let builder = real_time::single_node::<Leases>(&dir).log_engine(LogEngine::Sled);
    let node = builder.start().await.unwrap();
    node.handle().write((1, HOUR_MS)).await.unwrap();
    let Seen { position, state } = node.handle().write((2, HOUR_MS)).await.unwrap();

    assert_matches!(rewind::<1>(&dir, position, None), Err(StartError::Locked(_)));
    node.shutdown().await;
    assert_eq!(rewind::<1>(&dir, position, None).unwrap(), state);
    assert_fails(logged_commands(dir.path()), "sled log engine");
}
