//! Fuzz targets for the decoders of untrusted bytes.
//!
//! [`DECODERS`] lists the targets, most of which are defined next to the code that they exercise.
//! Each accepts arbitrary bytes and returns whether they decoded. The properties under test are:
//!
//! - A decoder does not panic, hang, or allocate much more memory than the size of its input.
//! - A decoded value survives an encode/decode round trip.
//!
//! An attacker can compute checksums too, so each input is also tried with its checksums fixed up.
//!
//! This module is public only for `tests/fuzz`, and is not part of the API.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
// Only the corpus of certificates needs this dependency of the feature `plant`.
#[cfg(all(feature = "plant", not(feature = "tls")))]
use base64 as _;
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use crate::{
    command::{
        applier::{Applier, Outcome},
        batch::ProposalBatch,
        proposal::{Proposal, ProposalKind},
        version::ClusterVersion,
    },
    encoding::{
        codec,
        payload::{
            self, Encoding, downgrade::DowngradedCommand, hasher, observed_schema::SchemaSummary,
            token_reader::TokenReader,
        },
    },
    error::Error,
    json::UnsafeIntegers,
    machine::{StateMachine, erased::TypedMachine},
    node::offline::inspect::BackupSummary,
    schema::Schema,
    status::{
        strong::Status,
        watch::{AppliedCommand, ChangeBackfill, WatchEvent},
    },
    storage::{Backup, LogId},
    transport::{
        Kind, Message,
        protocol_version::{self, PROTOCOL_VERSION},
        rpc::{AdminRequest, NodeInfo, ProbeRequest, SnapshotChunk, StatusRequest},
        versioned::{self, Versioned},
        wire::{self, Frame, FrameError, Hello, SkippedFrame, Welcome},
    },
    types::time::Time,
};

/// A fuzz target and its seed inputs.
#[derive(Debug)]
pub struct Decoder {
    /// The target's name, which is also the name of its corpus in `tests/fuzz/corpus`.
    pub name: &'static str,
    /// Runs the target, and returns whether the input decoded.
    pub read: fn(&[u8]) -> bool,
    /// Generates valid inputs.
    seeds: fn() -> Vec<Vec<u8>>,
}

const fn decoder(
    name: &'static str,
    read: fn(&[u8]) -> bool,
    seeds: fn() -> Vec<Vec<u8>>,
) -> Decoder {
    Decoder { name, read, seeds }
}

/// All fuzz targets.
pub const DECODERS: &[Decoder] = &[
    decoder("backups", crate::storage::fuzz::fuzz_backup, crate::storage::fuzz::backup_seeds),
    #[cfg(feature = "tls")]
    decoder(
        "certificates",
        crate::transport::tls::fuzz::fuzz_certificates,
        crate::transport::tls::fuzz::pem_corpus,
    ),
    decoder(
        "files",
        crate::storage::fuzz::fuzz_metadata_file,
        crate::storage::fuzz::metadata_file_seeds,
    ),
    decoder("frames", fuzz_frames, frame_seeds),
    decoder("messages", fuzz_messages, message_seeds),
    decoder("paxos", crate::eventual::fuzz::fuzz_paxos, crate::eventual::fuzz::paxos_seeds),
    decoder("records", crate::storage::fuzz::fuzz_log, crate::storage::fuzz::log_seeds),
    #[cfg(feature = "tls")]
    decoder(
        "secrets",
        crate::transport::tls::fuzz::fuzz_secret,
        crate::transport::tls::fuzz::secret_corpus,
    ),
    decoder("skips", crate::storage::fuzz::fuzz_skip, crate::storage::fuzz::skip_seeds),
    decoder("snapshots", crate::storage::fuzz::fuzz_snapshot, crate::storage::fuzz::snapshot_seeds),
    decoder("states", fuzz_state, state_seeds),
    decoder("values", fuzz_values, value_seeds),
];

impl Decoder {
    /// Looks up a target by name.
    pub fn named(name: &str) -> Option<&'static Self> {
        DECODERS.iter().find(|decoder| decoder.name == name)
    }

    /// Returns valid inputs with which to seed the fuzzer.
    pub fn inputs(&self) -> Vec<Vec<u8>> {
        (self.seeds)()
    }
}

