//! Tests that waiters who find no job, or who give up, cost the others nothing.

use std::time::Duration;

use futures_util::future::join_all;
use sixbells::runtime::{AsyncRuntime, Instant, TokioRuntime};

use super::{HOUR, Service, sleep_ms};

type Now = <TokioRuntime as AsyncRuntime>::Instant;

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn idle_turns_write_nothing() {
    let service = Service::start().await;
    let apps = [service.on(0), service.on(1), service.client_of(2)];
    let idle = apps.iter().map(|app| TokioRuntime::timeout(HOUR / 120, app.take().turn()));
    assert!(join_all(idle).await.iter().all(Result::is_err));
    assert_eq!(service.on(0).takes().await, Ok(0));
}

/// The timeouts end at every stage of a wait, since the jobs arrive at another pace.
#[tokio::test(start_paused = true)]
async fn timeout_around_a_turn_loses_no_job() {
    let service = Service::start().await;
    let app = service.distant_client(Duration::from_millis(5));
    let producer = async {
        for _ in 0..40 {
            service.on(0).put(1).await.unwrap();
            sleep_ms(37).await;
        }
    };
    let worker = async {
        for _ in 0..40 {
            let turn = loop {
                let limit = Duration::from_millis(20);
                if let Ok(turn) = TokioRuntime::timeout(limit, app.take().turn()).await {
                    break turn.unwrap();
                }
            };
            assert_eq!(turn.send().await, Ok(true));
        }
    };

    assert!(
        TokioRuntime::timeout(HOUR / 60, async { tokio::join!(producer, worker) }).await.is_ok()
    );
    assert_eq!(service.on(0).takes().await, Ok(40));
}

#[tokio::test(start_paused = true)]
async fn cancelled_waiters_delay_no_job() {
    let service = Service::start().await;
    let apps = [service.on(1), service.client_of(0), service.client_of(2)];
    let cancelled = apps.iter().cycle().take(60).map(|app| {
        TokioRuntime::timeout(Duration::from_millis(100), app.take().wait(HOUR).into_future())
    });
    assert!(join_all(cancelled).await.iter().all(Result::is_err));

    for _ in 0..10 {
        let put = async {
            sleep_ms(20).await;
            service.on(0).put(1).await.unwrap();
            Now::now()
        };
        let (taken, put_at) = tokio::join!(apps[1].take().wait(HOUR), put);
        assert_eq!(taken, Ok(true));
        assert!(put_at.elapsed() < Duration::from_millis(30), "{:?}", put_at.elapsed());
    }
}

/// A client allows 1,024 requests in flight.
#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn waiters_that_reach_their_limit_together_do_not_overload_their_client() {
    let service = Service::start().await;
    let app = service.distant_client(Duration::from_millis(1));
    let limit = Duration::from_secs(1);
    let results = join_all((0..2_000).map(|_| app.take().wait(limit).into_future())).await;
    assert_eq!(results.into_iter().find(|result| *result != Ok(false)), None);
}
