//! Tests how one node in a three-node cluster handles wrong clocks.

use crate::{
    command::{
        applier::{Applier, Outcome},
        proposal::{Proposal, ProposalKind},
    },
    encoding::{codec, payload::Encoding},
    eventual::{
        log::{LoadedLog, LogMetadata},
        protocol::{
            ProtocolConfig, ProtocolState,
            backlog::Volume,
            tentative_log::{AppliedState, FinalPrefix},
        },
        types::HlcTimestamp,
    },
    machine::{At, StateMachine, erased::TypedMachine},
};

/// A moment in 2027.
const NOW: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;
const YEAR: u64 = 365 * 24 * HOUR;

/// Responds with each command's time and order number.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Dated;

impl StateMachine for Dated {
    const ENCODING: Encoding = Encoding::Bincode;

    type Command = ();
    type Response = (u64, u64);
    type Query = ();
    type Answer = ();

    fn apply(&mut self, (): ()) -> (u64, u64) {
        self.apply_at((), &At::default())
    }

    fn apply_at(&mut self, (): (), at: &At) -> (u64, u64) {
        (at.time().as_millis(), at.order())
    }

    fn query(&self, (): ()) {}
}

fn applier() -> Applier {
    Applier::new_eventual(TypedMachine::<Dated>::boxed(), 0)
}

/// Returns node 1, which last ran at `NOW` and has not sampled any peer's clock.
fn restarted_node(wall_ms: u64) -> ProtocolState {
    let metadata =
        LogMetadata { ceiling: HlcTimestamp::from_wall_ms(NOW), ..LogMetadata::default() };
    let loaded = LoadedLog { incarnation: 2, metadata, ..LoadedLog::default() };
    let protocol_config = ProtocolConfig {
        backlog_max: Volume::of_count(100),
        clock_skew_max_ms: 500,
        state_hash_entries: 0,
    };
    let initial = (AppliedState { applier: applier(), op_count: 0 }, FinalPrefix::default());
    let mut protocol =
        ProtocolState::open(1, 1, &[1, 2, 3].into(), protocol_config, initial, loaded).unwrap();
    protocol.correct_implausible_clock(wall_ms);
    protocol.raise_ceiling(HlcTimestamp(u64::MAX));
    protocol.peers.by_id.values_mut().for_each(|peer| peer.consecutive_failures = Some(0));
    protocol
}

/// Samples both peers' clocks as `peer_ms` at the local time `wall_ms`.
fn sample_peers(protocol: &mut ProtocolState, peer_ms: u64, wall_ms: u64) {
    for node in [2, 3] {
        protocol.record_clock_sample(node, peer_ms, wall_ms, wall_ms);
    }
}

/// Writes a command, and returns its time and order number.
fn write_at(protocol: &mut ProtocolState, wall_ms: u64) -> (u64, u64) {
    let key = protocol.arrivals.count().to_le_bytes();
    let proposal = Proposal::new(1, ProposalKind::Keyed { key: &key, keys_max: 9 }, &[]);
    let operation = protocol.accept(proposal, wall_ms).unwrap().unwrap();
    let Outcome::Response(response) = protocol.record_local_response(&operation).0 else {
        panic!("no response")
    };
    codec::decode(&response).unwrap()
}

/// Returns a node that has accepted a write and then observed a timestamp `by_ms` ahead.
fn node_with_hlc_ahead(by_ms: u64) -> ProtocolState {
    let mut protocol = restarted_node(NOW);
    write_at(&mut protocol, NOW);
    protocol.observe_timestamp(HlcTimestamp::from_wall_ms(NOW + by_ms));
    protocol
}

fn propose_offset(protocol: &mut ProtocolState, wall_ms: u64) {
    sample_peers(protocol, wall_ms, wall_ms);
    let ms = protocol.next_hlc_offset(wall_ms).expect("an HLC offset should be proposed");
    protocol
        .accept(Proposal::new(1, ProposalKind::SetHlcOffset { offset_ms: ms }, &[]), wall_ms)
        .unwrap()
        .unwrap();
}

/// Otherwise, a node with a slow clock would win every conflict against earlier writes.
#[test]
fn slow_clock_follows_majority() {
    let mut protocol = restarted_node(NOW - HOUR);
    sample_peers(&mut protocol, NOW + 1_000, NOW - HOUR);
    let (time, _) = write_at(&mut protocol, NOW - HOUR + 10_000);
    assert_eq!(time, NOW + 11_000 - 510, "the allowed skew plus possible drift");
}