/// Parses a corpus that has one hexadecimal input or `#` comment per line. The caller reads the
/// file, because the published package does not include it.
pub fn unpacked(corpus: &str) -> impl Iterator<Item = Vec<u8>> {
    let lines = corpus.lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| {
        let digits = line.as_bytes().chunks(2);
        let bytes = digits.map(|two| u8::from_str_radix(&String::from_utf8_lossy(two), 16));
        bytes.collect::<Result<_, _>>().expect("a corpus has hexadecimal digits and comments")
    })
}

/// The round-trip check and seed generator for one message type that [`codec`] decodes.
pub(crate) struct MessageFuzzer {
    check: fn(&[u8]) -> bool,
    seeds: fn() -> Vec<Vec<u8>>,
}

impl MessageFuzzer {
    pub(crate) const fn new<T: Serialize + DeserializeOwned>() -> Self {
        Self { check: check_round_trip::<T>, seeds: generate_seeds::<T> }
    }
}

/// Returns whether `bytes` decode as a `T`. Panics if they do but the value does not round-trip.
pub(crate) fn check_round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Ok(value) = codec::decode::<T>(bytes) else { return false };
    let encoded = codec::encode(&value);
    let decoded: T = codec::decode(&encoded).expect("an encoded value must decode");
    assert_eq!(codec::encode(&decoded), encoded, "{}", std::any::type_name::<T>());
    true
}

/// Generates valid encodings of any type, by finding the shortest decodable prefix of a few
/// repeating byte patterns.
fn generate_seeds<T: Serialize + DeserializeOwned>() -> Vec<Vec<u8>> {
    let patterns: [&[u8]; 4] = [&[0], &[1, 0, 0, 0, 0, 0, 0, 0], &[0, 0, 0, 1], &[1, 1, 0]];
    // 600 bytes is an arbitrary bound on the search.
    let shortest_valid_prefix = |pattern: &&[u8]| {
        let bytes: Vec<u8> = pattern.iter().copied().cycle().take(600).collect();
        (0..bytes.len())
            .map(|end| &bytes[..end])
            .find(|bytes| codec::decode::<T>(bytes).is_ok())
            .map(<[u8]>::to_vec)
    };
    patterns.iter().filter_map(shortest_valid_prefix).collect()
}

const MESSAGES: &[MessageFuzzer] = &[
    MessageFuzzer::new::<Hello>(),
    MessageFuzzer::new::<Welcome>(),
    MessageFuzzer::new::<Proposal>(),
    MessageFuzzer::new::<ProposalBatch>(),
    MessageFuzzer::new::<ProbeRequest>(),
    MessageFuzzer::new::<AdminRequest>(),
    MessageFuzzer::new::<StatusRequest>(),
    MessageFuzzer::new::<SnapshotChunk>(),
    MessageFuzzer::new::<Result<Outcome, Error>>(),
    MessageFuzzer::new::<Result<NodeInfo, Error>>(),
    MessageFuzzer::new::<Result<Bytes, Error>>(),
    MessageFuzzer::new::<Result<DowngradedCommand, Error>>(),
    MessageFuzzer::new::<Result<Option<WatchEvent>, Error>>(),
    MessageFuzzer::new::<Result<Option<Vec<AppliedCommand>>, Error>>(),
    MessageFuzzer::new::<Result<Option<ChangeBackfill>, Error>>(),
    MessageFuzzer::new::<Result<SchemaSummary, Error>>(),
];

fn all_message_fuzzers() -> impl Iterator<Item = &'static MessageFuzzer> {
    MESSAGES.iter().chain(crate::strong::fuzz::MESSAGES).chain(crate::eventual::fuzz::MESSAGES)
}

/// Decodes the input as every message type, which costs little more than choosing one.
fn fuzz_messages(bytes: &[u8]) -> bool {
    let mut decoded = false;
    for fuzzer in all_message_fuzzers() {
        decoded |= (fuzzer.check)(bytes);
    }
    if let Ok(proposal) = Proposal::from_bytes(Bytes::copy_from_slice(bytes)) {
        let rebuilt = Proposal::new(proposal.request_id(), proposal.kind(), proposal.command());
        assert_eq!(rebuilt.kind(), proposal.kind());
        assert_eq!(rebuilt.command(), proposal.command());
        decoded = true;
    }
    if let Ok(batch) = ProposalBatch::from_bytes(Bytes::copy_from_slice(bytes)) {
        let proposals: Vec<Proposal> = batch.proposals().collect();
        assert_eq!(ProposalBatch::new(&proposals.iter().collect::<Vec<_>>(), batch.time()), batch);
        decoded = true;
    }
    decoded |= crate::strong::fuzz::entry(bytes);
    decoded |= fuzz_versioned_reply::<Status>(bytes) | fuzz_versioned_reply::<NodeInfo>(bytes);
    decoded | fuzz_versioned_reply::<crate::EventualStatus>(bytes)
}

