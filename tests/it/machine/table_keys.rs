//! Tests the handling of a key whose `Ord` differs from its serialized order, and the
//! refusal to open a table whose key type has changed.
//!
//! The warning is logged once per type, so each case has its own key type.

use std::{assert_matches, cmp::Reverse, collections::BTreeMap, fs, net::IpAddr};

use serde::{Deserialize, Serialize};
use sixbells::{Config, ErrorCode, Handle, StartError, Table};
use tempfile::{NamedTempFile, TempDir};

use crate::support::{
    Cluster, EventualCluster, Hosts, logging, real_time::single_node, with_retries,
};

macro_rules! version {
    ($name:ident $map:ident) => {
        mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Scores {
                pub(super) best: $map<Reverse<i8>, ()>,
            }

            #[sixbells::state_machine]
            impl Scores {
                pub fn add(&mut self, score: i8) {
                    self.best.insert(Reverse(score), ());
                }
            }
        }
    };
}

version!(map BTreeMap);
version!(table Table);

/// Counts the warnings that this thread logs while it runs `work`.
fn count_warnings(work: impl FnOnce()) -> usize {
    let file = NamedTempFile::new().unwrap();
    let log = logging::isolated(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()));
    tracing::dispatcher::with_default(&log, work);
    fs::read_to_string(file.path()).unwrap().matches("its serialized order").count()
}

#[test]
fn misordered_bound_warns_once() {
    let ordered = Table::from([(Some(1), ()), (Some(2), ()), (Some(3), ())]);
    assert_eq!(count_warnings(|| drop(ordered.range(None..=Some(2)))), 0);

    let table = Table::from([(Reverse(1_i16), ())]);
    assert_eq!(count_warnings(|| drop(table.range(..Reverse(0)))), 1);
    assert_eq!(count_warnings(|| drop(table.range(Reverse(2)..))), 0);

    let mut table = Table::from([(Reverse(1_i32), ())]);
    assert_eq!(count_warnings(|| drop(table.split_off(&Reverse(2)))), 1);
}

#[test]
fn misordered_map_is_loaded_into_memory_with_a_warning() {
    let warnings = count_warnings(|| {
        let table: Table<Reverse<i64>, u8> = serde_json::from_str(r#"{"2":0,"1":0}"#).unwrap();
        assert_eq!(table.len(), 2);
    });
    assert_eq!(warnings, 1);
}

#[test]
fn misordered_map_is_migrated_to_disk_with_a_warning() {
    let migration = async {
        let dir = TempDir::new().unwrap();
        let mut hosts = Hosts::new(1, Config::default());
        hosts.use_real_disks(dir.path());
        let node = hosts.start(1).await;
        for score in [1, 2, 3] {
            map::ScoresHandle::from(node.handle()).add(score).await.unwrap();
        }
        node.snapshot().await.unwrap();
        node.shutdown().await;

        let node = hosts.start::<table::Scores>(1).await;
        assert_eq!(node.read_with(|scores| scores.best.len()).await, Ok(3));
        node.shutdown().await;
    };

    let warnings = count_warnings(|| {
        // The node loads its snapshot on a blocking thread.
        let log = tracing::dispatcher::get_default(Clone::clone);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .on_thread_start(move || std::mem::forget(tracing::dispatcher::set_default(&log)))
            .build();
        runtime.unwrap().block_on(migration);
    });
    assert_eq!(warnings, 1);
}

/// Defines a build that adds `$fee` to each bid.
macro_rules! auction {
    ($name:ident $fee:literal) => {
        mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Auction {
                pub(super) bids: Table<Reverse<u64>, u64>,
            }

            #[sixbells::state_machine]
            impl Auction {
                pub fn bid(&mut self, cents: u64) {
                    self.bids.insert(Reverse(cents), cents + $fee);
                }

                pub fn drop_below(&mut self, cents: u64) {
                    self.bids.split_off(&Reverse(cents));
                }

                pub fn count_up_to(&self, cents: u64) -> usize {
                    self.bids.range(Reverse(cents)..).count()
                }
            }
        }
    };
}

auction!(auction 1);
auction!(edited_auction 2);