#[test]
fn isolated_node_distrusts_implausible_clock() {
    for wall_ms in [0, NOW - HOUR, NOW + 80 * YEAR] {
        let mut protocol = restarted_node(wall_ms);
        assert_eq!(write_at(&mut protocol, wall_ms + 7_000).0, NOW + 7_000);
        sample_peers(&mut protocol, NOW + HOUR, wall_ms + 8_000);
        assert!(
            write_at(&mut protocol, wall_ms + 8_000).0.abs_diff(NOW + HOUR) <= 500,
            "peers' time"
        );
    }
    let two_months_later = NOW + 60 * 24 * HOUR;
    assert_eq!(
        write_at(&mut restarted_node(two_months_later), two_months_later).0,
        two_months_later
    );
}

/// One start with a wrong clock must not leave command times in the future permanently.
#[test]
fn hlc_offset_restores_command_time_and_survives_snapshot() {
    for ahead_ms in [HOUR, 80 * YEAR, 200 * YEAR] {
        let mut protocol = node_with_hlc_ahead(ahead_ms);
        propose_offset(&mut protocol, NOW);
        let (first, second) =
            (write_at(&mut protocol, NOW + 5), write_at(&mut protocol, NOW + 10 * YEAR));
        assert_eq!((first.0, second.0), (NOW + 5, NOW + 10 * YEAR));
        assert!(first.1 < second.1, "order numbers must increase even after 2109");
        assert_eq!(protocol.next_hlc_offset(NOW + 10 * YEAR), None);

        let (mut saved, mut loaded) = (Vec::new(), applier());
        protocol.tentative().current().applier.save(&mut saved).unwrap();
        loaded.load(&mut &saved[..]).unwrap();
        assert_eq!((loaded.hlc_offset_ms(), loaded.into_strong().hlc_offset_ms()), (ahead_ms, 0));
    }
}

#[test]
fn hlc_offset_requires_all_preconditions() {
    let wanted = |change: fn(&mut ProtocolState), wall_ms| {
        let mut protocol = node_with_hlc_ahead(HOUR);
        change(&mut protocol);
        protocol.next_hlc_offset(wall_ms)
    };
    assert_eq!(wanted(|it| it.record_clock_sample(2, NOW, NOW, NOW), NOW), Some(HOUR));
    assert_eq!(wanted(|_| {}, NOW), None, "no other clock was read");
    assert_eq!(wanted(|it| sample_peers(it, NOW, NOW), NOW + 3_000), None, "the samples are stale");
    assert_eq!(
        wanted(|it| it.record_clock_sample(2, NOW + HOUR, NOW, NOW), NOW),
        None,
        "one against one"
    );
    assert_eq!(
        wanted(|it| sample_peers(it, 9, 9), 9),
        None,
        "most clocks have lost their batteries"
    );
    let mut near = node_with_hlc_ahead(9_000);
    sample_peers(&mut near, NOW, NOW);
    assert_eq!(near.next_hlc_offset(NOW), None, "the clocks soon catch up");
}

/// Members that cannot sample a correct clock keep adding the offset to their wrong time, so each
/// increase provokes another.
#[test]
fn hlc_offset_increases_back_off() {
    let (mut protocol, mut increases) = (node_with_hlc_ahead(HOUR), 0);
    for wall_ms in (NOW..NOW + HOUR).step_by(1_000) {
        protocol.observe_timestamp(HlcTimestamp::from_wall_ms(
            wall_ms + HOUR + protocol.hlc_offset_ms(),
        ));
        sample_peers(&mut protocol, wall_ms, wall_ms);
        if protocol.next_hlc_offset(wall_ms).is_some() {
            propose_offset(&mut protocol, wall_ms);
            increases += 1;
        }
    }
    assert!((10..16).contains(&increases), "{increases}");
}

/// With one peer down and the other a day behind, following the earlier clock would freeze time and
/// make `why` blame the correct clock.
#[test]
fn earlier_of_two_clocks_wins_unless_it_jumped_back() {
    for (theirs_ms, ahead_ms) in [(NOW - 5_000, 5_000), (NOW - 24 * HOUR, 0), (NOW + HOUR, 0)] {
        let mut one = restarted_node(NOW);
        one.record_clock_sample(2, theirs_ms, NOW, NOW);
        assert!(
            one.ahead_of_median_ms(NOW).abs_diff(ahead_ms) < 10,
            "{theirs_ms}: {}",
            one.ahead_of_median_ms(NOW)
        );
    }
}

