//! Stories of wrong clocks, at one replica of three.

use crate::{
    base::{codec, payload::Encoding},
    command::{
        applier::{Applier, Outcome},
        proposal::{Origin, Proposal},
    },
    eventual::{
        log::{Found, Kept},
        replica::{
            Limits, Replica,
            stamp::Stamp,
            tail::{Base, State},
        },
    },
    machine::{At, StateMachine, erased::Typed},
};

/// A moment in 2027.
const NOW: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;
const YEAR: u64 = 365 * 24 * HOUR;

/// Answers with the time and the number of the command.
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
    Applier::tentative(Typed::<Dated>::boxed(), 0)
}

/// Node 1, which last ran at `NOW`, and has read no other clock.
fn started(wall_ms: u64) -> Replica {
    let kept = Kept { ceiling: Stamp::at(NOW), ..Kept::default() };
    let found = Found { incarnation: 2, kept, ..Found::default() };
    let limits = Limits { tentative_max: 100, ahead_max_ms: 500, state_hash_entries: 0 };
    let initial = (State { applier: applier(), count: 0 }, Base::default());
    let mut replica = Replica::open((1, 1), &[1, 2, 3].into(), limits, initial, found).unwrap();
    replica.check_clock(wall_ms);
    replica.raise(Stamp(u64::MAX));
    replica.peers.values_mut().for_each(|peer| (peer.failures, peer.reads) = (Some(0), 11));
    replica
}

/// Both other clocks show `theirs_ms`, and this one `wall_ms`.
fn compare(replica: &mut Replica, theirs_ms: u64, wall_ms: u64) {
    for node in [2, 3] {
        replica.measure(node, theirs_ms, wall_ms, wall_ms);
    }
}

/// The time and the number that a command gets.
fn buy(replica: &mut Replica, wall_ms: u64) -> (u64, u64) {
    let key = replica.arrived().to_le_bytes();
    let proposal = Proposal::new(1, Origin::Once { key: &key, keys_max: 9 }, &[]);
    let operation = replica.accept(proposal, wall_ms).unwrap().unwrap();
    let Outcome::Response(response) = replica.answer(&operation).0 else { panic!("no response") };
    codec::decode(&response).unwrap()
}

/// A replica that has sold something, and has then heard of a stamp that is so far ahead.
fn spoilt(by_ms: u64) -> Replica {
    let mut replica = started(NOW);
    buy(&mut replica, NOW);
    replica.observe(Stamp::at(NOW + by_ms));
    replica
}

fn agree(replica: &mut Replica, wall_ms: u64) {
    compare(replica, wall_ms, wall_ms);
    let ms = replica.lead_wanted(wall_ms).expect("a lead");
    replica.accept(Proposal::new(1, Origin::Lead { ms }, &[]), wall_ms).unwrap().unwrap();
}

/// A branch sold ten seconds later than another one, and got all seats.
#[test]
fn a_clock_that_is_behind_goes_by_the_others() {
    let mut replica = started(NOW - HOUR);
    compare(&mut replica, NOW + 1_000, NOW - HOUR);
    let (time, _) = buy(&mut replica, NOW - HOUR + 10_000);
    assert_eq!(time, NOW + 11_000 - 510, "the limit, and what the clocks may have drifted");
}

#[test]
fn a_node_that_starts_alone_doubts_a_clock_that_has_gone_back_or_has_leapt() {
    for wall_ms in [0, NOW - HOUR, NOW + 80 * YEAR] {
        let mut replica = started(wall_ms);
        assert_eq!(buy(&mut replica, wall_ms + 7_000).0, NOW + 7_000);
        compare(&mut replica, NOW + HOUR, wall_ms + 8_000);
        assert!(buy(&mut replica, wall_ms + 8_000).0.abs_diff(NOW + HOUR) <= 500, "it has heard");
    }
    let holidays = NOW + 60 * 24 * HOUR;
    assert_eq!(buy(&mut started(holidays), holidays).0, holidays);
}