#[tokio::test(start_paused = true)]
async fn command_with_a_misordered_key_or_bound_is_refused() {
    let mut cluster = Cluster::<auction::Auction>::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    let auction = auction::AuctionHandle::from(cluster.node(cluster.leader().await).handle());
    auction.bid(100).await.unwrap();

    for result in [auction.bid(900).await, auction.drop_below(50).await] {
        let error = result.unwrap_err();
        assert!(error.is_definite() && error.code() == ErrorCode::Panicked, "{error}");
    }

    for node in cluster.nodes.values() {
        assert_eq!(node.read_with(|auction| auction.bids.len()).await, Ok(1));
    }
}

/// The table would count no bid, where a `BTreeMap` counts one.
async fn assert_misordered_bound_fails(handle: Handle<auction::Auction>) {
    let auction = auction::AuctionHandle::from(handle);
    with_retries(async || auction.bid(100).await).await;

    let error = auction.count_up_to(900).await.unwrap_err().to_string();
    assert!(error.contains("its serialized order"), "{error}");
    assert_eq!(auction.count_up_to(100).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn query_with_a_misordered_bound_fails() {
    let mut cluster = Cluster::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    let node = cluster.node(cluster.leader().await);
    assert_misordered_bound_fails(node.handle()).await;
    node.read_with(|auction| auction.count_up_to(900)).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn eventual_query_with_a_misordered_bound_fails() {
    let mut cluster = EventualCluster::on(Hosts::new(3, Config::default()));
    cluster.start_all().await;
    let node = &cluster.nodes[&1];
    assert_misordered_bound_fails(node.handle()).await;
    node.read_with(|auction| auction.count_up_to(900)).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn logged_misordered_keys_are_replayed_and_their_rows_can_be_updated() {
    let mut hosts = Hosts::new(1, Config::default());
    let untried = hosts.builder::<auction::Auction>(1).catch_panics(false).simulate_executable(1);
    let node = untried.start_on(hosts.environment(1)).await.unwrap();
    for cents in [100, 900] {
        auction::AuctionHandle::from(node.handle()).bid(cents).await.unwrap();
    }
    node.shutdown().await;

    // The replay check gets past those keys, and so finds the edit.
    let edited = hosts.builder::<edited_auction::Auction>(1).simulate_executable(2);
    assert_matches!(
        edited.start_on(hosts.environment(1)).await,
        Err(StartError::ReplayDiffers { .. })
    );

    let node = hosts.start::<auction::Auction>(1).await;
    with_retries(async || auction::AuctionHandle::from(node.handle()).bid(900).await).await;
    assert_eq!(node.read_with(|auction| auction.bids.len()).await, Ok(2));
}

macro_rules! visits {
    ($name:ident $address:ident) => {
        mod $name {
            use super::*;

            #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
            pub(super) struct Visitor {
                address: $address,
            }

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Visits {
                pub(super) counts: Table<Visitor, u64>,
            }

            #[sixbells::state_machine]
            impl Visits {
                pub fn visit(&mut self, address: $address) {
                    *self.counts.entry(Visitor { address }).or_default() += 1;
                }
            }
        }
    };
}

visits!(text String);
visits!(typed IpAddr);

/// Both types are strings in the schema, but only one is in a stored key.
#[tokio::test]
async fn changed_field_of_a_key_is_refused_and_can_be_rolled_back() {
    let dir = TempDir::new().unwrap();
    let node = single_node::<text::Visits>(&dir).start().await.unwrap();
    text::VisitsHandle::from(node.handle()).visit("10.0.0.1".to_owned()).await.unwrap();
    node.snapshot().await.unwrap();
    node.shutdown().await;

    let error = single_node::<typed::Visits>(&dir).start().await.unwrap_err().to_string();
    assert!(error.contains("key type of a table cannot change"), "{error}");
    assert!(error.contains("counts`"), "{error}");

    let node = single_node::<text::Visits>(&dir).start().await.unwrap();
    assert_eq!(node.read_with(|visits| visits.counts.values().sum::<u64>()).await, Ok(1));
    node.shutdown().await;
}
