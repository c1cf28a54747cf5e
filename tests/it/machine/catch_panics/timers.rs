//! Tests that a `tick` that fails only pauses the timers.

use super::*;

const READS_TIME: &str = "reads the cluster time";

async fn pause_timers(cluster: &Cluster<List>) {
    cluster.at(1).write(Command::PanicInTick(1)).await.unwrap();
    let is_paused = || cluster.node(1).metrics().contains("sixbells_timers_paused 1");
    eventually("timers are paused", is_paused).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_panic_in_tick_pauses_timers_under_every_leader_until_a_repair() {
    // With 0, the timer is already due at the time of the last entry.
    for secs in [0, 1] {
        let cluster = Cluster::catching_panics().await;
        cluster.at(1).write(Command::PanicInTick(secs)).await.unwrap();
        for id in [1, 2] {
            lead_with(cluster.node(id)).await;
            sleep_secs(2).await;
            cluster.at(3).write(Push(1 + id)).await.unwrap();
            for handle in [cluster.at(3), cluster.client().into()] {
                assert_overloaded(handle.write(Command::ReadTime).await, READS_TIME);
            }

            let why = cluster.node(3).why().await;
            assert_eq!(why.findings[0].cause, Cause::TimersPaused, "{why}");
            assert!(why.findings[0].summary.contains("`tick`"), "{why}");
            assert!(!why.to_string().contains("private"), "{why}");
            assert!(cluster.node(id).metrics().contains("sixbells_timers_paused 1"));
        }

        cluster.at(1).write(Push(REPAIRS_TICK)).await.unwrap();
        sleep_secs(11).await;
        cluster.assert_all_have(&[1, 2, 3, REPAIRS_TICK, FIRED]).await;
        assert_eq!(cluster.node(3).why().await.findings.len(), 0);
        assert!(cluster.node(2).metrics().contains("sixbells_timers_paused 0"));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn time_resumes_once_a_guarded_fix_is_active() {
    let mut cluster = Cluster::catching_panics().await;
    cluster.at(1).write(Command::PanicInTick(1)).await.unwrap();

    let mut fixed = Vec::new();
    for id in 1..=3 {
        sleep_secs(5).await;
        fixed.push(cluster.deploy::<GUARDED_FIX>(id).await);
        lead_with(&fixed[0]).await;
    }

    sleep_secs(10).await;
    for node in &fixed {
        assert_eq!(items(node).await, [1, FIRED]);
    }
}

#[tokio::test(start_paused = true)]
async fn no_command_is_blamed_if_tick_makes_due_panic() {
    let cluster = Cluster::catching_panics().await;
    cluster.at(1).write(Push(TICK_BREAKS_DUE)).await.unwrap();
    cluster.at(1).write(Command::PanicInTick(0)).await.unwrap();
    cluster.at(1).write(Push(2)).await.unwrap();
    sleep_secs(5).await;
    cluster.assert_all_have(&[1, TICK_BREAKS_DUE, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_the_setting_fires_the_timer_that_panics() {
    let mut cluster = Cluster::catching_panics().await;
    cluster.restart_without_trials(2).await;
    lead_with(cluster.node(1)).await;
    cluster.at(1).write(Command::PanicInTick(0)).await.unwrap();

    drop(cluster.node(1).transfer_leadership(2).await);
    assert!(cluster.node(2).stopped().await.contains("`tick`"));
}

#[tokio::test(start_paused = true)]
async fn only_the_commands_of_an_entry_that_read_the_time_are_refused() {
    let cluster = Cluster::catching_panics().await;
    pause_timers(&cluster).await;

    let leader = cluster.at(1);
    let commands = (2..10).flat_map(|item| [Command::ReadTime, Push(item)]);
    let results = join_all(commands.map(|command| leader.write(command))).await;
    for pair in results.chunks(2) {
        assert_overloaded(pair[0].clone(), READS_TIME);
    }
    assert_panicked(leader.write(Command::ReadTimeOnThread).await);

    cluster.assert_all_have(&Vec::from_iter(1..10)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn an_endless_tick_pauses_writes_once_per_voter() {
    let cluster = Cluster::catching_panics().await;
    cluster.at(1).write(Push(HANGS_TICK)).await.unwrap();
    cluster.at(1).write(Command::PanicInTick(1)).await.unwrap();

    let paused: Duration = cluster.write_pauses().await.iter().sum();
    assert!(
        paused < 3 * (Config::default().request_timeout + Duration::from_secs(1)),
        "{paused:?}"
    );
    let why = cluster.node(3).why().await;
    assert!(why.findings[0].summary.contains("has not returned"), "{why}");
    assert_overloaded(cluster.at(3).write(Command::ReadTime).await, READS_TIME);

    cluster.at(3).write(Command::CancelTimer).await.unwrap();
    cluster.at(3).write(Command::ReadTime).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_key_from_the_pause_keeps_its_time_under_another_leader() {
    let config = Config { keys_max: 2, keys_time: Duration::from_secs(20), ..Config::default() };
    let cluster = Cluster::catching_panics_on(Hosts::new(3, config)).await;
    pause_timers(&cluster).await;
    sleep_secs(30).await;
    cluster.at(1).write_once_checked("paused", Push(2)).await.unwrap();
    cluster.at(1).write(Command::CancelTimer).await.unwrap();

    lead_with(cluster.node(2)).await;
    for item in 3..7 {
        cluster.at(2).write_once_checked(item.to_string(), Push(item)).await.unwrap();
    }
    cluster.at(2).write_once_checked("paused", Push(2)).await.unwrap();
    cluster.assert_all_have(&[1, 2, 3, 4, 5, 6]).await;

    // The key still expires.
    sleep_secs(21).await;
    cluster.at(2).write_once_checked("later", Push(7)).await.unwrap();
    cluster.at(2).write_once_checked("paused", Push(2)).await.unwrap();
    cluster.assert_all_have(&[1, 2, 3, 4, 5, 6, 7, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn no_command_is_logged_untried_while_timers_are_paused() {
    let cluster = Cluster::catching_panics().await;
    pause_timers(&cluster).await;
    cluster.at(1).write(Command::Set(Some(Quirk::Undecodable))).await.unwrap();
    // The next attempt at `tick` spoils the last copy.
    sleep_secs(15).await;

    let error = cluster.at(1).write(Command::ReadTime).await.unwrap_err();
    assert!(error.is_definite() && error.to_string().contains("timers are paused"), "{error}");
    cluster.assert_all_have(&[1]).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn a_tick_that_is_slow_to_panic_leaves_most_of_the_time_to_writes() {
    let cluster = Cluster::catching_panics().await;
    cluster.at(1).write(Push(TICK_PANICS_SLOWLY)).await.unwrap();
    cluster.at(1).write(Command::PanicInTick(1)).await.unwrap();

    let pauses = cluster.write_pauses().await;
    assert_eq!(pauses.len(), 2, "{pauses:?}");
}

#[tokio::test(start_paused = true)]
async fn a_key_that_arrives_with_the_repair_keeps_its_time() {
    let config = Config { keys_max: 2, keys_time: Duration::from_secs(5), ..Config::default() };
    let cluster = Cluster::catching_panics_on(Hosts::new(3, config)).await;
    pause_timers(&cluster).await;
    sleep_secs(8).await;

    // These are admitted while the entry of the repair is being tried, and are logged after it.
    let leader = cluster.at(1);
    set_apply_cost_hook(Some(|_| Duration::from_millis(100)));
    let later = (3..7).map(async |item| {
        TokioRuntime::sleep(Duration::from_millis(50)).await;
        leader.write_once_checked(item.to_string(), Counted(item + 10)).await.unwrap();
    });
    let repair = leader.write_once_checked("repair", Command::CancelTimer);
    let (result, _) = join(repair, join_all(later)).await;
    result.unwrap();
    set_apply_cost_hook(None);

    let error = leader.write_once_checked("repair", Push(2)).await.unwrap_err();
    assert_refused(&error, ErrorCode::KeyReused);
}
