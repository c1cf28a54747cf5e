//! Tests an older build that reads a newer build's backup or change feed.

use std::path::PathBuf;

use sixbells::{Config, Refusal, Why};
use tempfile::TempDir;

use crate::support::{Cluster, Hosts, PausedRuntime, wait_for_why, with_retries};

pub(super) mod old {
    #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
    pub(crate) struct Mailbox {
        pub(crate) deleted: Vec<u64>,
    }

    #[sixbells::state_machine]
    impl Mailbox {
        pub(crate) fn delete(&mut self, id: u64) {
            self.deleted.push(id);
        }
    }
}

pub(super) mod new {
    #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
    pub(crate) struct Mailbox {
        deleted: Vec<u64>,
        #[serde(default)]
        requests: u64,
    }

    #[sixbells::state_machine]
    impl Mailbox {
        pub(crate) fn delete(&mut self, id: u64, through: Option<u64>) {
            self.deleted.extend(id..=through.unwrap_or(id));
            self.requests += 1;
        }

        pub(crate) fn clear(&mut self) {
            self.deleted.clear();
        }
    }
}

async fn start_newer_build() -> (Cluster<new::Mailbox>, new::MailboxHandle) {
    let mut cluster = Cluster::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    let mailbox = cluster.node(cluster.leader().await).handle().into();
    (cluster, mailbox)
}

pub(super) async fn backup_of_newer_build(dir: &TempDir) -> PathBuf {
    let (cluster, mailbox) = start_newer_build().await;
    mailbox.delete(7, None).await.unwrap();
    let file = dir.path().join("newer.backup");
    with_retries(async || cluster.node(1).backup(&file).await).await;
    file
}

fn advises_another_restore(why: &Why) -> bool {
    let text = why.to_string();
    text.contains("`Mailbox.requests`") && text.contains("restore the backup again")
}

#[tokio::test(start_paused = true)]
async fn why_reports_a_field_that_a_restore_dropped() {
    let dir = TempDir::new().unwrap();
    let file = backup_of_newer_build(&dir).await;

    let mut cluster = Cluster::<old::Mailbox>::on(Hosts::new(3, Config::default()));
    cluster.start_with(2, cluster.builder(2).restore(file)).await.unwrap();
    cluster.start_node(1).await;
    cluster.start_node(3).await;

    wait_for_why(async || cluster.node(3).why().await, advises_another_restore).await;
    let read = async || cluster.node(3).read_with(|mailbox| mailbox.deleted.clone()).await;
    assert_eq!(with_retries(read).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn why_reports_a_field_that_an_eventual_restore_dropped() {
    let dir = TempDir::new().unwrap();
    let file = backup_of_newer_build(&dir).await;

    let mut hosts = Hosts::new(3, Config::default());
    let builder = hosts.builder::<old::Mailbox>(1).restore(file);
    let _first = builder.start_eventual_with::<PausedRuntime>(hosts.environment(1)).await.unwrap();
    let _second = hosts.start_eventual::<old::Mailbox>(2).await;
    let third = hosts.start_eventual::<old::Mailbox>(3).await;

    wait_for_why(async || third.why().await, advises_another_restore).await;
}

#[tokio::test(start_paused = true)]
async fn change_feed_refuses_a_dropped_parameter_or_an_unknown_method() {
    let (cluster, mailbox) = start_newer_build().await;
    mailbox.delete(0, None).await.unwrap();
    mailbox.delete(0, Some(0)).await.unwrap();
    mailbox.clear().await.unwrap();
    let mut current = cluster.client::<new::Mailbox>().changes(0);
    let old = cluster.client::<old::Mailbox>();
    old.changes(0).next().await.expect("`None` is no loss");

    for cause in ["Delete.through`", "Clear"] {
        let error = old.changes(current.next().await.unwrap().position).next().await.unwrap_err();
        assert_eq!(error.refusal(), Some(Refusal::Misconfigured));
        let text = error.to_string();
        assert!(text.contains(cause) && text.contains("Upgrade this consumer"), "{text}");
    }
}
