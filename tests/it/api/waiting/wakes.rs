//! Tests commands that wake their watches, and nodes and clients with many watches.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{
    StreamExt,
    future::{join_all, try_join_all},
    stream::FuturesUnordered,
};
use sixbells::{
    Client, ClientConfig, Config, Error,
    call::Watch,
    runtime::{AsyncRuntime, Instant, TokioRuntime},
    why::Cause,
};
use tokio::task::JoinSet;

use super::{App, AppHandle, GETS, HOUR, Service, sleep_ms};
use crate::support::{
    Cluster, Hosts, TcpCluster, addr, intercept, real_time, sleep_secs, with_retries,
};

type Now = <TokioRuntime as AsyncRuntime>::Instant;

async fn watch(app: &AppHandle, key: u32, cost_ms: &str) -> Watch<App, bool> {
    let mut watch = app.get(key, cost_ms).watch();
    assert_eq!(watch.next().await, Ok(false));
    watch
}

/// Keeps `count` watches open on keys that never change, which sort before all others.
async fn idle_watches(app: &AppHandle, count: u32, cost_ms: &str) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for key in 0..count {
        let mut watch = watch(app, key, cost_ms).await;
        tasks.spawn(async move { panic!("{:?}", watch.next().await) });
    }
    tasks
}

/// Returns how long after the start of `write` the watch fires.
async fn delay_of(
    mut watch: Watch<App, bool>,
    write: impl IntoFuture<Output = Result<(), Error>>,
) -> Duration {
    let write = async {
        sleep_ms(500).await;
        let started = Now::now();
        write.await.unwrap();
        started
    };
    let fired = async {
        assert_eq!(watch.next().await, Ok(true));
        Now::now()
    };
    let (started, fired) = tokio::join!(write, fired);
    fired - started
}

#[tokio::test(start_paused = true)]
async fn wake_overtakes_the_round_and_a_wrong_one_only_delays() {
    let service = Service::start().await;
    let app = service.on(1);
    // A round takes 1.6 s.
    let _idle = idle_watches(&app, 100, "1").await;
    sleep_secs(2).await;

    let prompt = Duration::from_millis(100);
    assert!(delay_of(watch(&app, 200, "").await, app.set(200, Some(200))).await < prompt);
    let remote = watch(&service.client_of(1), 201, "").await;
    assert!(delay_of(remote, app.set(201, Some(201))).await < prompt);
    let by_timer = delay_of(watch(&app, 202, "").await, app.set_later(202)).await;
    assert!(by_timer < Duration::from_secs(1) + 2 * prompt, "{by_timer:?}");

    sleep_secs(4).await;
    assert!(delay_of(watch(&app, 203, "").await, app.set(203, Some(5))).await > prompt);
    assert!(delay_of(watch(&app, 204, "").await, app.set_with_broken_wake(204)).await > prompt);
}

#[tokio::test(start_paused = true)]
async fn rounds_slow_down_until_a_wake_is_forgotten() {
    let service = Service::start().await;
    let app = service.on(0);
    // A round takes 160 ms at its usual speed.
    let _idle = idle_watches(&app, 10, "1").await;
    let evaluations_while_writing = async |count| {
        let gets = GETS.get();
        for _ in 0..count {
            app.set(100, Some(100)).await.unwrap();
            sleep_ms(20).await;
        }
        GETS.get() - gets
    };

    let usual = evaluations_while_writing(15).await;
    evaluations_while_writing(50).await;
    let relaxed = evaluations_while_writing(15).await;
    assert!(relaxed < usual / 2, "{relaxed} evaluations instead of {usual}");

    delay_of(watch(&app, 200, "").await, app.set(200, None)).await;
    let after_miss = evaluations_while_writing(15).await;
    assert!(after_miss > 2 * relaxed, "{after_miss} evaluations instead of {relaxed}");
}

