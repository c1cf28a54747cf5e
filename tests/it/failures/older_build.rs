//! Tests an older build that reads a newer build's backup or change feed.

use std::path::PathBuf;

use sixbells::{
    Config, Refusal, StartError,
    offline::{self, BackupState},
};
use tempfile::TempDir;

use crate::support::{Cluster, Hosts, PausedRuntime, with_retries};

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

mod losing {
    #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
    pub(crate) struct Mailbox {
        pub(crate) deleted: Vec<u64>,
    }

    #[sixbells::state_machine]
    impl Mailbox {
        const MAY_LOSE: &[&str] = &["Mailbox.requests"];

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
        pub(super) requests: u64,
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

/// Defines a build whose state has these fields inside an opaque type.
macro_rules! opaque {
    ($name:ident { $($field:ident),* }) => {
        mod $name {
            #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
            #[serde(tag = "kind")]
            enum Shape {
                Square { $($field: u64),* },
            }

            #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
            pub(super) struct Canvas {
                shapes: sixbells::Table<u64, Shape>,
            }

            #[sixbells::state_machine]
            impl Canvas {
                pub fn draw(&mut self, id: u64) {
                    self.shapes.insert(id, Shape::Square { $($field: 1),* });
                }
            }
        }
    };
}

opaque!(plain { size });
opaque!(colored { size, color });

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

fn assert_advises_on_the_field(error: &StartError) {
    let text = error.to_string();
    assert!(text.contains("`Mailbox.requests`") && text.contains("MAY_LOSE"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn restore_is_refused_until_the_loss_of_a_field_is_declared() {
    let dir = TempDir::new().unwrap();
    let file = backup_of_newer_build(&dir).await;

    let mut cluster = Cluster::<losing::Mailbox>::on(Hosts::new(3, Config::default()));
    let undeclared = Hosts::builder::<old::Mailbox>(&cluster, 2).restore(&file);
    assert_advises_on_the_field(&undeclared.start_on(cluster.environment(2)).await.unwrap_err());

    cluster.start_with(2, cluster.builder(2).restore(file)).await.unwrap();
    cluster.start_node(1).await;
    cluster.start_node(3).await;
    let read = async || cluster.node(3).read_with(|mailbox| mailbox.deleted.clone()).await;
    assert_eq!(with_retries(read).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn eventual_restore_is_refused_until_the_build_has_every_field() {
    let dir = TempDir::new().unwrap();
    let file = backup_of_newer_build(&dir).await;

    let mut hosts = Hosts::new(3, Config::default());
    let builder = hosts.builder::<old::Mailbox>(1).restore(&file);
    let refused = builder.start_eventual_with::<PausedRuntime>(hosts.environment(1)).await;
    assert_advises_on_the_field(&refused.unwrap_err());

    let builder = hosts.builder::<new::Mailbox>(1).restore(file);
    let _first = builder.start_eventual_with::<PausedRuntime>(hosts.environment(1)).await.unwrap();
    let _second = hosts.start_eventual::<new::Mailbox>(2).await;
    let third = hosts.start_eventual::<new::Mailbox>(3).await;
    assert_eq!(with_retries(async || third.read_with(|mailbox| mailbox.requests).await).await, 1);
}

#[tokio::test(start_paused = true)]
async fn restore_is_refused_if_it_would_drop_a_value_inside_an_opaque_type() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("backup");
    let mut canvas = colored::Canvas::default();
    canvas.draw(7);
    offline::save(BackupState::new(canvas), &file).unwrap();

    let mut hosts = Hosts::new(3, Config::default());
    let [strong, eventual] = [1, 2].map(|id| hosts.builder::<plain::Canvas>(id).restore(&file));
    let errors = [
        strong.start_on(hosts.environment(1)).await.unwrap_err(),
        eventual.start_eventual_with::<PausedRuntime>(hosts.environment(2)).await.unwrap_err(),
    ];
    for error in errors {
        let text = format!("{:#}", anyhow::Error::from(error));
        assert!(text.contains("`color`") && text.contains("MAY_LOSE"), "{text}");
    }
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