/// After one start with a dead battery, it was 2106 at all branches, for good.
#[test]
fn after_a_lead_commands_have_the_right_time_also_behind_a_snapshot() {
    for ahead_ms in [HOUR, 80 * YEAR, 200 * YEAR] {
        let mut replica = spoilt(ahead_ms);
        agree(&mut replica, NOW);
        let (first, second) = (buy(&mut replica, NOW + 5), buy(&mut replica, NOW + 10 * YEAR));
        assert_eq!((first.0, second.0), (NOW + 5, NOW + 10 * YEAR));
        assert!(first.1 < second.1, "places have numbers of their own after 2109, too");
        assert_eq!(replica.lead_wanted(NOW + 10 * YEAR), None);

        let (mut saved, mut loaded) = (Vec::new(), applier());
        replica.tail().current().applier.save(&mut saved).unwrap();
        loaded.load(&mut &saved[..]).unwrap();
        assert_eq!((loaded.lead_ms(), loaded.into_final().lead_ms()), (ahead_ms, 0));
    }
}

#[test]
fn no_lead_is_proposed_without_good_reason() {
    let wanted = |change: fn(&mut Replica), wall_ms| {
        let mut replica = spoilt(HOUR);
        change(&mut replica);
        replica.lead_wanted(wall_ms)
    };
    assert_eq!(wanted(|it| it.measure(2, NOW, NOW, NOW), NOW), Some(HOUR));
    assert_eq!(wanted(|_| {}, NOW), None, "no other clock was read");
    assert_eq!(wanted(|it| compare(it, NOW, NOW), NOW + 3_000), None, "that was too long ago");
    assert_eq!(wanted(|it| it.measure(2, NOW + HOUR, NOW, NOW), NOW), None, "one against one");
    assert_eq!(wanted(|it| compare(it, 9, 9), 9), None, "most clocks have lost their batteries");
    let is_old = |it: &mut Replica| {
        compare(it, NOW, NOW);
        it.peers.get_mut(&3).unwrap().reads = 0;
    };
    assert_eq!(wanted(is_old, NOW), None, "a member could not read it");
    let mut near = spoilt(9_000);
    compare(&mut near, NOW, NOW);
    assert_eq!(near.lead_wanted(NOW), None, "the clocks soon catch up");
}

/// Members that do not hear the right clocks add the lead to their wrong ones, again and again.
#[test]
fn clocks_that_stay_wrong_do_not_use_the_stamps_up() {
    let (mut replica, mut leads) = (spoilt(HOUR), 0);
    for wall_ms in (NOW..NOW + HOUR).step_by(1_000) {
        replica.observe(Stamp::at(wall_ms + HOUR + replica.lead_ms()));
        compare(&mut replica, wall_ms, wall_ms);
        if replica.lead_wanted(wall_ms).is_some() {
            agree(&mut replica, wall_ms);
            leads += 1;
        }
    }
    assert!((10..16).contains(&leads), "{leads}");
}

/// One member was away, and another one's clock was a day behind. Time stood still at this node, and `why` blamed its clock.
#[test]
fn of_two_clocks_the_earlier_counts_unless_it_has_gone_back() {
    for (theirs_ms, ahead_ms) in [(NOW - 5_000, 5_000), (NOW - 24 * HOUR, 0), (NOW + HOUR, 0)] {
        let mut one = started(NOW);
        one.measure(2, theirs_ms, NOW, NOW);
        assert!(one.ahead_ms(NOW).abs_diff(ahead_ms) < 10, "{theirs_ms}: {}", one.ahead_ms(NOW));
    }
}

