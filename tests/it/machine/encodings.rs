//! Tests the encoding of application types. Types that use serde attributes round-trip through the
//! log, the network and snapshots, schemas can evolve, and a value that would change silently is
//! rejected with an error that names the field.

use std::{collections::BTreeMap, fmt::Debug, net::IpAddr, path::Path};

use serde::{Deserialize, Serialize};
use sixbells::{
    Builder, Client, Config, Encoding, Error, ErrorCode, Node, StartError, StateMachine,
};

use crate::support::{Wait, eventually, free_ports, real_time, with_retries};

/// Defines a state machine that stores every command and echoes it in responses and query results.
macro_rules! echo {
    ($machine:ident, $word:ty $(, $encoding:expr)?) => {
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        struct $machine {
            words: Vec<$word>,
        }

        impl StateMachine for $machine {
            $(const ENCODING: Encoding = $encoding;)?
            const MAY_LOSE: &[&str] = &["Word::Pay.unused"];
            type Command = $word;
            type Response = $word;
            type Query = Option<$word>;
            type Answer = Vec<$word>;

            // All of these state machines act as versions of one application.
            fn data_name() -> &'static str {
                "Echo"
            }

            fn apply(&mut self, word: $word) -> $word {
                self.words.push(word.clone());
                word
            }

            fn query(&self, only: Option<$word>) -> Vec<$word> {
                self.words.iter().filter(|word| only.as_ref().is_none_or(|o| o == *word)).cloned().collect()
            }
        }
    };
}

/// Returns a builder for a single node that keeps its address across restarts.
fn builder<S: StateMachine>(dir: &Path) -> Builder<S> {
    let file = dir.join("addr");
    let addr = std::fs::read_to_string(&file).unwrap_or_else(|_| {
        let addr = free_ports(1).remove(0);
        std::fs::write(&file, &addr).unwrap();
        addr
    });
    real_time::builder::<S>(1).data_dir(dir.join("data")).peers([(1, addr)])
}

async fn start_node<S: StateMachine>(dir: &Path) -> Node<S> {
    builder(dir).start().await.unwrap()
}

/// Waits for a leader, then connects a client over TCP.
async fn client<S: StateMachine>(node: &Node<impl StateMachine>) -> Client<S> {
    eventually("a leader", || node.status().leader.is_some()).await;
    let addr = node.status().voters[&1].addr.clone();
    Client::connect([addr], real_time::client_config()).await.unwrap()
}

