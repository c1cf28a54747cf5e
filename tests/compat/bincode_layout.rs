//! Tests that a cluster which uses bincode refuses a build that would misread its data.

use serde::{Deserialize, Serialize};
use sixbells::{Config, Encoding, StateMachine};

use crate::support::{Hosts, with_retries};

macro_rules! builds {
    ($($name:ident { $($field:ident)* } [$($variant:ident)*])*) => {$(
        mod $name {
            use super::*;

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(super) struct Account { $($field: u32,)* }

            #[derive(Clone, Debug, Serialize, Deserialize)]
            pub(super) enum Change { $($variant(u32),)* }

            impl StateMachine for Account {
                const ENCODING: Encoding = Encoding::Bincode;
                type Command = Change;
                type Response = ();
                type Query = ();
                type Answer = u32;

                fn apply(&mut self, change: Change) {
                    if let Change::Debit(amount) = change {
                        self.debit += amount;
                    }
                }

                fn query(&self, (): ()) -> u32 {
                    self.debit
                }
            }
        }
    )*};
}

builds! {
    first { debit credit } [Debit Credit]
    appended { debit credit } [Debit Credit Bonus]
    reordered { debit credit } [Credit Debit]
    swapped { credit debit } [Debit Credit]
    longer { debit credit bonus } [Debit Credit]
    shorter { debit } [Debit Credit]
}

async fn with_debit(has_snapshot: bool) -> Hosts {
    let mut hosts = Hosts::new(1, Config::default());
    let node = hosts.start::<first::Account>(1).await;
    with_retries(async || node.handle().write(first::Change::Debit(77)).await).await;
    if has_snapshot {
        node.snapshot().await.unwrap();
    }
    node.shutdown().await;
    hosts
}

async fn assert_refused<S: StateMachine>(hosts: &mut Hosts) {
    let error = hosts.try_start::<S>(1).await.unwrap_err().to_string();
    assert!(error.contains("clusters-that-use-bincode"), "{error}");
}

async fn assert_has_debit<S: StateMachine<Query = (), Answer = u32>>(hosts: &mut Hosts) {
    let node = hosts.start::<S>(1).await;
    assert_eq!(with_retries(async || node.handle().read(()).await).await, 77);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn another_layout_is_refused() {
    for has_snapshot in [false, true] {
        let mut hosts = with_debit(has_snapshot).await;
        assert_refused::<reordered::Account>(&mut hosts).await;
        assert_refused::<swapped::Account>(&mut hosts).await;
        assert_refused::<longer::Account>(&mut hosts).await;
        assert_refused::<shorter::Account>(&mut hosts).await;
        assert_has_debit::<first::Account>(&mut hosts).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unused_variant_can_be_appended_and_rolled_back() {
    let mut hosts = with_debit(true).await;
    assert_has_debit::<appended::Account>(&mut hosts).await;
    assert_has_debit::<first::Account>(&mut hosts).await;
}
