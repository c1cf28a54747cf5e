//! Tests the generated code: every form of call, every hook, and unusual signatures.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use sixbells::{
    At, ErrorCode, EventualNode, Grouped, MemoryCluster, Node, Refusal, StateMachine, Table, Time,
    runtime::{AsyncRuntime, TokioRuntime},
};

const LEASE: Duration = Duration::from_mins(10);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Leases {
    expiry: BTreeMap<String, Time>,
    grants: Table<u64, String>,
}

#[sixbells::state_machine]
impl Leases {
    const RELEASE: u32 = 2;
    const MAY_LOSE: &[&str] = &["Command::Grant.note"];

    pub fn grant(&mut self, name: &str, at: &At) -> Option<u64> {
        if self.is_held(name) {
            return None;
        }
        self.expiry.insert(name.to_owned(), at.time() + LEASE);
        self.grants.insert(at.order(), name.to_owned());
        Some(at.order())
    }

    pub(crate) fn revoke(&mut self, name: &str) {
        self.expiry.remove(name);
    }

    pub fn is_held(&self, name: &str) -> bool {
        self.expiry.contains_key(name)
    }

    pub fn granted(&self, token: u64) -> Option<String> {
        self.grants.get(&token)
    }

    fn due(&self) -> Option<Time> {
        self.expiry.values().min().copied()
    }

    fn tick(&mut self, at: &At) {
        self.expiry.retain(|_, expiry| *expiry > at.time());
    }

    fn since(command: &LeasesCommand) -> u32 {
        matches!(command, LeasesCommand::Revoke { .. }).into()
    }

    fn commutes(one: &LeasesCommand, other: &LeasesCommand) -> bool {
        Self::key(one) != Self::key(other)
    }

    fn data_name() -> &'static str {
        "Locks"
    }
}

impl Grouped for Leases {
    type Key = String;

    fn key(command: &LeasesCommand) -> Option<String> {
        let (LeasesCommand::Grant { name } | LeasesCommand::Revoke { name }) = command;
        Some(name.clone())
    }

    fn asked(_: &LeasesQuery) -> Option<String> {
        None
    }
}

/// Uses names that `Handle`, `StateMachine` and the generated code also use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Register(u64);

#[sixbells::state_machine]
impl Register {
    pub fn new(value: u64) -> Self {
        Self(value)
    }

    pub fn write(&mut self, request: u64, _at: u8, _: &At) {
        self.0 = request;
    }

    pub fn apply(&mut self, mut r#type: u64, reply: &[u64]) -> u64 {
        r#type += reply.iter().sum::<u64>();
        self.0 += r#type;
        self.0
    }

    pub fn batch(&mut self, commands: Vec<RegisterCommand>, at: &At) -> Vec<RegisterResponse> {
        commands.into_iter().map(|command| self.apply_at(command, at)).collect()
    }

    pub fn read(&self) -> Self {
        self.clone()
    }

    #[cfg(not(test))]
    pub fn absent(&mut self, value: Undefined) {}

    #[cfg(not(test))]
    fn due(&self) -> Undefined {}

    #[cfg(not(test))]
    fn tick(&mut self, at: Undefined) {}
}

#[tokio::test(start_paused = true)]
async fn every_member_and_a_client_serve_typed_calls() {
    let cluster = MemoryCluster::<Leases>::start().await.unwrap();
    let mut handles = vec![LeasesHandle::from(cluster.client())];
    handles.extend((1..=3).map(|id| LeasesHandle::from(cluster.node(id).handle())));

    for (index, leases) in handles.iter().enumerate() {
        let name = format!("lease-{index}");
        let token = leases.grant(&name).await.unwrap().unwrap();

        assert_eq!(leases.grant(&name).await, Ok(None));
        assert_eq!(leases.granted(token).await, Ok(Some(name.clone())));
        assert_eq!(leases.is_held(&name).within(Duration::ZERO).await, Ok(true));
    }
}

