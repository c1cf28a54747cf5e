//! Tests `sixbells call`.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader},
    process::Child,
    sync::Mutex,
};

use serde::{Deserialize, Serialize};
use sixbells::{Encoding, StateMachine};

use crate::cluster::{Cluster, assert_exit, eventually, sixbells};

/// Blocks `reserve_slowly` while a test holds it.
static GATE: Mutex<()> = Mutex::new(());

#[derive(Clone, Default, Serialize, Deserialize)]
struct Tickets(BTreeMap<u32, String>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Awkward {
    by_number: BTreeMap<u32, u128>,
    by_pair: BTreeMap<(u8, String), f32>,
}

#[sixbells::state_machine]
impl Tickets {
    #[serde(alias = "Take")]
    pub(crate) fn reserve(&mut self, seat: u32, customer: String) -> Result<usize, String> {
        if self.0.contains_key(&seat) {
            return Err("taken".into());
        }
        self.0.insert(seat, customer);
        Ok(self.0.len())
    }

    pub(crate) fn reserve_slowly(&mut self) -> Result<usize, String> {
        drop(GATE.lock());
        self.reserve(1, "slow".into())
    }

    pub(crate) fn held_by(&self, customer: Option<String>) -> usize {
        let customer = customer.unwrap_or_default();
        self.0.values().filter(|holder| **holder == customer).count()
    }

    pub(crate) fn is_local(&self, host: std::net::IpAddr) -> bool {
        host.is_loopback()
    }

    pub(crate) fn echo(&self, value: Awkward) -> (Awkward, f64) {
        (value, f64::NAN)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct ByHand<const IS_BINCODE: bool>(BTreeMap<String, i64>);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Command {
    Put(String, i64),
    Delete(String),
    #[serde(rename = "delete_all")]
    Clear,
}

impl<const IS_BINCODE: bool> StateMachine for ByHand<IS_BINCODE> {
    const ENCODING: Encoding = if IS_BINCODE { Encoding::Bincode } else { Encoding::MessagePack };

    type Command = Command;
    type Response = ();
    type Query = ();
    type Answer = BTreeMap<String, i64>;

    fn apply(&mut self, command: Command) {
        match command {
            Command::Put(key, value) => drop(self.0.insert(key, value)),
            Command::Delete(key) => drop(self.0.remove(&key)),
            Command::Clear => self.0.clear(),
        }
    }

    fn query(&self, (): ()) -> Self::Answer {
        self.0.clone()
    }
}

impl Cluster {
    fn spawn_call(&self, line: &str) -> Child {
        sixbells(&Vec::from_iter(
            ["--at", &self.addrs[&1], "call"].into_iter().chain(line.split(' ')),
        ))
    }

    #[track_caller]
    fn call(&self, line: &str, exit_code: i32) -> String {
        assert_exit(self.spawn_call(line), exit_code).trim().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_reads_and_watches_and_reads_a_survivor() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.builder_of::<Tickets>(id).cluster("tickets").start().await.unwrap());
    }
    eventually(async || nodes.iter().all(|node| node.ready().is_ok())).await;
    let mut watch = cluster.spawn_call("watch held_by customer=alice");
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "0");

    assert_eq!(cluster.call("write reserve seat:=7 customer=alice", 0), "1");
    assert_eq!(cluster.call("write Reserve seat=7 customer=bob", 1), r#"{"Err":"taken"}"#);
    assert_eq!(cluster.call("write take seat=7 customer=bob", 1), r#"{"Err":"taken"}"#);
    assert_eq!(cluster.call("read held_by customer=alice", 0), "1");
    assert_eq!(lines.next().unwrap().unwrap(), "1");
    watch.kill().unwrap();
    watch.wait().unwrap();

    TicketsHandle::from(nodes[0].handle()).held_by(None).await.unwrap();
    for node in nodes.drain(1..) {
        node.shutdown().await;
    }
    assert_eq!(cluster.call("read --local held_by customer=alice", 0), "1");
    let error = cluster.call("read held_by", 3);
    assert!(error.contains("needs a majority"), "{error}");
}

/// The node is down, so the command is never sent. A node that only lacks a quorum would not do,
/// because a retry that is in flight at the deadline has an unknown outcome.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_given_key_can_have_had_an_earlier_attempt() {
    let cluster = Cluster::new(1);
    let node = cluster.builder_of::<Tickets>(1).cluster("tickets").start().await.unwrap();
    eventually(async || node.ready().is_ok()).await;
    let admin = sixbells::AdminClient::connect([&cluster.addrs[&1]], "tickets").unwrap();
    let client = sixbells::JsonClient::connect(&admin).await.unwrap();
    let command = client.command(&["reserve_slowly".to_owned()]).unwrap();
    node.shutdown().await;

    let (given, new) = tokio::join!(command.write("given"), command.write_with_new_key("new"));

    for (error, warns) in [(given.unwrap_err(), true), (new.unwrap_err(), false)] {
        assert!(error.is_definite(), "{error}");
        assert_eq!(error.to_string().contains("earlier attempt"), warns, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn typos_get_the_valid_names_and_awkward_types_work() {
    let cluster = Cluster::new(1);
    let _node = cluster.builder_of::<Tickets>(1).start().await.unwrap();

    for (line, expected) in [
        ("read held", "`echo`, `held_by`"),
        ("read reserve seat:=1 customer=a", "for `write`: `reserve`"),
        ("read held_by costumer=alice", "expected `customer`"),
        ("write reserve seat:=1 customer=a note=b", "expected `customer`, `seat`"),
        ("write reserve 1 a", "expected {customer: string, seat: u32}"),
        ("write reserve seat=front customer=a", "`seat`: found a string; expected u32"),
        ("read is_local host=nowhere", "IsLocal.host`"),
        ("write reserve seat:=1", "missing field `customer`"),
        (
            "write reserve seat:=4294967296 customer=a",
            "`Command::Reserve.seat`: this value does not fit into `u32`",
        ),
        ("write reserve seat:=1 customer:=a", "`customer` is not valid JSON"),
    ] {
        let error = cluster.call(line, 2);
        assert!(error.contains(expected) && !error.contains("upgrade"), "{line}: {error}");
    }

    let value =
        format!(r#"{{"by_number":{{"7":{}}},"by_pair":{{"[1,\"\u009b\"]":0.1}}}}"#, u128::MAX);
    assert_eq!(
        cluster.call(&format!("read echo value:={value}"), 0),
        format!(r#"[{value},"NaN"]"#)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn list_shows_what_each_method_takes_and_returns() {
    let cluster = Cluster::new(1);
    let _node = cluster.builder_of::<Tickets>(1).start().await.unwrap();

    let text = cluster.call("list", 0);
    let reserve = "write reserve\n  arguments  {customer: string, seat: u32}\n  result     u64\n  \
                   error      string\n";
    assert!(text.contains(reserve) && text.contains("read held_by\n"), "{text}");

    let json: serde_json::Value = serde_json::from_str(&cluster.call("list --json", 0)).unwrap();
    assert_eq!(json["queries"]["held_by"]["arguments"], "{customer?: string | null}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_outcome_has_its_own_exit_code_and_shows_the_key() {
    let cluster = Cluster::new(1);
    assert!(cluster.call("write reserve_slowly", 3).contains(&cluster.addrs[&1]));
    let node = cluster.builder_of::<Tickets>(1).catch_panics(false).start().await.unwrap();
    eventually(async || node.ready().is_ok()).await;

    let gate = GATE.lock();
    let error = cluster.call("write reserve_slowly", 4);
    drop(gate);

    let key = error.split('`').find(|part| part.starts_with("--key ")).unwrap();
    assert_eq!(cluster.call(&format!("write {key} reserve_slowly"), 0), "1");
    cluster.call(&format!("write {key} reserve seat:=2 customer=a"), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn tuple_and_unit_variants_work_in_eventual_mode() {
    let cluster = Cluster::new(1);
    let _node = cluster.builder_of::<ByHand<false>>(1).start_eventual().await.unwrap();

    for command in ["put old :=1", "delete_all", "put =a=b -2", "put c :=3", "delete c"] {
        assert!(cluster.call(&format!("write {command}"), 0).contains("tentative"));
    }
    let output = cluster.call("read", 0);
    let (note, result) = output.split_once('\n').unwrap();
    assert!(note.contains("tentative"), "{note}");
    assert_eq!(result, r#"{"a=b":-2}"#);
    let list = cluster.call("list", 0);
    assert!(list.contains("write put\n  arguments  [string, i64]\n"), "{list}");
    assert!(list.contains("read\n  arguments  {}\n  result     {[string]: i64}\n"), "{list}");

    for command in ["delete key=c", "put key=c value:=3", "put c three"] {
        let error = cluster.call(&format!("write {command}"), 2);
        assert!(error.contains("have no names"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_uses_bincode_is_refused() {
    let cluster = Cluster::new(1);
    let _node = cluster.builder_of::<ByHand<true>>(1).start().await.unwrap();
    for line in ["write delete_all", "read"] {
        assert!(cluster.call(line, 3).contains("bincode"));
    }
}

#[cfg(feature = "tls")]
#[tokio::test(flavor = "multi_thread")]
async fn a_credential_limits_the_verbs() {
    use sixbells::{Rights, Secret};

    let cluster = Cluster::new(1);
    let secret = Secret::generate();
    let _node = cluster.builder_of::<Tickets>(1).secret(secret.clone()).start().await.unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let option = format!("--secret {}", file.path().display());

    for (rights, exit_code) in [(Rights::Read, 3), (Rights::Write, 0)] {
        std::fs::write(&file, secret.credential(rights).unwrap()).unwrap();
        cluster.call(&format!("read held_by {option}"), 0);
        cluster.call(&format!("write reserve seat:=1 customer=a {option}"), exit_code);
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs(u64);

#[sixbells::state_machine]
impl Jobs {
    pub(crate) fn put(&mut self) {
        self.0 += 1;
    }

    #[waits_for(waiting)]
    pub(crate) fn take(&mut self) -> bool {
        std::mem::take(&mut self.0) > 0
    }

    pub(crate) fn waiting(&self) -> u64 {
        self.0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_waits_for_its_turn() {
    let cluster = Cluster::new(1);
    let node = cluster.builder_of::<Jobs>(1).start().await.unwrap();
    eventually(async || node.ready().is_ok()).await;

    let mut waiter = cluster.spawn_call("write --wait 5m --key first take");
    assert_eq!(cluster.call("write --wait 500ms take", 0), "false");
    assert!(waiter.try_wait().unwrap().is_none());
    cluster.call("write put", 0);
    assert_eq!(assert_exit(waiter, 0).trim(), "true");

    assert_eq!(cluster.call("write --wait 5m --key first take", 0), "true");

    cluster.call("write put", 0);
    assert_eq!(cluster.call("write --turn 5m take", 0), "true");
    let idle = cluster.spawn_call("write --turn 500ms take").wait_with_output().unwrap();
    assert_eq!((idle.status.code(), &idle.stdout[..]), (Some(1), &b""[..]), "{idle:?}");
    assert!(String::from_utf8_lossy(&idle.stderr).contains("was not sent"), "{idle:?}");

    let refused = cluster.spawn_call("write --turn 0s take").wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("no turn can come"), "{refused:?}");

    let refused = cluster.spawn_call("write --wait 5m put").wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("has no guard"), "{refused:?}");
}
