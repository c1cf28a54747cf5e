//! Tests that waiters get their share, wherever they are and whatever their guards ask for.

use std::time::Duration;

use futures_util::future::join_all;
use sixbells::runtime::{AsyncRuntime, Instant, TokioRuntime};

use super::{AppHandle, HOUR, Service, sleep_ms};

type Now = <TokioRuntime as AsyncRuntime>::Instant;

/// Repeats `attempt` for ten seconds, and returns how often it has succeeded.
async fn successes(attempt: impl AsyncFn() -> bool) -> u64 {
    let started = Now::now();
    let mut count = 0;
    while started.elapsed() < Duration::from_secs(10) {
        count += u64::from(attempt().await);
    }
    count
}

async fn hold_and_release(app: &AppHandle, lock: &str) {
    sleep_ms(20).await;
    app.release(lock).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn distant_contender_gets_an_even_share() {
    let service = Service::start().await;
    let apps = [45, 0, 0].map(|ms| service.distant_client(Duration::from_millis(ms)));
    let grants = join_all(apps.iter().map(|app| {
        successes(async || {
            let is_granted = app.acquire(1, "a").wait(HOUR).await.unwrap();
            if is_granted {
                sleep_ms(100).await;
                app.release("a").await.unwrap();
            }
            is_granted
        })
    }))
    .await;
    assert!(grants[0] > 10 && grants[0] + 2 >= grants[1].max(grants[2]), "{grants:?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn guards_that_share_a_line_cost_one_command_per_grant() {
    let service = Service::start().await;
    let app = &service.client_of(1);
    let grants = join_all((1..=30).map(|holder| {
        successes(async move || {
            let turn = app.acquire_for(holder, "a").turn().await.unwrap();
            assert_eq!(turn.send().await, Ok(true));
            hold_and_release(app, "a").await;
            true
        })
    }))
    .await;

    let (least, most) = (grants.iter().min().unwrap(), grants.iter().max().unwrap());
    assert!(*least > 5 && most - least <= 1, "{grants:?}");
    assert_eq!(app.takes().await, Ok(grants.iter().sum()));
}

#[tokio::test(start_paused = true)]
async fn lines_with_different_keys_are_independent() {
    let service = Service::start().await;
    let app = service.client_of(1);
    assert_eq!(app.acquire_for(1, "a").await, Ok(true));

    let other = async {
        sleep_ms(100).await;
        app.acquire_for(3, "b").turn().await?.send().await
    };
    tokio::select! {
        turn = app.acquire_for(2, "a").turn() => panic!("{turn:?} for a held lock"),
        other = other => assert_eq!(other, Ok(true)),
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn small_requests_do_not_starve_a_large_one_in_their_line() {
    let service = Service::start().await;
    let app = &service.client_of(2);
    app.put(5).await.unwrap();
    let grants = join_all([1, 1, 1, 1, 1, 1, 5].map(|jobs| {
        successes(async move || {
            assert_eq!(app.take_batch(jobs).turn().await.unwrap().send().await, Ok(true));
            sleep_ms(50).await;
            app.put(jobs).await.unwrap();
            true
        })
    }))
    .await;
    assert!(grants[6] > 10 && grants[6] * 2 >= grants[0], "{grants:?}");
}
