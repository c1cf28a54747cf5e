//! Tests that a node rejects malformed requests and is not harmed by them.

use std::time::Duration;

use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};
use sixbells::{
    Config,
    runtime::TokioRuntime,
    transport::{Kind, Lane, Message, Peer},
};

use crate::support::{Cluster, addr, sleep_secs};

async fn send(cluster: &Cluster, to: u64, kind: Kind, body: Vec<u8>) -> Message {
    let client = cluster.network.client::<TokioRuntime>("client", "sixbells");
    let peer = Peer { addr: addr(to), node: Some(to), disk: None };
    let request = Message { kind, request: 0, body: body.into() };
    let timeout = Duration::from_secs(5);
    client
        .call(0, &peer, Lane::Client, request, timeout)
        .await
        .expect("every request gets a response")
}

/// Whether a reply is a success. Replies encode a `Result`, where four zero bytes mean `Ok`.
fn is_ok(reply: &Message) -> bool {
    reply.kind == Kind::Reply && reply.body.starts_with(&[0, 0, 0, 0])
}

async fn assert_healthy(cluster: &Cluster, before: i64) {
    for id in 1..=3 {
        let status = cluster.status(id);
        assert_eq!((status.fault.clone(), status.voters.len()), (None, 3), "{status}");
    }
    assert_eq!(cluster.increment(1, 7, 1).await, Ok(before + 1));
    assert_eq!(cluster.converged_value(7).await, before + 1);
}

/// Sends random bodies with every message kind. Kinds that need no body may succeed. All others are
/// rejected, and the cluster is unaffected.
#[tokio::test(start_paused = true)]
async fn random_request_bodies_are_rejected() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let term = cluster.status(leader).term;

    for seed in 1..=3_u64 {
        let mut rng = StdRng::seed_from_u64(seed);
        for kind in Kind::ALL {
            for _ in 0..40 {
                let mut body = vec![0; rng.random_range(0..200)];
                rng.fill_bytes(&mut body);
                // Rule out an accidentally valid format, flag or tag in the first byte.
                if let Some(first) = body.first_mut() {
                    *first |= 0x80;
                }
                let reply = send(&cluster, rng.random_range(1..=3), kind, body.clone()).await;
                let bodiless = matches!(kind, Kind::Probe | Kind::Status | Kind::ReadIndex);
                let query = body.len() == 8 && matches!(kind, Kind::Read | Kind::ReadLocal);
                assert!(bodiless || query || !is_ok(&reply), "seed {seed}: {kind:?} {body:?}");
            }
        }
        assert_healthy(&cluster, i64::try_from(seed).unwrap() - 1).await;
    }

    assert_eq!((cluster.leader().await, cluster.status(leader).term), (leader, term));
}

/// Encodes a proposal in wire format: the format version, `kind`, a request ID, three header words
/// whose meaning depends on `kind`, and the command.
fn encode_proposal(kind: u8, words: [u64; 3], command: &[u8]) -> Vec<u8> {
    let mut body = vec![1, kind];
    body.extend_from_slice(&77_u128.to_le_bytes());
    words.iter().for_each(|word| body.extend_from_slice(&word.to_le_bytes()));
    body.extend_from_slice(command);
    body
}

/// Returns the encoding of `Command::Add(7, n)`.
fn encode_add(n: u8) -> Vec<u8> {
    [&b"\xff6BMP\xff\xff\xff\x81\xa3Add\x92\x07"[..], &[n]].concat()
}

/// Sends every truncation of a valid proposal, trailing bytes, and invalid formats, kinds and
/// lengths. If any of these were logged, every node would stop when applying it.
#[tokio::test(start_paused = true)]
async fn malformed_proposals_never_reach_log() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 7, 1).await.unwrap();
    let good = encode_proposal(2, [9, 3, 0], &[b"key", &encode_add(1)[..]].concat());
    let before = cluster.status(leader).last_log_index;

    for cut in 0..good.len() {
        assert!(
            !is_ok(&send(&cluster, leader, Kind::Propose, good[..cut].to_vec()).await),
            "{cut}"
        );
    }

    let longer = [&good[..], b"?"].concat();
    assert!(!is_ok(&send(&cluster, leader, Kind::Propose, longer).await));
    for (offset, byte) in [(0, 0), (0, 2), (1, 3), (1, 255), (26, 255), (33, 255)] {
        let mut bad = good.clone();
        bad[offset] = byte;
        assert!(!is_ok(&send(&cluster, leader, Kind::Propose, bad).await), "{byte} at {offset}");
    }

    assert_eq!(cluster.status(leader).last_log_index, before, "no malformed proposal is logged");
    assert!(
        is_ok(&send(&cluster, leader, Kind::Propose, good).await),
        "the valid proposal succeeds"
    );
    assert_healthy(&cluster, 2).await;
}

