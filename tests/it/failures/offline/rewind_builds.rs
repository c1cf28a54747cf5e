//! Tests rewinds with builds whose types differ from those that ran the commands.

use std::fs;

use sixbells::{Error, Refusal};
use tempfile::TempDir;

use super::{Production, assert_fails, assert_unverified, try_rewind};
use crate::support::{eventually, sleep_secs};

/// Defines a build that only stores IDs.
macro_rules! plain_build {
    ($name:ident, may_lose = $may_lose:expr) => {
        mod $name {
            #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
            pub(crate) struct Shop {
                pub(crate) ids: Vec<u64>,
            }

            #[sixbells::state_machine]
            impl Shop {
                const RELEASE: u32 = 1;
                const MAY_LOSE: &[&str] = $may_lose;

                pub(crate) fn put(&mut self, id: u64, at: &sixbells::At) -> u64 {
                    self.ids.push(id);
                    at.order()
                }
            }
        }
    };
}

/// Defines a build that has gained a field and a parameter.
macro_rules! build_with_notes {
    ($name:ident, release = $release:expr) => {
        mod $name {
            #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
            pub(crate) struct Shop {
                pub(crate) ids: Vec<u64>,
                #[serde(default)]
                pub(crate) notes: Vec<u64>,
            }

            #[sixbells::state_machine]
            impl Shop {
                const RELEASE: u32 = $release;

                pub(crate) fn put(&mut self, id: u64, note: Option<u64>, at: &sixbells::At) -> u64 {
                    self.ids.push(id);
                    self.notes.extend(note);
                    at.order()
                }
            }
        }
    };
}

/// Defines a build that stores IDs in a map of the given type.
macro_rules! build_with_map {
    ($name:ident, $map:ty) => {
        mod $name {
            #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
            pub(crate) struct Shop {
                pub(crate) ids: $map,
            }

            #[sixbells::state_machine]
            impl Shop {
                pub(crate) fn put(&mut self, id: u64, at: &sixbells::At) -> u64 {
                    self.ids.insert(id, id);
                    at.order()
                }
            }
        }
    };
}

build_with_map!(in_memory, std::collections::BTreeMap<u64, u64>);
build_with_map!(in_table, sixbells::Table<u64, u64>);
plain_build!(plain, may_lose = &[]);
plain_build!(lossy, may_lose = &["Shop.notes", "Command::Put.note"]);
build_with_notes!(notes, release = 1);
build_with_notes!(upgraded, release = 2);

/// After a deployment, the leader refuses a new parameter until it knows every member's schema.
async fn write_when_upgraded(mut write: impl AsyncFnMut() -> Result<u64, Error>) -> u64 {
    for _ in 0..60 {
        match write().await {
            Err(error) if error.refusal() == Some(Refusal::NotUpgraded) => sleep_secs(1).await,
            result => return result.unwrap(),
        }
    }
    panic!("the leader has not learned of the deployment");
}

impl Production<plain::Shop> {
    async fn put(&self, id: u64) -> u64 {
        plain::ShopHandle::from(self.cluster.node(1).handle()).put(id).await.unwrap()
    }
}

impl Production<notes::Shop> {
    async fn put(&self, id: u64, note: Option<u64>) -> u64 {
        let shop = notes::ShopHandle::from(self.cluster.node(1).handle());
        write_when_upgraded(async || shop.put(id, note).await).await
    }
}

#[tokio::test(start_paused = true)]
async fn build_may_not_drop_a_field_of_the_starting_state() {
    let mut production = Production::<notes::Shop>::start_build("shop").await;
    production.put(1, Some(7)).await;
    let base = production.backup(1, "base").await;
    let mistake = production.put(2, None).await;
    production.stop().await;
    let copy = production.copy(1);

    for base in [None, Some(&*base)] {
        assert_fails(try_rewind::<plain::Shop>(&copy, mistake, base), "lacks: Shop.notes");
        let rewound = try_rewind::<lossy::Shop>(&copy, mistake, base);
        assert_eq!(assert_unverified(rewound, "cannot compare `notes`").ids, [1]);
    }
}

#[tokio::test(start_paused = true)]
async fn build_may_drop_a_parameter_only_after_the_position() {
    let production = Production::<plain::Shop>::start_build("shop").await;
    production.put(1).await;
    let base = production.backup(1, "base").await;

    let mut production = production.deploy::<notes::Shop>().await;
    production.put(2, None).await;
    let with_note = production.put(3, Some(0)).await;
    let after_note = production.put(4, None).await;
    production.stop().await;
    let copy = production.copy(1);

    for base in [None, Some(&*base)] {
        assert_fails(try_rewind::<plain::Shop>(&copy, after_note, base), "Put.note`");
        let rewound = try_rewind::<plain::Shop>(&copy, with_note, base);
        assert_eq!(assert_unverified(rewound, "Put.note`").ids, [1, 2]);
        assert_eq!(
            try_rewind::<lossy::Shop>(&copy, after_note, base).unwrap().state.ids,
            [1, 2, 3]
        );

        let rewound = try_rewind::<notes::Shop>(&copy, after_note, base).unwrap();
        assert_eq!((rewound.state.notes, rewound.unverified), (vec![0], None));
    }
}

