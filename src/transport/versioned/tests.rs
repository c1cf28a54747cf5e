//! Pins the bytes of the versioned replies, independently of the production types.

use std::{collections::BTreeMap, fmt::Debug};

use super::*;
use crate::{
    encoding::payload::Encoding,
    error::ErrorCode,
    status::{
        eventual::{BlockedOn, ReplicaId},
        strong::{Member, Role},
    },
    storage::{Peers, PreviousCluster},
    transport::protocol_version::{
        REQUEST_HEADER, may_be_from_cluster, request_header_with_cluster,
    },
    types::{ids::LogId, time::Time},
};

/// Checks that the oldest supported requester receives `expected`, and that such a reply decodes.
fn assert_encodes_as<T: Versioned + Debug + PartialEq>(value: T, expected: impl Serialize) {
    let value = Ok(value);
    let expected = codec::encode(&Ok::<_, ()>(expected));
    for header in [0, pack_versions(PROTOCOL_VERSION_MIN, 0)] {
        let reply = reply(header, &value);
        assert_eq!(reply.versions().reply, PROTOCOL_VERSION_MIN);
        assert_eq!(reply.body, expected);
        assert_eq!(read_reply(&reply), value);
    }
}

#[test]
fn reply_omits_the_fields_that_the_requester_lacks() {
    #[derive(Serialize, serde::Deserialize)]
    struct Grown {
        old: u8,
        new: u8,
    }
    added_fields! { Grown { 1000 new = 0; } }

    let body = |version| reply(pack_versions(version, 0), &Ok(Grown { old: 1, new: 2 })).body;
    assert_eq!(body(999), codec::encode(&Ok::<_, ()>(1_u8)));
    assert_eq!(body(1000), codec::encode(&Ok::<_, ()>((1_u8, 2_u8))));
}

#[test]
fn request_header_carries_cluster_tag() {
    let [one, other] = [7 << 40 | 3, 8 << 40 | 3];
    assert!(
        may_be_from_cluster(request_header_with_cluster(one), one)
            && !may_be_from_cluster(request_header_with_cluster(one), other)
    );
    assert!(
        may_be_from_cluster(request_header_with_cluster(0), one)
            && may_be_from_cluster(request_header_with_cluster(one), 0)
            && may_be_from_cluster(0, one)
    );
    assert_eq!(
        Versions::from_header(request_header_with_cluster(u64::MAX)),
        Versions::from_header(REQUEST_HEADER)
    );
}