/// Node 2 was an hour off, was corrected, and fell silent before its clock was read again. Then another clock was set wrong. The
/// old reading and the new mistake were a majority, and stamps were an hour off.
#[test]
fn a_mistake_that_may_be_over_does_not_vouch_for_the_next_one() {
    for wrong_ms in [NOW + HOUR, NOW - HOUR] {
        let after_the_first_mistake = || {
            let mut replica = started(NOW);
            compare(&mut replica, NOW, NOW);
            replica.measure(2, wrong_ms, NOW, NOW);
            replica
        };
        let mut witness = after_the_first_mistake();
        witness.measure(3, wrong_ms, NOW, NOW);
        assert_eq!(witness.fair_ms(NOW), NOW, "the clock of node 3 was set");

        let mut set = after_the_first_mistake();
        set.clock_was_set(NOW, wrong_ms.cast_signed() - NOW.cast_signed());
        assert!(set.fair_ms(wrong_ms).abs_diff(NOW) <= 500, "its own clock was set");

        witness.measure(2, wrong_ms, NOW, NOW);
        assert!(witness.fair_ms(NOW).abs_diff(wrong_ms) <= 500, "most clocks show that date now");
    }
}

/// This clock was an hour behind, and node 3 was away. While this node was paused, its clock was corrected, and that of node 2 was set
/// an hour back. It read node 2 before it followed its own clock, and so took node 3 for wrong.
#[test]
fn a_clock_that_only_a_later_mistake_outvoted_still_counts() {
    let mut replica = started(NOW - HOUR);
    compare(&mut replica, NOW, NOW - HOUR);
    replica.measure(2, NOW - HOUR, NOW - HOUR, NOW - HOUR);
    replica.clock_was_set(NOW - HOUR, HOUR.cast_signed());
    assert_eq!(replica.ahead_ms(NOW), 0);
}

#[test]
fn no_clock_counts_as_corrected_unless_most_agree_on_another_date() {
    let mut replica = started(NOW);
    replica.measure(2, NOW - HOUR, NOW, NOW);
    replica.measure(3, NOW + HOUR, NOW, NOW);
    replica.clock_was_set(NOW, YEAR.cast_signed());
    assert!(replica.fair_ms(NOW + YEAR).abs_diff(NOW + HOUR) <= 500);
}

#[test]
fn a_clock_that_is_ahead_does_not_let_one_that_is_set_back_decide() {
    let mut replica = started(NOW);
    compare(&mut replica, NOW, NOW);
    replica.measure(2, NOW + HOUR, NOW, NOW);
    replica.measure(3, NOW - 5_000, NOW, NOW);
    assert_eq!(replica.fair_ms(NOW), NOW);
}

/// Node 1 has read node 2 as far behind, and then the clock of node 3 was set an hour ahead.
fn between_two_mistakes(behind_ms: u64) -> Replica {
    let mut replica = started(NOW);
    compare(&mut replica, NOW, NOW);
    replica.measure(2, NOW - behind_ms, NOW, NOW);
    replica.measure(3, NOW + HOUR, NOW, NOW);
    replica
}

/// Node 2 stayed away. Its old reading became vaguer, and its correction did not, so stamps gained 86 s a day.
#[test]
fn a_clock_that_counts_as_corrected_does_not_drift() {
    let tomorrow = NOW + 24 * HOUR;
    assert_eq!(between_two_mistakes(HOUR).fair_ms(tomorrow), tomorrow);
}

/// An answer took 8 s, so it fitted both the old mistake and the right date. It brought the mistake back.
#[test]
fn a_vague_reading_does_not_say_that_a_clock_is_still_wrong() {
    let mut replica = between_two_mistakes(3_000);
    replica.measure(2, NOW + 4_000, NOW, NOW + 8_000);
    assert_eq!(replica.peers[&2].ahead_ms(NOW + 8_000), Some(0));
    replica.measure(2, NOW + HOUR - 3_000, NOW + HOUR, NOW + HOUR);
    assert_eq!(replica.peers[&2].ahead_ms(NOW + HOUR), Some(-3_000), "an exact one does");
}