/// Node 2 is an hour off, is fixed, and goes down before it is sampled again. When another clock
/// then goes wrong, it must not form a majority with the stale sample.
#[test]
fn stale_outlier_does_not_confirm_later_step() {
    for wrong_ms in [NOW + HOUR, NOW - HOUR] {
        let with_outlier = || {
            let mut protocol = restarted_node(NOW);
            sample_peers(&mut protocol, NOW, NOW);
            protocol.record_clock_sample(2, wrong_ms, NOW, NOW);
            protocol
        };
        let mut observer = with_outlier();
        observer.record_clock_sample(3, wrong_ms, NOW, NOW);
        assert_eq!(observer.corrected_wall_ms(NOW), NOW, "the clock of node 3 was set");

        let mut stepped = with_outlier();
        stepped.on_clock_step(NOW, wrong_ms.cast_signed() - NOW.cast_signed());
        assert!(stepped.corrected_wall_ms(wrong_ms).abs_diff(NOW) <= 500, "its own clock was set");

        observer.record_clock_sample(2, wrong_ms, NOW, NOW);
        assert!(
            observer.corrected_wall_ms(NOW).abs_diff(wrong_ms) <= 500,
            "a real majority is followed"
        );
    }
}

/// The local clock is an hour behind and node 3 is down. During a pause, the local clock is fixed
/// and node 2's is set back an hour. Sampling node 2 before accepting the local step must not
/// discredit node 3's correct sample.
#[test]
fn sample_outvoted_by_later_step_is_kept() {
    let mut protocol = restarted_node(NOW - HOUR);
    sample_peers(&mut protocol, NOW, NOW - HOUR);
    protocol.record_clock_sample(2, NOW - HOUR, NOW - HOUR, NOW - HOUR);
    protocol.on_clock_step(NOW - HOUR, HOUR.cast_signed());
    assert_eq!(protocol.ahead_of_median_ms(NOW), 0);
}

#[test]
fn outliers_are_presumed_fixed_only_with_majority() {
    let mut protocol = restarted_node(NOW);
    protocol.record_clock_sample(2, NOW - HOUR, NOW, NOW);
    protocol.record_clock_sample(3, NOW + HOUR, NOW, NOW);
    protocol.on_clock_step(NOW, YEAR.cast_signed());
    assert!(protocol.corrected_wall_ms(NOW + YEAR).abs_diff(NOW + HOUR) <= 500);
}

#[test]
fn fast_outlier_does_not_let_backward_step_win() {
    let mut protocol = restarted_node(NOW);
    sample_peers(&mut protocol, NOW, NOW);
    protocol.record_clock_sample(2, NOW + HOUR, NOW, NOW);
    protocol.record_clock_sample(3, NOW - 5_000, NOW, NOW);
    assert_eq!(protocol.corrected_wall_ms(NOW), NOW);
}

/// Returns node 1 after it sampled node 2 as `behind_ms` behind, and then node 3 as an hour ahead.
fn node_with_two_outliers(behind_ms: u64) -> ProtocolState {
    let mut protocol = restarted_node(NOW);
    sample_peers(&mut protocol, NOW, NOW);
    protocol.record_clock_sample(2, NOW - behind_ms, NOW, NOW);
    protocol.record_clock_sample(3, NOW + HOUR, NOW, NOW);
    protocol
}

/// A sample's error bound grows while its peer is down. That must not shift the presumed offset, or
/// timestamps would gain 86 s a day.
#[test]
fn presumed_offset_does_not_drift() {
    let tomorrow = NOW + 24 * HOUR;
    assert_eq!(node_with_two_outliers(HOUR).corrected_wall_ms(tomorrow), tomorrow);
}

/// A sample with an 8 s round trip is consistent with both the old error and the correct time, so
/// it must not reinstate the error.
#[test]
fn imprecise_sample_keeps_presumed_offset() {
    let mut protocol = node_with_two_outliers(3_000);
    protocol.record_clock_sample(2, NOW + 4_000, NOW, NOW + 8_000);
    assert_eq!(protocol.skew.clocks[&2].ahead_ms(NOW + 8_000), 0);
    protocol.record_clock_sample(2, NOW + HOUR - 3_000, NOW + HOUR, NOW + HOUR);
    assert_eq!(protocol.skew.clocks[&2].ahead_ms(NOW + HOUR), -3_000, "a precise sample does");
}
