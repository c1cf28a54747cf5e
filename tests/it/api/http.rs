//! Tests the JSON API, row by row of the tables in its documentation.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use axum::body::{Body, to_bytes};
use futures_util::StreamExt;
use http::{Request, Response};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sixbells::{
    AdminClient, Config, EventualNode, Grouped, JsonClient, MemoryCluster, Node, StateMachine,
    http::{Api, Caller},
    schema::Schema,
};
use tower_service::Service;

use crate::support::{Hosts, TcpCluster, sleep_secs};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes(Vec<String>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Id(u64);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Opaque {
    Job { id: u64 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Numbers {
    small: u32,
    id: Id,
    by_id: BTreeMap<i64, u128>,
    opaque: Option<Opaque>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "data")]
enum Status {
    Failed(String),
    Queued,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Plan {
    #[serde(rename = "1")]
    Once,
    Wait(Duration),
    Ping(IpAddr, u8),
    Report(Status),
    All(Vec<Plan>),
}

#[sixbells::state_machine]
impl Notes {
    /// Not compiled, so its comment must not become that of the next method.
    #[cfg(false)]
    pub(crate) fn absent(&mut self) {}

    /// Adds a note.
    #[serde(alias = "Append")]
    pub(crate) fn add(&mut self, text: String) -> Result<usize, String> {
        assert_ne!(text, "secret");
        if text.is_empty() {
            return Err("empty".into());
        }
        self.0.push(text);
        Ok(self.0.len())
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn invert(&mut self, x: f32) -> Option<f32> {
        Some(1.0 / x)
    }

    /// Counts notes.
    #[serde(rename = "NoteCount")]
    pub(crate) fn count(&self, prefix: Option<String>) -> usize {
        let prefix = prefix.unwrap_or_default();
        assert_ne!(prefix, "secret");
        self.0.iter().filter(|note| note.starts_with(&prefix)).count()
    }

    pub(crate) fn echo(&self, numbers: Numbers) -> Numbers {
        numbers
    }

    pub(crate) fn document(&self, value: Value, copies: u8) -> Vec<Value> {
        vec![value; copies.into()]
    }

    #[expect(clippy::needless_pass_by_value, reason = "a query owns its arguments")]
    pub(crate) fn is_once(&self, plan: Plan) -> bool {
        plan == Plan::Once
    }

    pub(crate) fn by_pair(&self) -> BTreeMap<(u8, u8), u8> {
        BTreeMap::new()
    }
}

const METHODS: [&str; 6] = ["add", "invert", "note_count", "echo", "document", "is_once"];
const NOTE: &str = r#"{"text":"7 up"}"#;

async fn start() -> (MemoryCluster<Notes>, Api<Notes>) {
    let cluster = MemoryCluster::start().await.unwrap();
    let api = Api::new(cluster.node(cluster.leader().await.unwrap()).handle(), METHODS).unwrap();
    (cluster, api)
}

/// Sends a request whose `head` is a verb and a path, followed by a line for each header.
async fn open<S: StateMachine>(api: &Api<S>, head: &str, body: &str) -> Response<Body> {
    let mut lines = head.lines();
    let (verb, path) = lines.next().unwrap().split_once(' ').unwrap();
    let mut request = Request::builder().method(verb).uri(path);
    for line in lines {
        request = match line.split_once(": ").unwrap() {
            ("caller", name) => request.extension(Caller(name.into())),
            (name, value) => request.header(name, value),
        };
    }
    api.clone().call(request.body(body.to_owned()).unwrap()).await.unwrap().map(Body::new)
}

pub(super) async fn send<S: StateMachine>(api: &Api<S>, head: &str, body: &str) -> (u16, String) {
    let (head, body) = open(api, head, body).await.into_parts();
    let is_stream = head.headers["content-type"] == "text/event-stream";
    let cache_control = if is_stream { "no-store, no-transform" } else { "no-store" };
    assert_eq!(head.headers["cache-control"], cache_control);
    let body = to_bytes(body, usize::MAX).await.unwrap();
    (head.status.as_u16(), str::from_utf8(&body).unwrap().trim().to_owned())
}

fn ok(json: &str) -> (u16, String) {
    (200, json.to_owned())
}

#[track_caller]
fn assert_fails(response: &(u16, String), status: u16, applied: Option<bool>, cause: &str) {
    let failure: Value = serde_json::from_str(&response.1).unwrap();
    assert_eq!((response.0, failure.get("applied")), (status, Some(&json!(applied))), "{failure}");
    assert!(failure["code"].is_string() && response.1.contains(cause), "{failure}");
    assert!(!response.1.contains("secret"), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn serves_commands_and_queries_through_a_node_or_a_client() {
    let (cluster, api) = start().await;
    let gateway = Api::new(cluster.client(), METHODS).unwrap();

    let like_curl = "POST /add\ncontent-type: application/x-www-form-urlencoded";
    assert_eq!(send(&api, like_curl, NOTE).await, ok("1"));
    assert_eq!(send(&gateway, "POST /Add", &format!("\u{feff}{NOTE}\r\n")).await, ok("2"));

    assert_eq!(send(&api, "GET /note_count?prefix=7", "").await, ok("2"));
    assert_eq!(send(&api, "GET /NoteCount?prefix=7+d", "").await, ok("0"));
    assert_eq!(send(&gateway, "POST /note_count", "").await, ok("2"));
    assert_fails(
        &send(&api, "POST /add", r#"{"text":""}"#).await,
        422,
        Some(true),
        r#""error":"empty""#,
    );
}

#[tokio::test(start_paused = true)]
async fn bad_input_gets_its_cause_and_changes_nothing() {
    let (_cluster, api) = start().await;
    let deep = format!(r#"{{"copies":1,"value":{}{}}}"#, "[".repeat(2_000), "]".repeat(2_000));
    let large = format!(r#"{{"text":"{}"}}"#, "x".repeat(Config::default().command_bytes_max));

    for (head, body, status, cause) in [
        ("POST /clear", "", 404, "`add`, `document`"),
        ("GET /add/watch", "", 404, "only a query"),
        ("GET /add?text=a", "", 405, "POST"),
        ("DELETE /note_count", "", 405, "GET"),
        ("POST /add", "text=a", 400, "not valid JSON"),
        ("POST /add?text=a", "", 400, "in the body"),
        ("POST /add", "{}", 400, "missing field `text`"),
        ("POST /add", r#"["a"]"#, 400, "expected {text: string}"),
        ("POST /add", r#"{"text":1}"#, 400, "`text`: found `1`; expected string"),
        ("POST /add", r#"{"text":"a","txet":1}"#, 400, "unknown field `txet`"),
        ("POST /add\nidempotency-key: ", NOTE, 400, "empty"),
        ("POST /invert", r#"{"x":1e99}"#, 400, "expected f32"),
        ("GET /note_count?prefx=a", "", 400, "expected `prefix`"),
        ("GET /note_count?prefix=a&prefix=b", "", 400, "twice"),
        ("POST /add", r#"{"text":"a","text":"b"}"#, 400, "twice"),
        ("GET /note_count?prefix=%FF", "", 400, "UTF-8"),
        ("GET /note_count", NOTE, 400, "query string"),
        ("POST /document", &deep, 400, "nested"),
        ("POST /add\ncontent-encoding: gzip", NOTE, 415, "compressed"),
        ("POST /add", &large, 413, "command"),
        ("POST /add", &" ".repeat(5 << 20), 413, "body"),
    ] {
        assert_fails(&send(&api, head, body).await, status, Some(false), cause);
    }
    assert_eq!(send(&api, "GET /note_count", "").await, ok("0"));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Forms;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Names {
    One(String),
    Many(Vec<String>),
}

/// An opaque type of which no large value may be decoded.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct SmallValue(Value);

impl<'de> Deserialize<'de> for SmallValue {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(input)?;
        assert!(value.as_str().is_none_or(|text| text.len() < 1_000), "a large value was decoded");
        Ok(Self(value))
    }
}

#[sixbells::state_machine]
impl Forms {
    pub(crate) fn store(&mut self, _value: SmallValue, _status: Option<Status>) {}

    pub(crate) fn echo(
        &self,
        flag: Option<bool>,
        tags: Option<Vec<String>>,
        names: Option<Names>,
    ) -> (Option<bool>, Option<Vec<String>>, Option<Names>) {
        (flag, tags, names)
    }
}

#[tokio::test(start_paused = true)]
async fn a_query_string_may_be_written_as_common_libraries_do() {
    let node = Node::<Forms>::in_memory().await.unwrap();
    let api = Api::new(node.handle(), ["echo"]).unwrap();
    let get = async |query| send(&api, &format!("GET /echo?{query}"), "").await;

    assert_eq!(get("flag=True&tags=a&tags=1").await, ok(r#"[true,["a","1"],null]"#));
    assert_eq!(get("flag=False&tags=True").await, ok(r#"[false,["True"],null]"#));
    assert_eq!(get("tags=[%22a%22]&names=a&names=b").await, ok(r#"[null,["a"],["a","b"]]"#));
    assert_eq!(get("tags=[]&names=+49").await, ok(r#"[null,[]," 49"]"#));
    assert_eq!(get("tags=null").await, ok("[null,null,null]"));
    assert_fails(&get("tags=[a").await, 400, Some(false), "expected [string, ...]");
    assert_fails(&get("names=123").await, 400, Some(false), "quote it");
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_short_and_needs_neither_the_body_nor_the_value() {
    let node = Node::<Forms>::in_memory().await.unwrap();
    let api = Api::new(node.handle(), ["store"]).unwrap();

    let large = format!(r#"{{"value":"{}"}}"#, "z".repeat(Config::default().command_bytes_max));
    assert_fails(&send(&api, "POST /store", &large).await, 413, Some(false), "command");

    let status = format!(r#"{{"type":"Queued","data":"{}"}}"#, "x".repeat(100_000));
    let wrong = send(&api, "POST /store", &format!(r#"{{"value":1,"status":{status}}}"#)).await;
    assert_fails(&wrong, 400, Some(false), "expected");
    assert!(wrong.1.len() < 3_000, "{} bytes", wrong.1.len());

    let request = Request::post("/store").body(DeclaredOnly).unwrap();
    assert_eq!(api.clone().call(request).await.unwrap().status(), 413);
}

#[tokio::test(start_paused = true)]
async fn a_refused_body_is_read_unless_its_sender_waits() {
    let (_cluster, api) = start().await;
    for (header, chunks_read) in [("accept", 3), ("expect", 0)] {
        let read = Arc::new(AtomicUsize::new(0));
        let count = read.clone();
        let chunks = futures_util::stream::iter(["{}"; 3]).map(move |chunk| {
            count.fetch_add(1, Relaxed);
            Ok::<_, std::io::Error>(chunk)
        });

        let request = Request::post("/typo").header(header, "any").body(Body::from_stream(chunks));
        assert_eq!(api.clone().call(request.unwrap()).await.unwrap().status(), 404);
        assert_eq!(read.load(Relaxed), chunks_read, "{header}");
    }
}

/// A body of 50 MB, whose sender waits for `100 Continue`.
struct DeclaredOnly;

impl http_body::Body for DeclaredOnly {
    type Data = bytes::Bytes;
    type Error = !;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Self::Data>, !>>> {
        panic!("the body was requested");
    }

    fn size_hint(&self) -> http_body::SizeHint {
        http_body::SizeHint::with_exact(50_000_000)
    }
}

#[tokio::test(start_paused = true)]
async fn watchers_of_one_query_share_each_event() {
    let (_cluster, api) = start().await;
    let watch = async || open(&api, "GET /note_count/watch", "").await.into_body();
    let mut streams = [watch().await.into_data_stream(), watch().await.into_data_stream()];
    send(&api, "POST /add", NOTE).await;

    for expected in ["data: 0\n\n", "data: 1\n\n"] {
        let one = streams[0].next().await.unwrap().unwrap();
        let other = streams[1].next().await.unwrap().unwrap();
        assert_eq!((&one[..], one.as_ptr()), (expected.as_bytes(), other.as_ptr()));
    }
}

#[tokio::test(start_paused = true)]
async fn an_undocumented_spelling_gets_the_right_path() {
    let (_cluster, api) = start().await;
    for name in
        "noteCount Note_Count note__count _note_count note_count_ /note_count NoteCount/".split(' ')
    {
        let response = send(&api, &format!("POST /{name}"), "").await;
        assert_fails(&response, 404, Some(false), "as `/note_count`");
    }
    let watch = send(&api, "GET /note_count/watch/", "").await;
    assert_fails(&watch, 404, Some(false), "as `/note_count/watch`");
}

#[tokio::test(start_paused = true)]
async fn an_alias_of_a_method_gives_the_same_results() {
    let (cluster, _) = start().await;
    let api = Api::new(cluster.client(), ["append"]).unwrap();
    assert_fails(&send(&api, "POST /append", r#"{"text":""}"#).await, 422, Some(true), "empty");
    assert_eq!(send(&api, "POST /append", NOTE).await, ok("1"));
}

#[tokio::test(start_paused = true)]
async fn a_query_string_rounds_no_opaque_number() {
    let (_cluster, api) = start().await;
    // Otherwise, the result would not show whether an integer had arrived as a string.
    let api = api.never_quote_integers();
    for (value, json) in [
        ("18446744073709551615", "[18446744073709551615]"),
        ("-9007199254740993", "[-9007199254740993]"),
        ("0.10", "[0.1]"),
        ("12E2", "[1200.0]"),
        ("48.858370000000001", "[48.85837]"),
        ("12345678901234567.89", r#"["12345678901234567.89"]"#),
        ("18446744073709551617", r#"["18446744073709551617"]"#),
    ] {
        assert_eq!(
            send(&api, &format!("GET /document?copies=1&value={value}"), "").await,
            ok(json)
        );
    }
    assert_eq!(send(&api, "GET /is_once?plan=1", "").await, ok("true"));
}

#[tokio::test(start_paused = true)]
async fn a_wrong_argument_gets_its_path_and_its_shape() {
    let (_cluster, api) = start().await;
    for (plan, path, shape) in [
        (r#"{"Wait":5}"#, "plan.Wait", "{nanos: u32, secs: u64}"),
        (r#"{"All":["1",{"Wait":{"secs":5}}]}"#, "plan.All.1.Wait", "{nanos: u32, secs: u64}"),
        (r#"{"All":[{"Ping":["x",1]}]}"#, "plan.All.0.Ping.0", "string"),
        (r#"{"Ping":["::1",256]}"#, "plan.Ping.1", "u8"),
        (r#"{"Ping":["::1"]}"#, "plan.Ping", "[string, u8]"),
        (r#"{"Report":{"type":"Failed"}}"#, "plan.Report", "{data?: any, type: "),
        (r#""Twice""#, "plan", "{All: [Plan, ...]}"),
    ] {
        let response = send(&api, "POST /is_once", &format!(r#"{{"plan":{plan}}}"#)).await;
        assert_fails(&response, 400, Some(false), &format!("`{path}`: "));
        assert_fails(&response, 400, Some(false), shape);
    }
}

#[tokio::test(start_paused = true)]
async fn the_root_describes_the_listed_methods_only() {
    let (_cluster, api) = start().await;
    let (status, listing) = send(&api, "GET /", "").await;
    assert_eq!(status, 200);
    let listing: Value = serde_json::from_str(&listing).unwrap();

    let commands = json!({
        "add": { "arguments": "{text: string}", "result": "u64", "error": "string" },
        "invert": { "arguments": "{x: f32}", "result": "f32 | null" },
    });
    assert_eq!(listing["commands"], commands);
    let queries = listing["queries"].as_object().unwrap();
    assert!(queries.keys().eq(["document", "echo", "is_once", "note_count"]));
    assert_eq!(queries["note_count"]["arguments"], "{prefix?: string | null}");
    assert_eq!(queries["document"]["arguments"], "{copies: u8, value: any}");
    assert_eq!(queries["echo"], json!({ "arguments": "{numbers: Numbers}", "result": "Numbers" }));
    let types = json!({
        "Duration": "{nanos: u32, secs: u64}",
        "Numbers": r#"{by_id: {[i64]: u128}, id: u64, opaque?: {type: "Job", ...} | null, small: u32}"#,
        "Plan": "\"1\" | {All: [Plan, ...]} | {Ping: [string, u8]} | {Report: Status} | {Wait: Duration}",
        "Status": "{data?: any, type: Status#2}",
        "Status#2": r#""Failed" | "Queued""#,
    });
    assert_eq!(listing["types"], types);
    assert_eq!(send(&api, "POST /", "").await.0, 404);
}

#[tokio::test(start_paused = true)]
async fn openapi_describes_the_listed_methods_under_their_listed_names() {
    let (cluster, _) = start().await;
    let api = Api::new(cluster.client(), ["append", "note_count"]).unwrap();
    let (_, document) = send(&api, "GET /openapi.json", "").await;
    let paths = &serde_json::from_str::<Value>(&document).unwrap()["paths"];

    assert!(paths.as_object().unwrap().keys().eq(["/append", "/note_count", "/note_count/watch"]));
    assert_eq!(paths["/append"]["post"]["description"], "Adds a note.");
    assert_eq!(paths["/note_count"]["get"]["description"], "Counts notes.");
    assert!(!document.contains("Plan"), "{document}");
}

#[tokio::test(start_paused = true)]
async fn openapi_names_an_enum_with_a_tag_and_allows_its_fields() {
    let (_cluster, api) = start().await;
    let document = get_json(&api, "/openapi.json").await;
    let opaque = &document["components"]["schemas"]["Opaque"];
    assert_eq!(opaque["properties"]["type"]["enum"], json!(["Job"]));
    assert_eq!(opaque["additionalProperties"], true);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Catalog;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Page<T> {
    items: Vec<T>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "data")]
enum Change<T> {
    Added(T),
    Cleared,
}

#[sixbells::state_machine]
impl Catalog {
    pub(crate) fn ids(&self) -> Page<Id> {
        Page { items: Vec::new() }
    }

    pub(crate) fn names(&self) -> Page<Option<String>> {
        Page { items: Vec::new() }
    }

    pub(crate) fn last_change(&self) -> Change<Id> {
        Change::Cleared
    }

    pub(crate) fn echo(&self, results: Vec<Result<(), String>>) -> Vec<Result<(), String>> {
        results
    }
}

async fn get_json<S: StateMachine>(api: &Api<S>, path: &str) -> Value {
    serde_json::from_str(&send(api, &format!("GET {path}"), "").await.1).unwrap()
}

#[tokio::test(start_paused = true)]
async fn openapi_gives_a_128_bit_integer_the_widest_format() {
    let (_cluster, api) = start().await;
    let document = get_json(&api, "/openapi.json").await;
    let by_id = &document["components"]["schemas"]["Numbers"]["properties"]["by_id"];
    assert_eq!(by_id["additionalProperties"]["anyOf"][0]["format"], "int64");
}

#[tokio::test(start_paused = true)]
async fn a_variant_that_holds_a_unit_is_described_as_it_is_sent() {
    let node = Node::<Catalog>::in_memory().await.unwrap();
    let api = Api::new(node.handle(), ["echo"]).unwrap();
    let results = r#"[{"Ok":null}]"#;
    assert_eq!(send(&api, "POST /echo", &format!(r#"{{"results":{results}}}"#)).await, ok(results));

    let listing = get_json(&api, "/").await;
    assert_eq!(listing["types"], json!({ "Result": "{Err: string} | {Ok: null}" }));
    let document = get_json(&api, "/openapi.json").await;
    let variant = &document["components"]["schemas"]["ResultOfUnitStringOk"];
    assert_eq!(variant["properties"], json!({ "Ok": { "type": "null" } }));

    // The stored schema must keep its fingerprint.
    let stored = json!(Schema::of::<Result<(), String>>());
    assert_eq!(stored["types"]["Result"]["variants"]["Ok"], json!({ "plain": "nothing" }));
}

#[tokio::test(start_paused = true)]
async fn openapi_names_a_generic_type_after_its_arguments() {
    let node = Node::<Catalog>::in_memory().await.unwrap();
    let schemas = async |methods: &[&str]| {
        let api = Api::new(node.handle(), methods.iter().copied()).unwrap();
        get_json(&api, "/openapi.json").await["components"]["schemas"].clone()
    };
    let before = schemas(&["names"]).await;
    let after = schemas(&["ids", "last_change", "names"]).await;

    assert!(before.as_object().unwrap().keys().eq(["ApiFailure", "PageOfOptionString"]));
    assert_eq!(after["PageOfOptionString"], before["PageOfOptionString"]);
    assert_eq!(after["PageOfId"]["properties"]["items"]["items"]["anyOf"][0]["type"], "integer");
    assert_eq!(after["ChangeOfId"]["required"], json!(["type"]));
}

#[tokio::test(start_paused = true)]
async fn openapi_offers_turn_wherever_it_offers_wait() {
    let node = Node::<ByHand>::in_memory().await.unwrap();
    let api = Api::new(node.handle(), ["set_value", "clear"]).unwrap();
    let paths = &get_json(&api, "/openapi.json").await["paths"];

    let waiting = &paths["/set_value"]["post"];
    let names = waiting["parameters"].as_array().unwrap().iter().map(|each| &each["name"]);
    assert_eq!(Vec::from_iter(names), ["Idempotency-Key", "wait", "turn"]);
    assert_eq!(waiting["parameters"][2].get("deprecated"), None);
    let no_turn = &waiting["responses"]["409"]["content"]["application/json"]["schema"];
    assert_eq!(no_turn["$ref"], "#/components/schemas/ApiFailure");

    let plain = &paths["/clear"]["post"];
    assert_eq!(plain["parameters"].get(1), None);
    assert_eq!(plain["responses"].get("409"), None);
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Slot(bool);

#[sixbells::state_machine]
impl Slot {
    #[waits_for(is_free)]
    pub(crate) fn fill(&mut self) {
        self.0 = true;
    }

    pub(crate) fn is_free(&self) -> bool {
        !self.0
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_gets_no_turn_does_not_look_like_a_success() {
    let cluster = MemoryCluster::<Slot>::start().await.unwrap();
    let api = Api::new(cluster.node(cluster.leader().await.unwrap()).handle(), ["fill"]).unwrap();
    assert_eq!(send(&api, "POST /fill?turn=2s", "").await, ok("null"));
    assert_fails(&send(&api, "POST /fill?turn=2s", "").await, 409, Some(false), "no-turn");
}

#[tokio::test(start_paused = true)]
async fn each_caller_has_its_own_idempotency_keys() {
    let (_cluster, api) = start().await;
    for _ in 0..2 {
        assert_eq!(send(&api, "POST /add\nidempotency-key: ab", NOTE).await, ok("1"));
        assert_eq!(send(&api, "POST /add\nidempotency-key: ab\ncaller: a", NOTE).await, ok("2"));
        assert_eq!(send(&api, "POST /add\nidempotency-key: b\ncaller: aa", NOTE).await, ok("3"));
    }
    let other = send(&api, "POST /add\nidempotency-key: ab", r#"{"text":"b"}"#).await;
    assert_fails(&other, 422, None, "key-reused");
    assert_fails(&other, 422, None, "has run");
}

#[tokio::test(start_paused = true)]
async fn a_failure_of_the_cluster_says_whether_the_attempt_ran() {
    let (cluster, api) = start().await;
    send(&api, "POST /add", NOTE).await;
    cluster.isolate(cluster.leader().await.unwrap());

    let unknown = send(&api, "POST /add\nidempotency-key: k", NOTE).await;
    assert_fails(&unknown, 504, None, "unknown");
    assert_fails(&unknown, 504, None, "resend with the same key");
    let next = send(&api, "POST /add\nidempotency-key: other", NOTE).await;
    assert_fails(&next, 503, Some(false), "no-leader");

    cluster.heal();
    sleep_secs(5).await;
    assert_eq!(send(&api, "POST /add\nidempotency-key: k", NOTE).await, ok("2"));
}

#[tokio::test(start_paused = true)]
async fn a_panic_or_a_lossy_result_is_a_server_error() {
    let (_cluster, api) = start().await;
    let secret = r#"{"text":"secret"}"#;
    assert_fails(&send(&api, "POST /add", secret).await, 500, Some(false), "panicked");
    assert_fails(
        &send(&api, "GET /note_count?prefix=secret", "").await,
        500,
        Some(false),
        "panicked",
    );
    assert_fails(&send(&api, "POST /invert", r#"{"x":0}"#).await, 500, Some(true), "infinity");

    let mut hosts = Hosts::new(1, Config::default());
    let builder = hosts.builder::<Notes>(1).catch_panics(false);
    let unprotected = builder.start_on(hosts.environment(1)).await.unwrap();
    let api = Api::new(unprotected.handle(), METHODS).unwrap();
    let in_flight = send(&api, "POST /add", secret).await;
    assert_fails(&in_flight, 504, None, "stopped");
    assert_fails(&in_flight, 504, None, "resend with the same key");
    assert_fails(&send(&api, "POST /add", NOTE).await, 503, Some(false), "stopped");
    assert_fails(&send(&api, "GET /note_count", "").await, 503, Some(false), "stopped");
}

#[tokio::test(start_paused = true)]
async fn a_watch_sends_results_and_keep_alives_and_ends_at_an_error() {
    let (cluster, api) = start().await;
    let response = open(&api, "GET /note_count/watch", "").await;
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    assert_eq!(response.headers()["x-accel-buffering"], "no");
    let mut events = response.into_body().into_data_stream().map(Result::unwrap);

    assert_eq!(events.next().await.unwrap(), "data: 0\n\n");
    assert_eq!(events.next().await.unwrap(), ":\n\n");
    send(&api, "POST /add", NOTE).await;
    assert_eq!(events.next().await.unwrap(), "data: 1\n\n");

    cluster.isolate(cluster.leader().await.unwrap());
    let rest: Vec<_> = events.take(10).collect().await;
    assert!(rest.len() < 10 && rest.last().unwrap().starts_with(b"event: failure"), "{rest:?}");
}

#[tokio::test(start_paused = true)]
async fn an_event_source_gets_an_outage_as_an_event() {
    let (cluster, api) = start().await;
    cluster.isolate(cluster.leader().await.unwrap());
    sleep_secs(5).await;
    let get = async |path| send(&api, &format!("GET {path}\naccept: text/event-stream"), "").await;

    let (status, events) = get("/note_count/watch").await;
    assert!(status == 200 && events.starts_with("event: failure\ndata: {"), "{events}");
    assert_eq!(events.lines().count(), 2);

    assert_eq!(get("/note_count/watch?prefx=a").await.0, 400);
    assert_eq!(get("/note_count").await.0, 503);
    assert_eq!(send(&api, "GET /note_count/watch", "").await.0, 503);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_leaves_only_submitted_writes_in_doubt() {
    let (cluster, api) = start().await;
    let leader = cluster.leader().await.unwrap();
    send(&api, "POST /add", NOTE).await;
    cluster.isolate(leader);

    let (submitted, stopped) = tokio::join!(
        biased;
        send(&api, "POST /add\nidempotency-key: k", NOTE),
        cluster.node(leader).run_until(async {}),
    );
    stopped.unwrap();

    assert_fails(&submitted, 504, None, "resend with the same key");
    for head in ["POST /add", "POST /add\nidempotency-key: other"] {
        assert_fails(&send(&api, head, NOTE).await, 503, Some(false), "stopped");
    }
}

#[tokio::test(start_paused = true)]
async fn an_anonymous_caller_is_served_only_at_loopback() {
    let (_cluster, api) = start().await;
    for host in [
        "other.example:8080",
        "10.0.0.1",
        "0.0.0.0:8080",
        "[2001:db8::1]:8080",
        "localhost.other.example",
        "127.0.0.1.other.example:8080",
        "localhost:80@other.example",
        "",
    ] {
        for request in ["POST /add", "GET /note_count/watch", "GET /", "GET /openapi.json"] {
            let response = send(&api, &format!("{request}\nhost: {host}"), NOTE).await;
            assert_fails(&response, 401, Some(false), "Caller");
            assert_fails(&response, 401, Some(false), "Api::public");
        }
    }
    assert_eq!(send(&api, "POST http://other.example/add", NOTE).await.0, 401, "as in HTTP/2");

    for host in ["localhost", "LocalHost:8080", "127.0.0.1", "127.0.1.2:8080", "[::1]", "[::1]:80"]
    {
        assert_eq!(
            send(&api, &format!("GET /note_count\nhost: {host}"), "").await,
            ok("0"),
            "{host}"
        );
    }
    assert_eq!(send(&api, "POST /add\nhost: other.example\ncaller: a", NOTE).await, ok("1"));
}

#[tokio::test(start_paused = true)]
async fn a_public_api_serves_every_host_with_the_same_keys() {
    let (_cluster, api) = start().await;
    assert_eq!(send(&api, "POST /add\nhost: localhost\nidempotency-key: k", NOTE).await, ok("1"));

    let api = api.public();
    assert_eq!(send(&api, "POST /add\nhost: api\nidempotency-key: k", NOTE).await, ok("1"));
    assert_eq!(send(&api, "POST /add\nhost: api\nidempotency-key: l", NOTE).await, ok("2"));
}

#[tokio::test(start_paused = true)]
async fn a_foreign_page_cannot_write() {
    let (_cluster, api) = start().await;
    for (headers, status) in [
        ("sec-fetch-site: cross-site", 403),
        ("sec-fetch-site: same-site", 403),
        ("sec-fetch-site: cross-site\ncontent-type: text/plain; application/json", 403),
        ("host: localhost:80\norigin: http://localhost:81", 403),
        ("origin: null", 403),
        ("host: localhost:80\norigin: http://localhost:80", 200),
        ("sec-fetch-site: same-origin\norigin: https://proxy", 200),
        ("sec-fetch-site: cross-site\ncontent-type: application/json; charset=utf-8", 200),
    ] {
        assert_eq!(send(&api, &format!("POST /add\n{headers}"), NOTE).await.0, status, "{headers}");
    }
}

#[tokio::test(start_paused = true)]
async fn large_integers_are_exact_in_both_forms() {
    let (_cluster, api) = start().await;
    let api = api.never_quote_integers();
    let quoting = api.clone().quote_large_integers();
    let echo = async |api, numbers: &str| {
        send(api, "POST /echo", &format!(r#"{{"numbers":{numbers}}}"#)).await
    };
    let plain = format!(r#"{{"small":1,"id":2,"by_id":{{"-3":{}}},"opaque":null}}"#, u128::MAX);
    let quoted =
        format!(r#"{{"small":1,"id":"2","by_id":{{"-3":"{}"}},"opaque":null}}"#, u128::MAX);

    assert_eq!(echo(&api, &quoted).await, ok(&plain));
    assert_eq!(echo(&quoting, &plain).await, ok(&quoted));

    let opaque = quoted.replace("null", r#"{"type":"Job","id":"4"}"#);
    assert_eq!(echo(&quoting, &opaque.replace(r#""4""#, "4")).await, ok(&opaque));
    assert_fails(&echo(&quoting, &opaque).await, 400, Some(false), "expected u64");
}

#[tokio::test(start_paused = true)]
async fn only_unsafe_integers_are_quoted_by_default() {
    let (_cluster, api) = start().await;
    let safe = r#"{"replicas":3},9007199254740991,-9007199254740991"#;
    let body = format!(r#"{{"copies":1,"value":[{safe},9007199254740992,-9007199254740992]}}"#);
    let quoted = format!(r#"[[{safe},"9007199254740992","-9007199254740992"]]"#);
    assert_eq!(send(&api, "POST /document", &body).await, ok(&quoted));

    let by_id = format!(r#"{{"{}":"{}"}}"#, i64::MIN, u128::MAX);
    let numbers =
        format!(r#"{{"small":1,"id":2,"by_id":{by_id},"opaque":{{"type":"Job","id":4}}}}"#);
    assert_eq!(
        send(&api, "POST /echo", &format!(r#"{{"numbers":{numbers}}}"#)).await,
        ok(&numbers)
    );
}

#[tokio::test(start_paused = true)]
async fn mistakes_in_the_setup_fail_at_startup() {
    let node = Node::<Notes>::in_memory().await.unwrap();
    let eventual = EventualNode::<Notes>::in_memory().await.unwrap();
    for (handle, method, cause) in [
        (node.handle(), "count", "`is_once`, `note_count`"),
        (node.handle(), "by_pair", "list of pairs"),
        (eventual.handle(), "add", "strong mode"),
    ] {
        let error = Api::new(handle, [method]).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct ByHand(BTreeMap<u64, i64>);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Command {
    SetValue(u64, i64),
    Clear,
}

impl StateMachine for ByHand {
    type Command = Command;
    type Response = ();
    type Query = Opaque;
    type Answer = Option<i64>;

    fn apply(&mut self, command: Command) {
        match command {
            Command::SetValue(id, value) => drop(self.0.insert(id, value)),
            Command::Clear => self.0.clear(),
        }
    }

    fn query(&self, Opaque::Job { id }: Opaque) -> Option<i64> {
        self.0.get(&id).copied()
    }

    fn waits_for(command: &Command) -> Option<Opaque> {
        Self::key(command).map(|id| Opaque::Job { id })
    }
}

impl Grouped for ByHand {
    type Key = u64;

    fn key(command: &Command) -> Option<u64> {
        if let Command::SetValue(id, _) = command { Some(*id) } else { None }
    }

    fn asked(Opaque::Job { id }: &Opaque) -> Option<u64> {
        Some(*id)
    }
}

#[tokio::test]
async fn both_listings_mark_the_commands_that_can_wait() {
    let cluster = TcpCluster::<ByHand>::new(1);
    let node = cluster.builder(1).start().await.unwrap();
    let api = Api::new(node.handle(), ["set_value", "clear"]).unwrap();
    let listing: Value = serde_json::from_str(&send(&api, "GET /", "").await.1).unwrap();
    assert_eq!(listing["commands"]["set_value"]["can_wait"], true);
    assert_eq!(listing["commands"]["clear"].get("can_wait"), None);

    let admin = AdminClient::connect(&cluster.addrs, "").unwrap();
    let text = JsonClient::connect(&admin).await.unwrap().list().to_string();
    let commands = "write clear\n  arguments  {}\n  result     null\n\
                    write set_value\n  arguments  [u64, i64]\n  result     null\n  can wait   yes\n";
    assert!(text.starts_with(commands), "{text}");
}

#[tokio::test(start_paused = true)]
async fn each_shard_of_a_hand_written_machine_serves_its_own_keys() {
    let mut owners = 0;
    for shard in 0..2 {
        let mut hosts = Hosts::new(1, Config::default());
        let builder = hosts.builder::<ByHand>(1).group(shard, 2);
        let node = builder.start_on(hosts.environment(1)).await.unwrap();
        let api = Api::new(node.handle(), ["SetValue", "clear", "job"]).unwrap();

        assert_eq!(send(&api, "POST /clear", "").await, ok("null"));
        if send(&api, "POST /set_value", "[7,-1]").await == ok("null") {
            assert_eq!(send(&api, "GET /job?id=7", "").await, ok("-1"));
            assert_fails(&send(&api, "GET /job?type=Other", "").await, 400, Some(false), "`type`");
            owners += 1;
        }
    }
    assert_eq!(owners, 1);
}
