//! Tests the reader behind `sixbells log`.

use std::{assert_matches, fs};

use sixbells::{LogEngine, StartError, offline::LogReader, storage::open_log};

use super::{
    Production, assert_fails, edit_log, fixtures, index_of, logged_commands, purge_through, unpack,
};

#[tokio::test(start_paused = true)]
async fn purged_and_truncated_commands_are_omitted() {
    let mut production = Production::start("sixbells").await;
    let mut positions = Vec::new();
    for key in 0..4 {
        positions.push(production.write(key).await.position);
    }
    production.stop().await;

    let copy = production.copy(1);
    purge_through(&copy, index_of(positions[0]));
    edit_log(&copy, index_of(positions[1]), |log, id| log.save_committed(id));
    edit_log(&copy, index_of(positions[2]), |log, id| log.truncate_after(Some(id), Box::new(drop)));

    let commands = logged_commands(copy.path()).unwrap();
    let listed = Vec::from_iter(commands.iter().map(|it| (it.position, it.is_committed)));
    assert_eq!(listed, [(positions[1], true), (positions[2], false)]);
    assert_eq!(commands[0].arguments.as_deref(), Some("[1,3600000]"));
}

#[tokio::test(start_paused = true)]
async fn only_a_stopped_node_is_reported_as_damaged() {
    let mut production = Production::start("sixbells").await;
    production.write(1).await;
    production.stop().await;
    let copy = production.copy(1);
    let running = open_log(LogEngine::Wal, copy.path()).unwrap();
    let mut reader = LogReader::open(copy.path()).unwrap();

    // A node that reuses a purged segment overwrites it with zeros.
    let segments = fs::read_dir(copy.path().join("wal/log")).unwrap();
    let segment = segments.map(|entry| entry.unwrap().path()).min().unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[..300].fill(0);
    fs::write(segment, bytes).unwrap();

    assert_fails(reader.next_commands(), "a running node may be changing the log");
    assert_fails(logged_commands(copy.path()), "a running node may be changing the log");
    drop(running);
    assert_matches!(logged_commands(copy.path()), Err(StartError::Damaged(_)));
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn logs_of_every_release_are_listed() {
    for archive in fixtures("strong-wal.tar.gz") {
        println!("{}", archive.display());
        let commands = logged_commands(unpack(&archive).path()).unwrap();
        let last = commands.last().unwrap();

        if archive.ends_with("bff0375/strong-wal.tar.gz") {
            assert_eq!(
                (last.time, &last.arguments),
                (None, &None),
                "bincode, without cluster time"
            );
        } else if !archive.ends_with("0e5f221/strong-wal.tar.gz") {
            assert_eq!(last.method.as_deref(), Some("take"));
            assert_eq!(last.arguments.as_deref(), Some(r#"["item 5",2]"#));
        }
    }
}