#[test]
fn status_encoding_is_stable() {
    let id = |term, index| Some(LogId { term, index });
    let member = |addr: &str, disk| Member { addr: addr.into(), disk };
    let new = Status {
        cluster: "c".into(),
        id: 1,
        role: Role::Candidate,
        leader: Some(3),
        term: 4,
        last_log_index: Some(5),
        committed: id(6, 7),
        applied: id(8, 9),
        snapshot: id(10, 11),
        purged: None,
        voters: BTreeMap::from([(12, member("v", 13))]),
        learners: BTreeMap::from([(14, member("l", 15))]),
        lag: BTreeMap::from([(16, 17)]),
        quorum_ack_age_ms: Some(18),
        sessions: 19,
        idempotency_keys: 20,
        duplicates: 21,
        agreed: Some(22),
        fault: Some("f".into()),
        warnings: vec!["w".into()],
        encoding: Some(Encoding::MessagePack),
        release: 23,
        restoring: Some(24),
        time: Some(Time::from_millis(25)),
        readers: [26].into(),
        apply_lag: [(27, 28)].into(),
        running_release: Some(29),
        snapshot_release: Some(30),
    };
    type Id = Option<(u64, u64)>;
    type Members = Vec<(u64, (&'static str, u64))>;
    type First = (
        (&'static str, u64, u32, Option<u64>, u64, Option<u64>),
        [Id; 4],
        [Members; 2],
        Vec<(u64, u64)>,
        (Option<u64>, u64, u64, u64, Option<u64>, Option<&'static str>),
    );
    let first: First = (
        ("c", 1, 2, Some(3), 4, Some(5)),
        [Some((6, 7)), Some((8, 9)), Some((10, 11)), None],
        [vec![(12, ("v", 13))], vec![(14, ("l", 15))]],
        vec![(16, 17)],
        (Some(18), 19, 20, 21, Some(22), Some("f")),
    );
    let versions = (Some(0_u32), 23_u32, Some(24_u8), Some(25_u64));
    let rest = (vec![26_u64], vec![(27_u64, 28_u64)], Some(29_u32), Some(30_u32));
    assert_encodes_as(new, (first, vec!["w"], versions, rest));
}

#[test]
fn node_info_encoding_is_stable() {
    let new = NodeInfo {
        disk_id: 1,
        initialized: true,
        applied: Some(LogId { term: 2, index: 3 }),
        state_hashes: BTreeMap::from([(4, 5)]),
        cluster_id: 6,
        peers: Peers::from([(7, "p".into())]),
        incarnation: 8,
        removed: true,
        app_version: Some(9),
        has_backup: true,
        wall_time_ms: Some(10),
        recovered_from: Some(PreviousCluster {
            cluster: 11,
            members: BTreeMap::from([(13, Member { addr: "m".into(), disk: 14 })]),
        }),
        moved_peers: Some(Peers::from([(15, "n".into())])),
        disk_mismatch_from: Some(16),
        split_brain: true,
        schemas: Some(rpc::SchemaFingerprints { command: 17, state: 18, history: 19 }),
        protocol_version: 30,
        preferred_leader: Some(31),
        is_ready: true,
        disk_room: Some(32),
    };
    let first = (1_u64, true, Some((2_u64, 3_u64)), vec![(4_u64, 5_u64)]);
    let cluster = (6_u64, vec![(7_u64, "p")], 8_u64, true, Some(9_u32), true, Some(10_u64));
    let recovery = (Some((11_u64, vec![(13_u64, ("m", 14_u64))])), Some(vec![(15_u64, "n")]));
    let schemas = Some((17_u64, 18_u64, 19_u64));
    let rest = (Some(16_u64), true, schemas, 30_u16, Some(31_u64), true, Some(32_u64));
    assert_encodes_as(new, (first, cluster, recovery, rest));
}

#[test]
fn eventual_status_encoding_is_stable() {
    let new = EventualStatus {
        cluster: "c".into(),
        id: 1,
        have: BTreeMap::from([(ReplicaId { node: 2, incarnation: 3 }, 4)]),
        stable: 5,
        tentative: 6,
        revised: 7,
        rollbacks: 8,
        applies: 9,
        heard: BTreeMap::from([(10, 11)]),
        clock_ahead_ms: -12,
        waits_for: Some(13),
        fault: Some("f".into()),
        encoding: Some(Encoding::MessagePack),
        release: 14,
        members: BTreeMap::from([(15, "m".into())]),
        revoked: 16,
        tentative_max: 17,
        waits: Some(BlockedOn { node: 18, ms: 19 }),
        number: 20,
        outdated: Some("o".into()),
        warnings: vec!["w".into()],
        warning_facts: vec![ErrorCode::Full],
        left: vec![21],
        relayed: [(22, 23)].into(),
        running_release: Some(24),
        up_ms: 25,
        snapshot_release: Some(26),
        tls: Some(crate::status::tls::TlsStatus::off()),
        fault_fact: Some(ErrorCode::DiskFull),
    };
    let first = (
        ("c", 1_u64, vec![((2_u64, 3_u64), 4_u64)]),
        [5_u64, 6, 7, 8, 9],
        (vec![(10_u64, 11_u64)], -12_i64, Some(13_u64), Some("f")),
    );
    let members = (Some(0_u32), 14_u32, vec![(15_u64, "m")]);
    let progress = (16_u64, 17_u64, Some((18_u64, 19_u64)), 20_u64, Some("o"));
    let faults = (vec!["w"], vec!["full"], Some("disk-full"));
    let rest = (vec![21_u64], vec![(22_u64, 23_u64)], Some(24_u32), 25_u64, Some(26_u32));
    let tls = Some((None::<&str>, [vec![""; 0], vec![]], 0_u64, true, false));
    assert_encodes_as(new, (first, members, progress, faults, rest, tls));
}

#[test]
fn errors_are_the_same_in_all_formats() {
    let error: Result<NodeInfo, Error> = Err(Error::Refused("no".into()));
    for request in [0, REQUEST_HEADER] {
        assert_eq!(read_reply(&reply(request, &error)), error);
        assert_eq!(read_reply(&rpc::reply(request, &error)), error);
    }
}