/// Decodes the input as a reply in every protocol version.
fn fuzz_versioned_reply<T: Versioned>(bytes: &[u8]) -> bool {
    let mut decoded = false;
    for version in 0..=PROTOCOL_VERSION {
        let request = protocol_version::pack_versions(PROTOCOL_VERSION, version);
        let reply = Message { kind: Kind::Reply, request, body: Bytes::copy_from_slice(bytes) };
        if let Ok(value) = versioned::read_reply::<T>(&reply) {
            let newest = versioned::reply(protocol_version::REQUEST_HEADER, &Ok(value));
            let again = versioned::read_reply::<T>(&newest).expect("an encoded reply must decode");
            assert_eq!(versioned::reply(protocol_version::REQUEST_HEADER, &Ok(again)), newest);
            decoded = true;
        }
    }
    decoded
}

fn message_seeds() -> Vec<Vec<u8>> {
    let proposals = [
        ProposalKind::OpenSession { sessions_max: 9 },
        ProposalKind::Session { session_id: 1, sequence: 2, retry_floor: 3 },
        ProposalKind::Keyed { key: b"order-17", keys_max: 5 },
        ProposalKind::SetVersion(ClusterVersion {
            encoding: Encoding::MessagePack,
            app_version: 7,
        }),
        ProposalKind::StartLeaderTask { term: 4 },
    ]
    .map(|kind| Proposal::new(77, kind, b"command"));
    let several = proposals.iter().collect::<Vec<_>>();
    let batches = [None, Some(Time::from_millis(5))].map(|time| ProposalBatch::new(&several, time));
    let hello =
        Hello { cluster_name: "c".into(), from: Some(1), node_id: None, disk_id: Some(3), lane: 1 };
    let mut seeds: Vec<Vec<u8>> =
        all_message_fuzzers().flat_map(|fuzzer| (fuzzer.seeds)()).collect();
    seeds.extend(proposals.iter().map(|proposal| proposal.bytes().to_vec()));
    seeds.extend(batches.iter().map(|batch| batch.bytes().to_vec()));
    seeds.extend([codec::encode(&batches[0]), codec::encode(&hello)]);
    seeds.sort();
    seeds.dedup();
    seeds
}

/// The frame size limit used for fuzzing.
const FRAME_BYTES: usize = 256;

/// Decodes the input as a stream of frames, and checks that chunking does not affect the result.
fn fuzz_frames(bytes: &[u8]) -> bool {
    let decoded = decode_frames(bytes, bytes.len());
    // An odd chunk size splits the header fields at varying offsets.
    assert_eq!(decode_frames(bytes, 7), decoded);
    let decoded_with_checksums = decode_frames(&with_checksums(bytes), bytes.len());
    !decoded.0.is_empty() || !decoded_with_checksums.0.is_empty()
}

