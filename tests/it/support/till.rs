//! A state machine whose command type stands for one version of an application.

use std::marker::PhantomData;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sixbells::{Config, Error, Node, Refusal, StateMachine};

use crate::support::{Hosts, with_retries};

/// The command type of one application version. Each command adds an amount to the sum.
pub(crate) trait VersionedCommand:
    Clone + std::fmt::Debug + Serialize + DeserializeOwned + Send + Sync + 'static
{
    const RELEASE: u32 = 0;
    const MAY_LOSE: &[&str] = &[];
    fn adds(self) -> u64;
}

/// A running sum. A query returns what a command would return, without applying it.
#[derive(Clone, Serialize, Deserialize)]
#[serde(bound = "")]
pub(crate) struct Till<P> {
    sum: u64,
    #[serde(skip)]
    program: PhantomData<P>,
}

impl<P> Default for Till<P> {
    fn default() -> Self {
        Self { sum: 0, program: PhantomData }
    }
}

impl<P: VersionedCommand> StateMachine for Till<P> {
    const RELEASE: u32 = P::RELEASE;
    const MAY_LOSE: &[&str] = P::MAY_LOSE;
    type Command = P;
    type Response = u64;
    type Query = P;
    type Answer = u64;

    fn apply(&mut self, command: P) -> u64 {
        self.sum += command.adds();
        self.sum
    }

    fn query(&self, query: P) -> u64 {
        self.sum + query.adds()
    }
}

/// Defines command types from a `RELEASE`, an entry of `MAY_LOSE`, the variants and their amounts.
macro_rules! programs {
    ($($name:ident $release:literal $(- $removed:literal)? { $($variants:tt)* } { $($adds:tt)* })*) => {$(
        #[derive(Clone, Debug, Serialize, Deserialize)]
        #[serde(rename = "Command")]
        pub(crate) enum $name { $($variants)* }

        impl VersionedCommand for $name {
            const RELEASE: u32 = $release;
            const MAY_LOSE: &[&str] = &[$($removed)?];
            fn adds(self) -> u64 {
                match self { $($adds)* }
            }
        }
    )*};
}

pub(crate) use programs;

self::programs! {
    Old 0 { Pay { amount: u64 }, Tip } { Self::Pay { amount } => amount, Self::Tip => 1 }
    More 0 { Pay { amount: u64, #[serde(default)] fee: u64 }, Tip, Gift(u64) }
        { Self::Pay { amount, fee } => amount - fee, Self::Tip => 1, Self::Gift(gift) => gift }
    Renamed 0 { Pay { #[serde(default)] cents: u64 }, Tip } { Self::Pay { cents } => cents, Self::Tip => 1 }
}

pub(crate) const PAY: Old = Old::Pay { amount: 100 };

pub(crate) fn hosts(members: u64) -> Hosts {
    Hosts::new(members, Config { state_hash_entries: 5, ..Config::default() })
}

/// Starts three members on the old version and commits one payment. The members then know each
/// other's schemas.
pub(crate) async fn start_three_old_nodes(cluster: &mut Hosts) -> [Node<Till<Old>>; 3] {
    let nodes = [cluster.start(1).await, cluster.start(2).await, cluster.start(3).await];
    pay(&nodes[0], "first", PAY).await;
    nodes
}

/// Prepares a single stopped node that has applied one payment on the old version.
pub(crate) async fn with_one_payment() -> Hosts {
    let mut cluster = hosts(1);
    let old = cluster.start(1).await;
    pay(&old, "first", PAY).await;
    old.shutdown().await;
    cluster
}

pub(crate) async fn pay<P: VersionedCommand>(node: &Node<Till<P>>, key: &str, command: P) -> u64 {
    with_retries(async || node.handle().write_once_checked(key, command.clone()).await).await
}

/// Transfers leadership to `node`. The leader rejects the transfer until it can reach `node` and
/// `node` has caught up, which takes a while after a restart.
pub(crate) async fn make_leader<S: StateMachine>(node: &Node<S>) {
    with_retries(async || match node.transfer_leadership(node.status().id).await {
        Err(error) if error.refusal() == Some(Refusal::NotNow) => {
            Err(Error::Unavailable(error.to_string().into()))
        }
        result => result,
    })
    .await;
}

pub(crate) fn assert_not_upgraded(error: Result<u64, Error>, expected: &str) {
    let error = error.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::NotUpgraded), "{error}");
    assert!(error.to_string().contains(expected), "{error}");
}