#[tokio::test(start_paused = true)]
async fn build_may_drop_the_fields_that_a_deployment_has_removed() {
    let production = Production::<notes::Shop>::start_build("shop").await;
    production.put(1, Some(7)).await;
    let base = production.backup(1, "base").await;
    let early = production.put(2, Some(8)).await;

    let mut production = production.deploy::<lossy::Shop>().await;
    let late = lossy::ShopHandle::from(production.cluster.node(1).handle()).put(3).await.unwrap();
    production.stop().await;
    let copy = production.copy(1);

    for base in [None, Some(&*base)] {
        let rewound = try_rewind::<plain::Shop>(&copy, late, base).unwrap();
        assert_eq!((rewound.state.ids, rewound.unverified), (vec![1, 2], None));

        let rewound = try_rewind::<notes::Shop>(&copy, early, base);
        assert_eq!(assert_unverified(rewound, "has no field `notes`").notes, [7]);
    }
}

fn snapshot_files(dir: &TempDir) -> impl Iterator<Item = fs::DirEntry> {
    let files = fs::read_dir(dir).unwrap().map(Result::unwrap);
    files.filter(|file| file.file_name().to_string_lossy().starts_with("snapshot-"))
}

#[tokio::test(start_paused = true)]
async fn old_build_rewinds_a_mistake_after_an_upgrade() {
    let mut production = Production::<plain::Shop>::start_build("shop").await;
    production.put(1).await;
    let base = production.backup(1, "base").await;
    production.put(2).await;
    let mistake = production.put(3).await;
    production.stop().await;
    let earlier_copy = production.copy(1);

    let mut production = production.deploy::<upgraded::Shop>().await;
    let shop = upgraded::ShopHandle::from(production.cluster.node(1).handle());
    write_when_upgraded(async || shop.put(4, Some(7)).await).await;
    let has_snapshot = || production.cluster.status(1).snapshot_release == Some(2);
    eventually("the upgrade has moved the snapshot", has_snapshot).await;
    production.stop().await;
    let copy = production.copy(1);

    assert_fails(try_rewind::<plain::Shop>(&copy, mistake, None), "Pass an earlier backup");
    assert_fails(try_rewind::<upgraded::Shop>(&copy, mistake, Some(&base)), "version 1");
    let rewound = try_rewind::<plain::Shop>(&copy, mistake, Some(&base));
    assert_eq!(assert_unverified(rewound, "application version 2").ids, [1, 2]);

    // A member that still has its old snapshot needs no base, although the old build could not
    // start on its log.
    snapshot_files(&copy).for_each(|file| fs::remove_file(file.path()).unwrap());
    for file in snapshot_files(&earlier_copy) {
        fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    let rewound = try_rewind::<plain::Shop>(&copy, mistake, None);
    assert_eq!(assert_unverified(rewound, "application version 2").ids, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn both_builds_refuse_a_base_from_before_the_upgrade_with_the_same_advice() {
    let production = Production::<plain::Shop>::start_build("shop").await;
    let base = production.backup(1, "base").await;
    production.put(1).await;

    let mut production = production.deploy::<upgraded::Shop>().await;
    let shop = upgraded::ShopHandle::from(production.cluster.node(1).handle());
    let mistake = write_when_upgraded(async || shop.put(2, Some(7)).await).await;
    production.stop().await;
    let copy = production.copy(1);

    let advice = "a base that was taken while that version ran";
    assert_fails(try_rewind::<upgraded::Shop>(&copy, mistake, Some(&base)), advice);
    assert_fails(try_rewind::<plain::Shop>(&copy, mistake, Some(&base)), advice);
}

#[tokio::test(start_paused = true)]
async fn build_from_before_a_move_to_a_table_is_told_to_pass_a_base() {
    let production = Production::<in_memory::Shop>::start_build("shop").await;
    let shop = in_memory::ShopHandle::from(production.cluster.node(1).handle());
    shop.put(1).await.unwrap();
    let base = production.backup(1, "base").await;
    let mistake = shop.put(2).await.unwrap();
    drop(shop);

    let mut production = production.deploy::<in_table::Shop>().await;
    production.stop().await;
    let copy = production.copy(1);

    assert_fails(try_rewind::<in_memory::Shop>(&copy, mistake, None), "earlier backup as the base");
    let rewound = try_rewind::<in_memory::Shop>(&copy, mistake, Some(&base)).unwrap();
    assert_eq!(Vec::from_iter(rewound.state.ids.into_keys()), [1]);
}
