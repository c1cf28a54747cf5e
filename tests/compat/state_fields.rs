//! Tests deployments that add a field to the state, and rollbacks that drop one.

use std::{collections::BTreeMap, fmt::Debug, path::Path};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sixbells::{Config, Node, StartError, StateMachine, Table};

use crate::{
    data_dirs::found_single_node,
    support::{Hosts, IDS, eventually, logging, real_time, sleep_secs, tar, with_retries},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename = "Row")]
struct PlainRow {
    price: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename = "Row")]
struct TippedRow {
    price: u64,
    #[serde(default)]
    tip: u64,
}

impl From<u64> for PlainRow {
    fn from(_tip: u64) -> Self {
        Self { price: 100 }
    }
}

impl From<u64> for TippedRow {
    fn from(tip: u64) -> Self {
        Self { price: 100, tip }
    }
}

/// Defines one build of a shop that sells `limit` seats. A command is a seat and a tip.
macro_rules! build {
    ($name:ident, $seats:ty, limit $limit:literal, may_lose $may_lose:expr, [$($field:tt)*]) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        #[serde(rename = "Shop")]
        struct $name {
            seats: $seats,
            $($field)*
        }

        impl StateMachine for $name {
            const MAY_LOSE: &[&str] = &$may_lose;
            type Command = (u32, u64);
            type Response = ();
            type Query = ();
            type Answer = usize;

            fn data_name() -> &'static str {
                "Shop"
            }

            fn apply(&mut self, (seat, tip): (u32, u64)) {
                if self.seats.len() < $limit {
                    self.seats.insert(seat, tip.into());
                }
            }

            fn query(&self, (): ()) -> usize {
                self.seats.len()
            }
        }
    };
}