mod attributes {
    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(super) enum Word {
        Plain {
            #[serde(default, skip_serializing_if = "Option::is_none")]
            skipped: Option<u32>,
            #[serde(rename = "fee", alias = "price")]
            renamed: u64,
        },
        Flat(Flat),
        Tagged(Tagged),
        Untagged(Vec<Untagged>),
        Value(serde_json::Value),
        Bytes(#[serde(with = "bytes_as_seq")] Vec<u8>),
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Flat {
        pub(super) id: u64,
        #[serde(flatten)]
        pub(super) rest: BTreeMap<String, IpAddr>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    pub(super) enum Tagged {
        Nothing,
        Payment { amount: u64 },
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    pub(super) enum Untagged {
        Number(i64),
        Text(String),
    }

    mod bytes_as_seq {
        use serde::{Deserialize, Deserializer, Serializer};

        pub(in super::super) fn serialize<S: Serializer>(
            bytes: &[u8],
            to: S,
        ) -> Result<S::Ok, S::Error> {
            to.collect_seq(bytes)
        }

        pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
            from: D,
        ) -> Result<Vec<u8>, D::Error> {
            Vec::deserialize(from)
        }
    }

    pub(super) fn words() -> Vec<Word> {
        vec![
            Word::Plain { skipped: None, renamed: 3 },
            Word::Plain { skipped: Some(1), renamed: 4 },
            Word::Flat(Flat { id: 7, rest: BTreeMap::from([("a".into(), [10, 0, 0, 1].into())]) }),
            Word::Tagged(Tagged::Nothing),
            Word::Tagged(Tagged::Payment { amount: 5 }),
            Word::Untagged(vec![Untagged::Text("x".into()), Untagged::Number(-5)]),
            Word::Value(serde_json::json!({"list": [1, 2.5, null, {"deep": true}]})),
            Word::Bytes(vec![1, 2, 3]),
        ]
    }
}

/// Many serde attributes need a self-describing encoding. With bincode, a node that uses them
/// cannot read its own snapshot after a restart.
#[tokio::test]
async fn serde_attributes_round_trip_in_all_application_types() {
    use attributes::Word;
    echo!(Echo, Word);
    let dir = tempfile::tempdir().unwrap();
    let node = start_node::<Echo>(dir.path()).await;
    let remote = client::<Echo>(&node).await;

    for word in attributes::words() {
        assert_eq!(node.handle().write(word.clone()).await.unwrap(), word);
        assert_eq!(
            remote.write_once_checked(format!("{word:?}"), word.clone()).await.unwrap(),
            word
        );
        assert_eq!(remote.read(Some(word.clone())).await.unwrap(), [word.clone(), word]);
    }

    let all = node.handle().read(None).await.unwrap();
    assert_eq!(node.status().encoding, Some(Encoding::MessagePack));
    node.snapshot().await.unwrap();
    node.shutdown().await;

    let node = start_node::<Echo>(dir.path()).await;
    assert_eq!(node.handle().read(None).await.unwrap(), all);
    let word = attributes::words().remove(0);
    let retry =
        client::<Echo>(&node).await.write_once_checked(format!("{word:?}"), word.clone()).await;
    assert_eq!(retry.unwrap(), word);
    assert_eq!(node.handle().read(None).await.unwrap(), all, "the retry is deduplicated");
}

mod first {
    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) enum Word {
        Pay { to: u32, amount: u32, unused: bool },
        Close(u32),
    }
}

mod second {
    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) enum Word {
        Open(u32),
        Close(u64),
        Pay {
            amount: u64,
            #[serde(default)]
            memo: Option<String>,
            to: u64,
        },
    }
}

/// Existing data stays readable when fields and variants are added, reordered or widened.
#[tokio::test]
async fn schema_can_evolve() {
    echo!(First, first::Word);
    echo!(Second, second::Word);
    let dir = tempfile::tempdir().unwrap();
    let old = start_node::<First>(dir.path()).await;
    old.handle().write(first::Word::Pay { to: 7, amount: 5, unused: true }).await.unwrap();
    old.snapshot().await.unwrap();
    old.handle().write_once_checked("close", first::Word::Close(3)).await.unwrap();
    old.shutdown().await;

    let new = start_node::<Second>(dir.path()).await;
    let pay = second::Word::Pay { to: 7, amount: 5, memo: None };
    let close = second::Word::Close(3);
    assert_eq!(new.handle().read(None).await.unwrap(), [pay.clone(), close.clone()]);
    let retry = new.handle().write_once_checked("close", close.clone()).await;
    assert_eq!(retry.unwrap(), close, "the response recorded by the old version");
    assert_eq!(new.handle().read(None).await.unwrap(), [pay, close], "the retry is deduplicated");
    // A client that has not been upgraded yet still works.
    let client = client::<First>(&new).await;
    let word = first::Word::Close(4);
    assert_eq!(client.write(word.clone()).await.unwrap(), word);
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    memo: Option<Option<String>>,
}

const LOSSY_ORDER: Order = Order { memo: Some(None) };

fn assert_mentions(error: &dyn Debug, words: &[&str]) {
    let text = format!("{error:?}");
    assert!(words.iter().all(|word| text.contains(word)), "{text}");
}

/// MessagePack would decode `Some(None)` as `None`.
#[tokio::test]
async fn lossy_value_is_rejected_with_field_name() {
    echo!(Echo, Order);
    let dir = tempfile::tempdir().unwrap();
    let node = start_node::<Echo>(dir.path()).await;
    let client = client::<Echo>(&node).await;

    for error in [node.handle().write(LOSSY_ORDER).await, client.write(LOSSY_ORDER).await] {
        let error = error.unwrap_err();
        assert!(error.is_definite());
        assert_mentions(&error, &["Order", "`memo`", "MessagePack", "ENCODING"]);
    }
    assert_eq!(node.handle().read(None).await.unwrap(), []);
    assert_mentions(&node.handle().read(Some(LOSSY_ORDER)).await.unwrap_err(), &["memo"]);
    assert_mentions(&client.read(Some(LOSSY_ORDER)).await.unwrap_err(), &["memo"]);

    #[derive(Clone, Debug, Default, Serialize, Deserialize)]
    struct Answers;
    impl StateMachine for Answers {
        type Command = u8;
        type Response = Order;
        type Query = u8;
        type Answer = Order;
        fn apply(&mut self, _: u8) -> Order {
            LOSSY_ORDER
        }
        fn query(&self, _: u8) -> Order {
            LOSSY_ORDER
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let node = start_node::<Answers>(dir.path()).await;
    let unknown = node.handle().write(1).await.unwrap_err();
    assert!(matches!(unknown, Error::Unknown(_)), "the command was applied");
    assert_eq!(unknown.code(), ErrorCode::CarriedOut);
    assert_mentions(&unknown, &["Order", "`memo`"]);
    node.handle().write(1).await.unwrap_err();
    assert_mentions(
        &self::client::<Answers>(&node).await.read(1).await.unwrap_err(),
        &["Order", "`memo`"],
    );
}

#[tokio::test]
async fn bincode_preserves_nested_options() {
    echo!(Echo, Order, Encoding::Bincode);
    let dir = tempfile::tempdir().unwrap();
    for count in 1..=2 {
        let node = start_node::<Echo>(dir.path()).await;
        assert_eq!(client::<Echo>(&node).await.write(LOSSY_ORDER).await.unwrap(), LOSSY_ORDER);
        assert_eq!(node.status().encoding, Some(Encoding::Bincode));
        node.snapshot().await.unwrap();
        assert_eq!(node.handle().read(None).await.unwrap().len(), count);
        node.shutdown().await;
    }
}

/// A counter whose state does not survive a round trip after the command `true`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Turns {
    order: Option<Option<u8>>,
    count: u64,
}

impl StateMachine for Turns {
    type Command = bool;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, bad: bool) -> u64 {
        self.order = bad.then_some(None);
        self.count += 1;
        self.count
    }

    fn query(&self, (): ()) -> u64 {
        self.count
    }
}

/// A snapshot that does not round-trip must not replace the last good snapshot or the log.
#[tokio::test]
async fn snapshot_that_does_not_round_trip_is_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { snapshot_entries: 10, ..real_time::config() };
    let node = builder::<Turns>(dir.path()).config(config.clone()).start().await.unwrap();
    for _ in 0..30 {
        node.handle().write(true).await.unwrap();
    }

