//! Tests waiting commands and watches over TLS.

use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use sixbells::{At, Client, Rights, Secret};

use crate::support::{TcpCluster, real_time, with_retries};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs {
    count: u64,
}

#[sixbells::state_machine]
impl Jobs {
    pub(crate) fn put(&mut self, count: u64, at: &At) {
        at.wake(());
        self.count += count;
    }

    #[waits_for(count)]
    pub(crate) fn take(&mut self) -> bool {
        let has_job = self.count > 0;
        self.count -= u64::from(has_job);
        has_job
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }
}

/// One connection carries 512 polls, so the client and the follower each open another.
#[tokio::test]
async fn follower_relays_the_waits_of_a_writer() {
    const WAITERS: u64 = 600;
    let secret = Secret::generate();
    let mut cluster = TcpCluster::<Jobs>::new(3);
    cluster.start_all(&|builder| builder.secret(secret.clone())).await;
    let leader = cluster.leader().await;
    let producer = JobsHandle::from(cluster.node(leader).handle());
    with_retries(async || producer.put(0).await).await;

    let mut addrs = cluster.addrs.clone();
    addrs.rotate_left(usize::try_from(leader % 3).unwrap());
    let credential: Secret = secret.credential(Rights::Write).unwrap().parse().unwrap();
    let client = Client::<Jobs>::connect_tls(addrs, real_time::client_config(), credential);
    let jobs = JobsHandle::from(client.await.unwrap());

    let take = async |id: u64| {
        let key = id.to_string();
        with_retries(async || jobs.take().wait(Duration::from_mins(10)).once(key.clone()).await)
            .await
    };
    let put = async {
        with_retries(async || jobs.count().await).await;
        with_retries(async || producer.put(WAITERS).once("put").await).await;
    };
    let (taken, ()) = tokio::join!(join_all((0..WAITERS).map(take)), put);
    assert!(taken.into_iter().all(|has_job| has_job));
    assert_eq!(with_retries(async || jobs.count().await).await, 0);
}