build!(Plain, BTreeMap<u32, PlainRow>, limit 9, may_lose [], []);
build!(Tipped, BTreeMap<u32, TippedRow>, limit 9, may_lose [], []);
build!(LosingTips, BTreeMap<u32, PlainRow>, limit 9, may_lose ["Row.tip"], []);
build!(EditedTable, Table<u32, TippedRow>, limit 1, may_lose [], []);
build!(TwoDefaults, BTreeMap<u32, PlainRow>, limit 9, may_lose [], [#[serde(default = "five")] fee: u64]);
build!(OneDefault, BTreeMap<u32, PlainRow>, limit 9, may_lose [], [#[serde(default)] fee: Fee]);

fn five() -> u64 {
    5
}

#[derive(Clone, Serialize, Deserialize)]
struct Fee(u64);

impl Default for Fee {
    fn default() -> Self {
        Self(five())
    }
}

/// Runs three members of one build, which sell a seat.
async fn sell<S: StateMachine>(hosts: &mut Hosts, seat: u32, tip: u64) -> Vec<Node<Plain>> {
    let mut nodes: Vec<Node<Plain>> = Vec::new();
    for id in IDS {
        nodes.push(hosts.start::<S>(id).await.spoken_to_as());
    }
    with_retries(async || nodes[0].handle().write((seat, tip)).await).await;
    for node in &nodes {
        with_retries(async || node.handle().read(()).await).await;
    }
    nodes
}

async fn shut_down(nodes: Vec<Node<Plain>>) {
    for node in nodes {
        node.shutdown().await;
    }
}

async fn with_two_sales() -> Hosts {
    let mut hosts = Hosts::new(3, Config::default());
    for seat in [1, 2] {
        shut_down(sell::<Plain>(&mut hosts, seat, 0).await).await;
    }
    hosts
}

async fn with_tip_in_snapshot(tip: u64) -> Hosts {
    let mut hosts = with_two_sales().await;
    let nodes = sell::<Tipped>(&mut hosts, 3, tip).await;
    nodes[0].snapshot().await.unwrap();
    shut_down(nodes).await;
    hosts
}

#[tokio::test(start_paused = true)]
async fn rollback_that_drops_a_value_of_the_snapshot_is_refused_unless_it_may_be_lost() {
    let mut hosts = with_tip_in_snapshot(7).await;

    for _ in 0..2 {
        let error = hosts.try_start::<Plain>(1).await.unwrap_err().to_string();
        assert!(error.contains("`Row.tip`") && error.contains("keep the field"), "{error}");
    }

    hosts.start::<Tipped>(1).await.shutdown().await;
    assert_eq!(hosts.start::<LosingTips>(1).await.handle().read_local(()).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn rollback_that_drops_an_unused_field_starts() {
    let mut hosts = with_tip_in_snapshot(0).await;
    assert_eq!(hosts.start::<Plain>(1).await.handle().read_local(()).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn rollback_that_drops_a_value_of_the_snapshot_is_refused_in_eventual_mode() {
    let mut hosts = Hosts::new(1, Config { snapshot_entries: 1, ..Config::default() });
    hosts.start_eventual::<Plain>(1).await.shutdown().await;
    let node = hosts.start_eventual::<Tipped>(1).await;
    with_retries(async || node.handle().write((1, 7)).await).await;
    sleep_secs(2).await;
    node.shutdown().await;

    let error = hosts.try_start_eventual::<Plain>(1).await.unwrap_err().to_string();
    assert!(error.contains("`Row.tip`"), "{error}");
}

/// A shop whose commands are rows.
#[derive(Clone, Serialize, Deserialize)]
struct Till<Row>(Vec<Row>);

impl<Row> Default for Till<Row> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<Row> StateMachine for Till<Row>
where
    Row: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    type Command = Row;
    type Response = ();
    type Query = ();
    type Answer = Vec<Row>;

    fn data_name() -> &'static str {
        "Till"
    }

    fn apply(&mut self, row: Row) {
        self.0.push(row);
    }

    fn query(&self, (): ()) -> Vec<Row> {
        self.0.clone()
    }
}

/// Founds a cluster with plain rows, and upgrades it to `S`.
async fn upgraded_tills<S: StateMachine>() -> (Hosts, Vec<Node<S>>) {
    let mut hosts = Hosts::new(3, Config::default());
    let mut founders = Vec::new();
    for id in IDS {
        founders.push(hosts.start::<Till<PlainRow>>(id).await);
    }
    for founder in &founders {
        with_retries(async || founder.handle().read(()).await).await;
    }

    let mut nodes = Vec::new();
    for (id, founder) in IDS.into_iter().zip(founders) {
        founder.shutdown().await;
        nodes.push(hosts.start(id).await);
    }
    (hosts, nodes)
}

#[tokio::test(start_paused = true)]
async fn rolled_back_member_stops_at_a_value_that_was_written_while_it_was_down() {
    let (mut hosts, mut nodes) = upgraded_tills::<Till<TippedRow>>().await;
    let till = nodes[0].handle();
    with_retries(async || till.write(0.into()).await).await;
    sleep_secs(5).await; // The members exchange their schemas.

    nodes.pop().unwrap().shutdown().await;
    with_retries(async || till.write(7.into()).await).await;

    // A restart must not get past the command. It may already fail while it replays the log.
    for _ in 0..2 {
        let reason = match hosts.try_start::<Till<PlainRow>>(3).await {
            Ok(node) => {
                eventually("node 3 stops", || node.status().fault.is_some()).await;
                let fault = node.status().fault.unwrap();
                node.shutdown().await;
                fault
            }
            Err(error) => error.to_string(),
        };
        assert!(reason.contains("`Row.tip`") && reason.contains("keep the field"), "{reason}");
    }

    let upgraded = hosts.start::<Till<TippedRow>>(3).await;
    let rows = with_retries(async || upgraded.handle().read(()).await).await;
    assert_eq!(rows.last().unwrap().tip, 7);
}

/// A row whose new fields have other defaults than zero. Its type has also been renamed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Ticket {
    price: u64,
    limit: Option<u64>,
    #[serde(default = "five")]
    fee: u64,
    #[serde(default)]
    class: Class,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Class {
    First,
    #[default]
    Second,
}

const UNSET: Ticket = Ticket { price: 100, limit: None, fee: 5, class: Class::Second };

/// Where a rolled-back member finds a value.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Source {
    Log,
    Snapshot,
    Leader,
}

/// Sells `ticket`, and rolls node 3 back. Returns why that node refuses to run, if it does.
async fn rollback_refusal(ticket: &Ticket, source: Source) -> Option<String> {
    let (mut hosts, nodes) = upgraded_tills::<Till<Ticket>>().await;
    with_retries(async || nodes[2].handle().read(()).await).await;

    if source == Source::Leader {
        sleep_secs(5).await; // The members exchange their schemas.
        nodes[2].shutdown().await;
    }
    with_retries(async || nodes[0].handle().write_once_checked("sale", ticket.clone()).await).await;
    if source != Source::Leader {
        with_retries(async || nodes[2].handle().read(()).await).await;
        if source == Source::Snapshot {
            nodes[2].snapshot().await.unwrap();
        }
        nodes[2].shutdown().await;
    }

    with_retries(async || nodes[0].handle().read(()).await).await;
    let applied = nodes[0].status().applied;
    let node = match hosts.try_start::<Till<PlainRow>>(3).await {
        Ok(node) => node,
        Err(error) => return Some(error.to_string()),
    };
    let has_settled = || node.status().applied >= applied || node.status().fault.is_some();
    eventually("node 3 catches up or stops", has_settled).await;
    node.status().fault
}

#[tokio::test(start_paused = true)]
async fn rollback_that_drops_only_defaults_starts() {
    for source in [Source::Log, Source::Snapshot, Source::Leader] {
        assert_eq!(rollback_refusal(&UNSET, source).await, None, "{source:?}");
    }
}

async fn assert_rollback_is_refused(ticket: Ticket, field: &str) {
    for source in [Source::Log, Source::Snapshot, Source::Leader] {
        let reason = rollback_refusal(&ticket, source).await.unwrap();
        assert!(reason.contains(field), "{source:?}: {reason}");
    }
}

#[tokio::test(start_paused = true)]
async fn rollback_that_drops_some_zero_is_refused() {
    assert_rollback_is_refused(Ticket { limit: Some(0), ..UNSET }, "`Row.limit`").await;
}

#[tokio::test(start_paused = true)]
async fn rollback_that_drops_a_zero_is_refused_if_that_is_not_the_default() {
    assert_rollback_is_refused(Ticket { fee: 0, ..UNSET }, "`Row.fee`").await;
}

/// With `SIXBELLS_KEEP`, also saves this build's fixture in that directory.
#[tokio::test]
async fn defaults_of_every_release_allow_a_rollback() {
    const FIXTURE: &str = "defaults.tar.gz";
    if let Ok(kept) = std::env::var("SIXBELLS_KEEP") {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("defaults");
        found_single_node::<Till<PlainRow>>(&data).await;
        let node = real_time::single_node::<Till<Ticket>>(&data).start().await.unwrap();
        with_retries(async || node.handle().write_once_checked("snapshot", UNSET).await).await;
        node.snapshot().await.unwrap();
        with_retries(async || node.handle().write_once_checked("log", UNSET).await).await;
        node.shutdown().await;
        tar::pack(Path::new(&kept).join(FIXTURE), dir.path(), "defaults");
    }

    let releases = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/data"));
    let files = releases.unwrap().map(|release| release.unwrap().path().join(FIXTURE));
    let files: Vec<_> = files.filter(|file| file.is_file()).collect();
    assert!(!files.is_empty());

    for file in files {
        let dir = tempfile::tempdir().unwrap();
        tar::unpack(&file, dir.path());

        let data = dir.path().join("defaults");
        let rolled_back = real_time::single_node::<Till<PlainRow>>(&data).start().await;
        let node = if file.parent().unwrap().ends_with("a4d6756") {
            // That release hashed schemas differently, so nothing shows that this build has run.
            let error = rolled_back.unwrap_err().to_string();
            assert!(error.contains("in `StateMachine::MAY_LOSE`"), "{error}");
            real_time::single_node::<Till<Ticket>>(&data).start().await.unwrap().spoken_to_as()
        } else {
            rolled_back.unwrap()
        };
        assert_eq!(with_retries(async || node.handle().read(()).await).await.len(), 2);
        node.shutdown().await;
    }
}

/// A checkpoint stores a table's ID, which says nothing about its rows.
#[tokio::test]
async fn rollback_that_drops_tables_is_refused_only_if_they_have_rows() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Shop {
        seats: BTreeMap<u32, PlainRow>,
        tips: Table<u32, u64>,
        unused: Table<u32, u64>,
    }
    impl StateMachine for Shop {
        type Command = (u32, u64);
        type Response = ();
        type Query = ();
        type Answer = usize;

        fn apply(&mut self, (seat, tip): (u32, u64)) {
            if tip > 0 {
                self.tips.insert(seat, tip);
            }
        }

        fn query(&self, (): ()) -> usize {
            self.seats.len()
        }
    }

    for tip in [0, 7] {
        let dir = tempfile::tempdir().unwrap();
        found_single_node::<Plain>(&dir).await;
        let node = real_time::single_node::<Shop>(&dir).start().await.unwrap();
        with_retries(async || node.handle().write((1, tip)).await).await;
        node.snapshot().await.unwrap();
        node.shutdown().await;

        let rolled_back = real_time::single_node::<Plain>(&dir).start().await;
        if tip == 0 {
            rolled_back.unwrap().shutdown().await;
        } else {
            let error = rolled_back.unwrap_err().to_string();
            assert!(error.contains("`Shop.tips`"), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn new_field_with_two_defaults_is_refused() {
    let mut hosts = with_two_sales().await;

    for _ in 0..2 {
        let error = hosts.try_start::<TwoDefaults>(1).await.unwrap_err().to_string();
        assert!(error.contains("`Shop.fee`") && error.contains("`Default`"), "{error}");
    }

    hosts.start::<OneDefault>(1).await;
}

#[tokio::test(start_paused = true)]
async fn length_of_a_collection_is_compared_although_its_type_has_changed() {
    let error = with_two_sales().await.try_start::<EditedTable>(1).await.unwrap_err();
    let StartError::ReplayDiffers { field, .. } = error else { panic!("{error}") };
    assert_eq!(field, "seats");
}

/// Returns the lines that the replay check logs while node `id` starts.
async fn log_of_check<S: StateMachine>(hosts: &mut Hosts, id: u64) -> Vec<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = logging::isolated(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()));
    let _default = tracing::dispatcher::set_default(&log);
    hosts.start::<S>(id).await.shutdown().await;

    let text = std::fs::read_to_string(file.path()).unwrap();
    text.lines().filter(|line| line.contains("replay_check")).map(str::to_owned).collect()
}

#[tokio::test(start_paused = true)]
async fn replay_check_logs_what_it_has_compared() {
    let mut hosts = with_two_sales().await;

    let partial = log_of_check::<Tipped>(&mut hosts, 1).await;
    assert!(partial[0].contains("checking"), "{partial:?}");
    assert!(partial[1].contains("WARN") && partial[1].contains("`seats`"), "{partial:?}");

    let complete = log_of_check::<OneDefault>(&mut hosts, 2).await;
    assert!(complete[1].contains("replays the log to the recorded state"), "{complete:?}");

    let node = hosts.start::<Plain>(3).await;
    node.snapshot().await.unwrap();
    node.shutdown().await;
    let skipped = log_of_check::<Tipped>(&mut hosts, 3).await;
    assert!(skipped[0].contains("nothing to compare"), "{skipped:?}");
}