/// The leader usually defers the commit index, in case it has entries to send with it.
#[tokio::test(start_paused = true)]
async fn watcher_on_a_follower_does_not_wait_for_a_deferred_commit_index() {
    let service = Service::start().await;
    let watch = watch(&service.on(1), 1, "").await;
    assert_eq!(delay_of(watch, service.on(0).set(1, Some(1))).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn warning_names_only_a_query_that_was_not_woken() {
    let mut cluster = Cluster::<App>::on(Hosts::new(1, Config::default()));
    cluster.start_all().await;
    let app = AppHandle::from(cluster.node(1).handle());
    app.put(0).await.unwrap();
    // A round takes 6.4 s.
    let _idle = idle_watches(&app, 20, "20").await;
    let finding = async || {
        let why = cluster.node(1).why().await;
        why.findings.into_iter().find(|finding| finding.cause == Cause::SlowWatches)
    };

    for key in 200..210 {
        delay_of(watch(&app, key, "").await, app.set(key, Some(key))).await;
        sleep_secs(1).await;
        assert!(finding().await.is_none());
    }

    delay_of(watch(&app, 210, "").await, app.set(210, None)).await;
    let summary = finding().await.unwrap().summary;
    assert!(summary.contains("`Get`") && summary.contains("at.wake"), "{summary}");
}

#[tokio::test(start_paused = true)]
async fn dropped_watches_cost_the_others_nothing() {
    let service = Service::start().await;
    for (key, app) in [(200, service.on(0)), (201, service.client_of(0))] {
        let dropped = idle_watches(&app, 100, "1").await;
        sleep_secs(2).await;
        drop(dropped);
        let lasting = watch(&app, key, "").await;

        let gets = GETS.get();
        let write = service.on(0).set(key, None);
        assert!(delay_of(lasting, write).await < Duration::from_millis(20));
        assert!(GETS.get() - gets <= 2, "{} evaluations", GETS.get() - gets);
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_watch_leaves_another_of_the_same_query_alone() {
    let service = Service::start().await;
    let app = service.client_of(1);
    let mut dropped = watch(&app, 1, "").await;
    let mut lasting = watch(&app, 1, "").await;
    for watch in [&mut dropped, &mut lasting] {
        assert!(TokioRuntime::timeout(Duration::from_millis(100), watch.next()).await.is_err());
    }

    drop(dropped);
    assert!(delay_of(lasting, app.set(1, None)).await < Duration::from_millis(100));
}

/// The watches of a node share no lock, which a future that nobody polls could keep.
#[tokio::test(start_paused = true)]
async fn neglected_watch_does_not_hide_an_outage_from_others() {
    let service = Service::start().await;
    let mut neglected = watch(&service.on(1), 1, "").await;
    let mut other = watch(&service.on(1), 2, "").await;
    service.cluster.isolate(service.ids[1]);

    // This stops polling in the middle of the freshness check.
    let mut next = Box::pin(neglected.next());
    assert!(TokioRuntime::timeout(Duration::from_millis(4_200), &mut next).await.is_err());
    let result = TokioRuntime::timeout(Duration::from_secs(10), other.next()).await;
    assert!(result.as_ref().is_ok_and(Result::is_err), "{result:?}");
}

/// A node accepts only 4,096 requests on one connection.
#[tokio::test]
#[ignore = "slow: run by .ci/run"]
async fn one_client_holds_ten_thousand_watches() {
    let mut cluster = TcpCluster::<App>::start(1, real_time::config()).await;
    with_retries(async || AppHandle::from(cluster.node(1).handle()).put(0).await).await;
    let config = ClientConfig { backoff_cap: Duration::from_secs(1), ..real_time::client_config() };
    let app = AppHandle::from(Client::<App>::connect(&cluster.addrs, config).await.unwrap());

    let mut watches = join_all((0..10_000).map(|_| watch(&app, 1, ""))).await;
    let events = try_join_all(watches.iter_mut().map(Watch::next));
    let write = async {
        // These must not queue behind the polls.
        for _ in 0..20 {
            app.takes().await.unwrap();
        }
        app.set(1, Some(1)).await.unwrap();
    };
    let both = TokioRuntime::timeout(Duration::from_mins(2), async { tokio::join!(events, write) });
    assert_eq!(both.await.unwrap().0, Ok(vec![true; 10_000]));
    cluster.shut_down(1).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: run by .ci/run"]
async fn client_with_many_watches_renews_them_seldom_and_still_leaves_a_stale_node() {
    const WATCHES: u32 = 4_200;
    let service = Service::start().await;
    let calls = Arc::new(AtomicU32::new(0));
    let counter = calls.clone();
    let config = ClientConfig::default();
    let transport = service.cluster.network.client::<TokioRuntime>("client", &config.cluster);
    let transport = intercept(transport, move |call| {
        counter.fetch_add(1, Relaxed);
        async move { call.send().await }
    });
    let addrs = [1, 2, 0].map(|nth| addr(service.ids[nth]));
    let client = Client::<App>::with_transport::<TokioRuntime>(transport, addrs, config);
    let app = AppHandle::from(client.unwrap());

    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        watches.push(watch(&app, 1, "").await);
    }
    let events = FuturesUnordered::from_iter(watches.iter_mut().map(Watch::next));
    let write = async {
        // Polls of the usual length would be renewed four times.
        sleep_secs(1).await;
        calls.store(0, Relaxed);
        sleep_secs(16).await;
        assert!(calls.load(Relaxed) < 2 * WATCHES, "{calls:?} calls");

        // The client's node still answers probes, but applies nothing.
        service.faults.lock().unwrap().log_delay = Some((Some(service.ids[1]), HOUR));
        service.on(0).set(1, Some(1)).await.unwrap();
        Now::now()
    };
    let (events, written) = tokio::join!(events.collect::<Vec<_>>(), write);
    let wrong: Vec<_> = events.iter().filter(|event| **event != Ok(true)).collect();
    assert!(wrong.is_empty(), "{} wrong events, such as {:?}", wrong.len(), wrong[0]);
    assert!(written.elapsed() < Duration::from_secs(10), "{:?}", written.elapsed());
}

#[tokio::test(start_paused = true)]
async fn client_moves_its_watch_off_a_node_that_applies_nothing() {
    let service = Service::start().await;
    let config = ClientConfig::default();
    let transport = service.cluster.network.client::<TokioRuntime>("client", &config.cluster);
    let addrs = [1, 2, 0].map(|nth| addr(service.ids[nth]));
    let client = Client::<App>::with_transport::<TokioRuntime>(transport, addrs, config);
    let watch = watch(&AppHandle::from(client.unwrap()), 1, "").await;

    service.faults.lock().unwrap().log_delay = Some((Some(service.ids[1]), HOUR));
    let delay = delay_of(watch, service.on(0).set(1, Some(1))).await;
    assert!(delay < Duration::from_secs(10), "{delay:?}");
}