#[tokio::test(start_paused = true)]
async fn only_stale_reads_work_on_an_isolated_node() {
    let cluster = MemoryCluster::<Leases>::start().await.unwrap();
    let leases = LeasesHandle::from(cluster.node(1).handle());
    leases.grant("a").await.unwrap();
    assert_eq!(leases.is_held("a").within(Duration::ZERO).await, Ok(true));

    cluster.isolate(1);

    assert!(leases.is_held("a").await.is_err());
    assert!(leases.is_held("a").within(Duration::from_secs(1)).await.is_err());
    assert_eq!(leases.is_held("a").within(Duration::from_mins(1)).await, Ok(true));
    assert_eq!(leases.is_held("a").local().await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn once_deduplicates_a_retry_and_rejects_another_command() {
    let node = Node::<Leases>::in_memory().await.unwrap();
    let leases = LeasesHandle::from(node.handle());
    let token = leases.grant("a").once("key").await.unwrap().unwrap();

    assert_eq!(leases.grant("a").once("key").await, Ok(Some(token)));
    let error = leases.grant("b").once("key").await.unwrap_err();
    assert_eq!(error.refusal(), Some(Refusal::KeyReused));
}

#[tokio::test(start_paused = true)]
async fn fenced_write_fails_once_the_leader_task_has_ended() {
    let cluster = MemoryCluster::<Leases>::start().await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let (leads, mut started) = tokio::sync::mpsc::unbounded_channel();
    let mut task = pin!(cluster.node(leader).while_leading(move |lead| {
        leads.send(lead).unwrap();
        std::future::pending::<()>()
    }));
    let lead = tokio::select! {
        () = &mut task => panic!("the node has stopped"),
        lead = started.recv() => lead.unwrap(),
    };
    let leases = LeasesHandle::from(lead.handle());
    assert!(leases.grant("a").fenced(&lead).await.unwrap().is_some());

    cluster.node(leader).transfer_leadership(leader % 3 + 1).await.unwrap();

    assert!(leases.grant("b").fenced(&lead).await.unwrap_err().is_definite());
    assert_eq!(leases.is_held("b").await, Ok(false));
}

/// This is the manual's recipe for a long timer.
#[tokio::test(start_paused = true)]
async fn watch_sees_a_timer_fire_after_the_clock_is_advanced() {
    let mut cluster = MemoryCluster::<Leases>::start().await.unwrap();
    cluster.stop(cluster.leader().await.unwrap());
    let leases = LeasesHandle::from(cluster.client());
    leases.grant("a").await.unwrap();
    let mut watch = leases.is_held("a").watch();
    assert_eq!(watch.next().await, Ok(true));
    assert_ne!(watch.position(), 0);

    tokio::time::advance(LEASE).await;

    let expired = TokioRuntime::timeout(LEASE / 20, watch.into_stream().next()).await;
    assert_eq!(expired.unwrap(), Some(Ok(false)));
}

#[test]
fn hooks_reach_the_trait() {
    let grant = LeasesCommand::Grant { name: "a".into() };
    let revoke = LeasesCommand::Revoke { name: "b".into() };

    assert_eq!(<Leases as StateMachine>::RELEASE, 2);
    assert_eq!(<Leases as StateMachine>::MAY_LOSE, ["Command::Grant.note"]);
    assert_eq!(<Leases as StateMachine>::data_name(), "Locks");
    assert_eq!([&grant, &revoke].map(<Leases as StateMachine>::since), [0, 1]);
    assert!(<Leases as StateMachine>::commutes(&grant, &revoke));
    assert_eq!(
        Leases::default().apply_at(grant, &At::with_order(7)),
        LeasesResponse::Grant(Some(7))
    );
}

#[tokio::test(start_paused = true)]
async fn unusual_signatures_work_in_both_modes() {
    let strong = Node::<Register>::in_memory().await.unwrap();
    let eventual = EventualNode::<Register>::in_memory().await.unwrap();

    for register in [strong.handle(), eventual.handle()].map(RegisterHandle::from) {
        TokioRuntime::spawn(register.write(1, 0).into_future()).await.unwrap().unwrap();
        assert_eq!(register.apply(1, &[2, 3]).await, Ok(7));
        assert_eq!(register.read().await, Ok(Register::new(7)));

        let write = RegisterCommand::Write { request: 9, at: 0 };
        let written = RegisterResponse::Write(());
        assert_eq!(register.batch(vec![write.clone()]).await, Ok(vec![written.clone()]));
        assert_eq!(register.as_ref().write_many([write]).await, [Ok(written)]);
    }
}

#[tokio::test(start_paused = true)]
async fn reply_of_another_method_is_an_error() {
    /// Replies with the wrong variant, as a hand-written version of `Leases` could.
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Confused;

    impl StateMachine for Confused {
        type Command = LeasesCommand;
        type Response = LeasesResponse;
        type Query = LeasesQuery;
        type Answer = LeasesAnswer;

        fn apply(&mut self, _: LeasesCommand) -> LeasesResponse {
            LeasesResponse::Revoke(())
        }

        fn query(&self, _: LeasesQuery) -> LeasesAnswer {
            LeasesAnswer::Granted(None)
        }
    }

    let node = Node::<Confused>::in_memory().await.unwrap().spoken_to_as::<Leases>();
    let leases = LeasesHandle::from(node.handle());

    let error = leases.grant("a").await.unwrap_err();
    assert_eq!((error.code(), error.is_definite()), (ErrorCode::CarriedOut, false));
    assert_eq!(leases.is_held("a").await.unwrap_err().code(), ErrorCode::Unreadable);
}

#[tokio::test(start_paused = true)]
async fn an_optional_reference_is_sent_as_its_owned_form() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Echo;

    #[sixbells::state_machine]
    impl Echo {
        pub(super) fn echo(&self, name: Option<&str>, tags: Option<&[u8]>) -> String {
            format!("{name:?} {tags:?}")
        }
    }

    let node = Node::<Echo>::in_memory().await.unwrap();
    let echo = EchoHandle::from(node.handle());
    assert_eq!(echo.echo(Some("a"), None).await.unwrap(), r#"Some("a") None"#);
    assert_eq!(echo.echo(None, Some(&[1])).await.unwrap(), "None Some([1])");
}

#[tokio::test(start_paused = true)]
async fn a_node_refuses_a_query_with_an_unknown_argument() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Newer;

    #[sixbells::state_machine]
    impl Newer {
        pub(crate) fn is_held(&self, _name: &str, _by: Option<&str>) -> bool {
            false
        }
    }

    let mut hosts = crate::support::Hosts::new(1, sixbells::Config::default());
    let _node = hosts.start::<Leases>(1).await;
    let client = NewerHandle::from(hosts.client::<Newer>());

    assert!(!client.is_held("a", None).await.unwrap());
    let error = client.is_held("a", Some("b")).await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::OlderRelease, "{error}");
}
