//! Tests that running members report what the production checklist needs. The rules themselves have
//! unit tests.

use sixbells::{Config, Why, why::Cause};

use crate::support::{Cluster, sleep_secs};

fn unmet_items(why: Why) -> String {
    assert!(why.findings.iter().all(|it| it.cause != Cause::ProductionChecklist), "{why}");
    why.with_production_checks().to_string()
}

#[tokio::test(start_paused = true)]
async fn log_that_holds_under_two_hours_names_the_limit_that_binds() {
    let short_entries = Config { log_keep_entries: 50, ..Config::default() };
    let short_bytes = Config { log_keep_bytes: 1_000, ..Config::default() };
    for (config, limit) in [
        (short_entries, Some("log_keep_entries")),
        (short_bytes, Some("log_keep_bytes")),
        (Config::default(), None),
    ] {
        let cluster = Cluster::start(3, config).await;
        let leader = cluster.leader().await;
        sleep_secs(3).await;
        let idle = unmet_items(cluster.node(leader).why().await);
        assert!(!idle.contains("two hours"), "{idle}");

        for _ in 0..100 {
            cluster.increment(leader, 1, 1).await.unwrap();
        }
        // A node caches its report briefly.
        sleep_secs(3).await;
        let busy = unmet_items(cluster.node(leader).why().await);
        assert_eq!(busy.contains("less than two hours"), limit.is_some(), "{busy}");
        assert!(limit.is_none_or(|limit| busy.contains(&format!("by `{limit}`"))), "{busy}");
    }
}