    let has_warning = |node: &Node<Turns>| node.status().warnings.concat().contains("Turns");
    let mut wait = Wait::new("a warning");
    while !has_warning(&node) {
        wait.tick().await;
        node.handle().write(true).await.unwrap();
    }
    assert_mentions(&node.status().warnings, &["Turns", "`order`", "the log will grow"]);

    let count = node.handle().read(()).await.unwrap();
    assert_eq!(node.status().snapshot, None);
    node.shutdown().await;

    let node = builder::<Turns>(dir.path()).config(config).start().await.unwrap();
    assert_eq!(node.handle().read(()).await.unwrap(), count);
    node.handle().write(false).await.unwrap();
    // A snapshot that was started before the last write still fails.
    let mut wait = Wait::new("a snapshot");
    while node.snapshot().await.is_err() {
        wait.tick().await;
    }
    assert!(!has_warning(&node), "{}", node.status());
}

#[tokio::test]
async fn lossy_default_state_is_rejected_at_startup() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Odd {
        since: Option<Option<u8>>,
    }
    impl Default for Odd {
        fn default() -> Self {
            Self { since: Some(None) }
        }
    }
    impl StateMachine for Odd {
        type Command = ();
        type Response = ();
        type Query = ();
        type Answer = ();
        fn apply(&mut self, (): ()) {}
        fn query(&self, (): ()) {}
    }

    let dir = tempfile::tempdir().unwrap();
    let error = builder::<Odd>(dir.path()).start().await.unwrap_err();
    assert!(matches!(error, StartError::Config(_)));
    assert_mentions(&error, &["Odd", "`since`", "Default"]);
}

#[tokio::test]
async fn eventual_mode_reports_a_state_that_cannot_be_saved() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { snapshot_entries: 1, ..real_time::config() };
    let node = builder::<Turns>(dir.path()).config(config).start_eventual().await.unwrap();
    with_retries(async || node.handle().write(true).await).await;
    eventually("a warning", || node.status().warnings.concat().contains("Turns")).await;
    assert_mentions(&node.why().await.findings, &["Turns", "`order`", "the log grows"]);
    node.handle().write(false).await.unwrap();
    eventually("the warning clears", || !node.status().warnings.concat().contains("Turns")).await;
}
