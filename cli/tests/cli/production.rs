//! Tests `sixbells why --production`, and what `status` shows for it.

use crate::cluster::{Cluster, assert_exit, eventually, sixbells};

#[tokio::test(flavor = "multi_thread")]
async fn only_the_flag_reports_the_checklist() {
    let mut cluster = Cluster::start(1).await;
    let addr = cluster.addrs[&1].clone();
    assert_exit(sixbells(&["why", "--at", &addr]), 0);

    let unmet = assert_exit(sixbells(&["why", "--production", "--at", &addr]), 1);
    for item in ["voters", "separate hosts", "TLS is off", "bootstrap is allowed"] {
        assert!(unmet.contains(item), "{item}: {unmet}");
    }

    cluster.nodes.remove(&1).unwrap().shutdown().await;
    let node = cluster.builder(1).bootstrap(false).start().await.unwrap();
    eventually(async || node.ready().is_ok()).await;
    let unmet = assert_exit(sixbells(&["why", "--production", "--at", &addr]), 1);
    assert!(!unmet.contains("bootstrap is allowed"), "{unmet}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_the_reach_of_the_log() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[&1];
    eventually(async || {
        node.handle().write(()).await.is_ok() && node.why().await.reports[0].log_reach.is_some()
    })
    .await;

    let status = assert_exit(sixbells(&["status", "--at", &cluster.addrs[&1]]), 0);
    assert!(status.contains("limited by `log_keep_entries`"), "{status}");
}

#[cfg(feature = "tls")]
#[tokio::test(flavor = "multi_thread")]
async fn status_groups_the_members_by_what_they_trust() {
    use sixbells::Secret;

    let dir = tempfile::TempDir::new().unwrap();
    let (new, old) = (Secret::generate(), Secret::generate());
    let both: Secret = format!("{}\n{}", new.to_text(), old.to_text()).parse().unwrap();
    let file = dir.path().join("secret");
    std::fs::write(&file, new.to_text()).unwrap();

    let cluster = Cluster::new(3);
    let start = |id, secret: &Secret| cluster.builder(id).secret(secret.clone()).start();
    let nodes = tokio::try_join!(start(1, &new), start(2, &new), start(3, &both)).unwrap();
    eventually(async || [&nodes.0, &nodes.1, &nodes.2].iter().all(|it| it.ready().is_ok())).await;

    let tls = nodes.0.why().await.reports[0].tls.clone().unwrap();
    let presented = tls.presents.unwrap();
    let args = ["status", "--at", &cluster.addrs[&1], "--secret", file.to_str().unwrap()];
    let status = assert_exit(sixbells(&args), 0);
    let line = format!("TLS on nodes 1, 2: presents {presented}; trusts {presented}.\n");
    assert!(status.contains(&line) && status.contains("TLS on node 3: presents"), "{status}");
}