/// Feeds `bytes` to the frame decoder in chunks, and returns the frames and the first error.
fn decode_frames(bytes: &[u8], chunk: usize) -> (Vec<Frame>, Option<FrameError>) {
    let mut input = BytesMut::new();
    let mut frames = Vec::new();
    let mut skipping = None::<SkippedFrame>;
    for chunk in bytes.chunks(chunk.max(1)) {
        input.extend_from_slice(chunk);
        loop {
            let next = match &mut skipping {
                Some(oversized) => oversized.discard(&mut input),
                None => wire::read_frame(&mut input, FRAME_BYTES),
            };
            match next {
                Ok(None) => break,
                Ok(Some(frame)) => {
                    if skipping.take().is_none() {
                        let mut written = Vec::new();
                        wire::write_frame(&frame, &mut written);
                        let again =
                            wire::read_frame(&mut BytesMut::from(&written[..]), FRAME_BYTES);
                        assert_eq!(again, Ok(Some(frame.clone())));
                    }
                    frames.push(frame);
                }
                Err(FrameError::Length { found: length, .. }) if length > FRAME_BYTES => {
                    skipping = SkippedFrame::begin(&mut input);
                    if skipping.is_none() {
                        break;
                    }
                }
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

/// Recomputes each frame's CRC, so that mutated input gets past the checksum. A frame starts with a
/// 4-byte length and a 4-byte CRC.
fn with_checksums(stream: &[u8]) -> Vec<u8> {
    let mut stream = stream.to_vec();
    let mut offset = 0;
    while let Some(length) = stream.get(offset..).and_then(|rest| rest.first_chunk::<4>()) {
        let end = offset + 4 + u32::from_le_bytes(*length) as usize;
        let Some([_, _, _, _, crc @ ..]) = stream.get_mut(offset..end) else { break };
        let Some((crc, rest)) = crc.split_first_chunk_mut::<4>() else { break };
        *crc = crc32fast::hash(rest).to_le_bytes();
        offset = end;
    }
    stream
}

fn frame_seeds() -> Vec<Vec<u8>> {
    let frame = |(call, kind)| {
        let message = Message { kind, request: 5, body: Bytes::from_static(b"body") };
        let mut written = Vec::new();
        wire::write_frame(
            &Frame { call_id: call, remaining: std::time::Duration::from_secs(1), message },
            &mut written,
        );
        written
    };
    let mut seeds: Vec<Vec<u8>> = (0..).zip(Kind::ALL).map(frame).collect();
    seeds.push(seeds.concat());
    seeds
}

/// A recursive type that covers the serde features an application may use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) enum Rich {
    #[default]
    Nothing,
    Numbers(i8, u64, i128, f32, f64),
    Text(String, char),
    Bytes(Bytes),
    Named {
        id: u32,
        #[serde(default)]
        note: Option<String>,
        tags: BTreeSet<String>,
    },
    Many(Vec<Rich>),
    Map(BTreeMap<String, Rich>),
    Next(Option<Box<Rich>>),
    Loose(Loose),
}

/// Uses serde attributes that require a self-describing encoding.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Loose {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    one: Option<u16>,
    #[serde(flatten)]
    others: BTreeMap<String, Tagged>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Pair { left: i64, right: f64 },
    Words { words: Vec<String> },
}

/// A state machine that stores every command.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Keeper {
    kept: BTreeMap<u64, Rich>,
}

impl StateMachine for Keeper {
    type Command = Rich;
    type Response = Rich;
    type Query = u64;
    type Answer = Option<Rich>;

    fn apply(&mut self, command: Rich) -> Rich {
        self.kept.insert(self.kept.len() as u64, command).unwrap_or_default()
    }

    fn query(&self, nth: u64) -> Option<Rich> {
        self.kept.get(&nth).cloned()
    }
}

/// Returns sample [`Rich`] values in both encodings.
fn value_seeds() -> Vec<Vec<u8>> {
    let text = || "text".to_owned();
    let loose = Loose {
        one: None,
        others: [
            (text(), Tagged::Pair { left: -1, right: 0.5 }),
            ("more".into(), Tagged::Words { words: vec![text()] }),
        ]
        .into(),
    };
    let flat = [
        Rich::Numbers(-1, 2, -3, 4.5, f64::NAN),
        Rich::Text(text(), 'é'),
        Rich::Bytes(Bytes::from_static(b"bytes")),
        Rich::Named { id: 7, note: Some(text()), tags: [text()].into() },
        Rich::Next(Some(Box::new(Rich::Next(None)))),
    ];
    let map = flat.iter().cloned().map(|value| (format!("{value:?}"), value)).collect();
    let all =
        flat.iter().cloned().chain([Rich::Many(flat.to_vec()), Rich::Map(map), Rich::Loose(loose)]);
    let encodings = [Encoding::Bincode, Encoding::MessagePack];
    let written = all.flat_map(|value| encodings.map(|encoding| payload::write(&value, encoding)));
    written.flatten().map(Vec::from).collect()
}

/// Decodes the input as an application command received from a client.
fn fuzz_values(bytes: &[u8]) -> bool {
    let prefixed = payload::with_msgpack_prefix(bytes);
    try_decode_value(bytes) | try_decode_value(&prefixed)
}

/// Returns whether `bytes` decode as a command. Panics if admission accepts a command that does not
/// decode, or if the value does not round-trip.
fn try_decode_value(bytes: &[u8]) -> bool {
    for schema in [&Schema::default(), &(TypedMachine::<Keeper>::VTABLE.app_schema)().command] {
        if let (_, Some(arguments)) = schema.describe_command(bytes) {
            serde_json::from_str::<IgnoredAny>(&arguments).expect("`sixbells log` prints JSON");
        }
    }

    let accepted = (TypedMachine::<Keeper>::VTABLE.validate_command)(bytes).is_ok();
    let read = payload::read::<Rich>(bytes);
    let Ok(value) = read else {
        assert!(!accepted, "admitted an undecodable command, which would stop every node");
        return false;
    };
    // Not every value can be encoded: MessagePack cannot represent `Some(None)`.
    if let Ok(written) = payload::write(&value, payload::encoding_of(bytes)) {
        let again: Rich = payload::read(&written).expect("an encoded value must decode");
        assert_eq!(digest(&again), digest(&value), "{value:?}");
    }
    true
}

/// Hashes a value for comparison. Unlike `==`, this treats NaN as equal to itself.
fn digest<T: Serialize>(value: &T) -> Option<u64> {
    hasher::digest(value, hasher::ListOrder::Ignored, usize::MAX).ok()
}

/// Loads the input as a serialized state, including its sessions.
pub(crate) fn fuzz_state(bytes: &[u8]) -> bool {
    if let Some(json) = inspect_state(bytes) {
        serde_json::from_slice::<IgnoredAny>(&json).expect("`sixbells inspect` prints JSON");
    }

    let mut applier = Applier::new(TypedMachine::<Keeper>::boxed());
    if applier.load(&mut &bytes[..]).is_err() {
        return false;
    }
    let mut saved = Vec::new();
    if applier.save(&mut saved).is_ok()
        && applier
            .capture()
            .into_read_back_check()
            .is_ok_and(|check| check(&mut &saved[..]).is_ok())
    {
        let mut again = Applier::new(TypedMachine::<Keeper>::boxed());
        again.load(&mut &saved[..]).expect("a saved state must load");
        assert_eq!(again.hash().ok(), applier.hash().ok());
    }
    true
}

/// Measures a serialized state and converts it to JSON, with the schema that it contains.
fn inspect_state(bytes: &[u8]) -> Option<Vec<u8>> {
    let removed_node_ids = codec::encode(&BTreeSet::<u64>::new());
    let contents = [&removed_node_ids, bytes].concat();
    let info = Backup {
        cluster: String::new(),
        last: LogId::default(),
        encoding: Encoding::default(),
        bytes: 0,
        unverified: None,
    };
    let summary = BackupSummary::read(info, &mut &contents[..]).ok()?;

    let mut input = &contents[..];
    Applier::read_file_header(&mut input).ok()?;
    let mut json = Vec::new();
    summary
        .schema
        .write_json(&mut TokenReader::new(&mut input), UnsafeIntegers::Quoted, &mut json)
        .ok()?;
    Some(json)
}

/// Returns two states with a session and an idempotency key. The first records an agreed encoding
/// and application version, and the second is in the legacy format, which has neither.
pub(crate) fn sample_appliers() -> [Applier; 2] {
    [Encoding::MessagePack, Encoding::Bincode].map(|encoding| {
        let mut applier = Applier::new(TypedMachine::<Keeper>::boxed());
        let version = ClusterVersion { encoding, app_version: 0 };
        let command = |kind| {
            let value = Rich::Text("text".into(), 'c');
            let bytes = payload::write(&value, encoding).expect("the value is encodable");
            Proposal::new(1, kind, &bytes)
        };
        let set_version = Proposal::new(1, ProposalKind::SetVersion(version), &[]);
        let open_session = Proposal::new(2, ProposalKind::OpenSession { sessions_max: 9 }, &[]);
        let session = command(ProposalKind::Session { session_id: 2, sequence: 0, retry_floor: 0 });
        let keyed_write = command(ProposalKind::Keyed { key: b"key", keys_max: 9 });
        let proposals = [set_version, open_session, session, keyed_write];
        // The legacy format has no `SetVersion` entry.
        let skipped = usize::from(encoding == Encoding::Bincode);
        for (position, proposal) in (1..).zip(&proposals).skip(skipped) {
            applier.apply(position, proposal).expect("the command is valid");
        }
        applier
    })
}

fn state_seeds() -> Vec<Vec<u8>> {
    let saved = sample_appliers().map(|applier| {
        let mut saved = Vec::new();
        applier.save(&mut saved).expect("in-memory writes cannot fail");
        saved
    });
    saved.into()
}