/// The client has stopped waiting at its deadline, so proposing the command would only delay
/// others.
#[tokio::test(start_paused = true)]
async fn expired_request_is_not_proposed() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 7, 1).await.unwrap();
    let before = cluster.status(leader).last_log_index;
    let good = encode_proposal(2, [9, 3, 0], &[b"key", &encode_add(1)[..]].concat());
    let client = cluster.network.client::<TokioRuntime>("client", "sixbells");
    let request = Message { kind: Kind::Propose, request: 1, body: good.clone().into() };
    let to = Peer { addr: addr(leader), node: None, disk: None };
    let late = client.call(0, &to, Lane::Client, request, Duration::ZERO).await;
    assert!(late.is_err() || !is_ok(&late.unwrap()));
    sleep_secs(1).await;
    assert_eq!(cluster.status(leader).last_log_index, before, "the expired request was logged");
    assert!(
        is_ok(&send(&cluster, leader, Kind::Propose, good).await),
        "the request succeeds with a longer deadline"
    );
}

/// Well-formed proposals with unknown sessions or extreme numbers must not cause an overflow or a
/// duplicate apply.
#[tokio::test(start_paused = true)]
async fn extreme_proposal_fields_do_not_affect_other_clients() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    cluster.increment(leader, 7, 1).await.unwrap();
    for words in [[u64::MAX; 3], [0; 3], [12_345, 1, 0], [u64::MAX, 0, u64::MAX]] {
        send(&cluster, leader, Kind::Propose, encode_proposal(1, words, &encode_add(100))).await;
    }
    for words in [[u64::MAX; 3], [0; 3]] {
        send(&cluster, leader, Kind::Propose, encode_proposal(0, words, &[])).await;
    }
    let status = cluster.status(leader);
    assert_eq!(status.fault, None, "{status}");
    // A session limit of zero in a proposal is ignored in favor of the leader's own limit.
    assert_eq!(cluster.increment(leader, 7, 1).await, Ok(2));
    assert_eq!(cluster.converged_value(7).await, 2);
}

/// Sends snapshot chunks that are out of order, past the end, empty, or from an unknown sender.
#[tokio::test(start_paused = true)]
async fn invalid_snapshot_chunks_are_never_installed() {
    let cluster = Cluster::start(3, Config::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    let length_prefixed = |bytes: &[u8]| [&(bytes.len() as u64).to_le_bytes()[..], bytes].concat();

    for (from, offset, total, bytes, accepted) in [
        (1, 5, 10, &b"abcde"[..], false),
        (99, 0, 3, b"abc", true),
        (99, 3, 3, b"", false),
        (98, 0, 0, b"", false),
        (97, u64::MAX, u64::MAX, b"", false),
        (97, 0, 1, b"much more than was announced", true),
        (97, 1, 1, b"", false),
    ] {
        let vote = [&9_u64.to_le_bytes()[..], &[1], &u64::to_le_bytes(from), &[1]].concat();
        let mut body = u64::to_le_bytes(from).to_vec();
        body.extend(length_prefixed(&vote));
        body.extend(u64::to_le_bytes(offset));
        body.extend(u64::to_le_bytes(total));
        body.extend(length_prefixed(bytes));
        let reply = send(&cluster, follower, Kind::Snapshot, body).await;
        assert_eq!(is_ok(&reply), accepted, "{from} {offset} {total}: {reply:?}");
    }

    assert_eq!(cluster.status(follower).snapshot, None, "nothing was installed");
    assert_healthy(&cluster, 0).await;
}
