//! The frozen outcomes, as tables of cases. A change to one of them breaks mixed clusters.

use super::*;

/// The time of the first recovery in each case.
const THEN_MS: u64 = 1_800_000_000_000;

/// The age of a recovery when the sides meet, and the uptimes that members report then.
const AGE_MS: u64 = 100;
const RUNNING: Option<u64> = Some(AGE_MS + 1);
const RESTARTED: Option<u64> = Some(AGE_MS);
const SILENT: Option<u64> = None;

fn founders(count: u64) -> EventualMembership {
    EventualMembership::initial((1..=count).map(|node| (node, format!("n{node}"))).collect())
}

/// Derives a distinct, even stand-in for a random number from a change and its parent.
fn random(parent: &EventualMembership, change: &str) -> u64 {
    2 * u64::from(crc32fast::hash(format!("{parent:?} {change}").as_bytes()))
}

impl EventualMembership {
    fn adds(&self, node: NodeId) -> Self {
        self.with_node(random(self, "add"), node, format!("n{node}"))
    }

    fn removes(&self, node: NodeId) -> Self {
        self.without_node(random(self, &format!("remove {node}")), node)
    }

    /// A vote that keeps the members, as for a new address or to override a recovery.
    fn votes(&self) -> Self {
        self.child(random(self, "vote"))
    }

    fn recovers_to(&self, survivors: &[NodeId]) -> Self {
        self.recovers_at(THEN_MS, survivors)
    }

    fn recovers_at(&self, time_ms: u64, survivors: &[NodeId]) -> Self {
        let lost = &self.ids() - &survivors.iter().copied().collect();
        self.force_remove(random(self, &format!("lose {lost:?}")), time_ms, &lost)
    }
}

fn member(id: NodeId, members: &EventualMembership) -> LocalNode {
    let members = members.clone();
    LocalNode { id, members, is_new: false, has_joined: true, is_handing_over: false }
}

fn new_node(id: NodeId, members: &EventualMembership) -> LocalNode {
    LocalNode { is_new: true, has_joined: false, ..member(id, members) }
}

#[test]
fn one_of_two_memberships_supersedes_the_other() {
    let five = founders(5);
    let forced = five.recovers_to(&[3, 4, 5]);
    let voted = five.removes(5).removes(4).removes(3);
    let later = |survivors| five.recovers_at(THEN_MS + 1, survivors);

    // The winner, the loser, and whether the winner must challenge the loser.
    let cases = [
        ("a vote and its ancestor", &voted, &five, false),
        ("an addition and its ancestor", &voted.adds(3), &voted, false),
        ("a recovery and its ancestor", &forced, &five, false),
        ("a vote after a recovery", &forced.adds(6), &forced, false),
        ("a vote and a larger recovery", &voted, &forced, true),
        ("a vote and a recovery that has voted since", &voted, &forced.adds(6), true),
        ("the earlier recovery is larger", &forced, &later(&[1, 2]), true),
        ("the later recovery is larger", &later(&[1, 2, 3, 4]), &forced, false),
        ("the later recovery has the lowest ID", &later(&[1, 2, 3]), &forced, false),
    ];
    for (case, winner, loser, challenges) in cases {
        assert!(winner.supersedes(loser) && !loser.supersedes(winner), "{case}");
        assert!(!winner.supersedes(winner) && !loser.challenges(winner), "{case}");
        assert_eq!(winner.challenges(loser), challenges, "{case}");
        assert_eq!(ends_vote(loser, winner), !challenges, "{case}");
    }
}

#[test]
fn three_memberships_can_rank_in_a_cycle() {
    let three = founders(5).recovers_to(&[3, 4, 5]);
    let two = founders(5).recovers_at(THEN_MS + 1, &[1, 2]);
    let shrunk = three.removes(3);

    assert!(three.supersedes(&two), "it has more members");
    assert!(two.supersedes(&shrunk), "it has the lowest ID");
    assert!(shrunk.supersedes(&three), "it is a descendant");
}

#[test]
fn reaction_to_a_reported_membership() {
    use Reaction::{Apply, ExamineChallenge, Ignore, StopAsOutgrown};
    let (one, three) = (founders(1), founders(3));
    let recovered = three.recovers_to(&[1]);
    let handing_over = LocalNode { is_handing_over: true, ..member(1, &recovered) };

    // The reaction, and whether the node challenges the membership.
    let cases = [
        ("the same membership", member(1, &three), &three, Ignore, false),
        ("an ancestor", member(1, &recovered), &three, Ignore, false),
        ("a removal by vote", member(2, &three), &three.removes(2), Apply, false),
        ("a recovery that keeps it", member(1, &three), &recovered, Apply, false),
        ("a recovery that removes it", member(2, &three), &recovered, Apply, true),
        ("a recovery that removes a new node", new_node(2, &three), &recovered, Apply, false),
        ("a recovery that has missed a vote", member(2, &three.votes()), &recovered, Ignore, false),
        ("a missed vote", member(1, &recovered), &three.votes(), ExamineChallenge, false),
        ("a missed vote, after it has yielded", handing_over, &three.votes(), Apply, false),
        ("a sole member's own change", member(1, &one), &one.adds(2), StopAsOutgrown, false),
        ("the same, on a new disk", new_node(1, &one), &one.adds(2), Apply, false),
    ];
    for (case, node, reported, expected, challenges) in cases {
        assert_eq!(reaction(&node, reported), expected, "{case}");
        assert_eq!(must_challenge(&node, reported), challenges, "{case}");
    }
}

#[test]
fn transition_to_the_next_membership() {
    use Transition::{Activate, HandOver, StopAsObsolete, StopAsRemoved, WaitToBeAdded};
    let three = founders(3);
    let recovered = three.recovers_to(&[1]);
    let added_again = three.removes(1).adds(1);
    let joining = |members| LocalNode { has_joined: false, ..member(1, members) };
    let handing_over = LocalNode { is_handing_over: true, ..member(1, &recovered) };
    let [pair, same_pair] = [0, 1].map(|delay_ms| three.recovers_at(THEN_MS + delay_ms, &[1, 2]));

    let cases = [
        ("an ordinary change", member(1, &three), three.adds(4), Activate),
        ("a removed member is added again", member(1, &recovered), recovered.adds(2), Activate),
        ("two recoveries remove the same member", member(1, &pair), same_pair, Activate),
        ("it is removed", member(1, &three), three.removes(1), StopAsRemoved),
        ("it is new, and not listed", new_node(1, &three), three.removes(1), WaitToBeAdded),
        ("its recovery is overridden", member(1, &recovered), three.votes(), HandOver),
        ("the same, on a new disk", new_node(1, &recovered), three.votes(), Activate),
        ("the other side has removed it", member(1, &recovered), three.removes(1), StopAsRemoved),
        ("it is removed during the handover", handing_over, three.removes(1), HandOver),
        ("its ID is added again", member(1, &three), added_again.clone(), StopAsObsolete),
        ("the same, while it joins", joining(&three), added_again.clone(), Activate),
        ("the same, with the other side's data", joining(&recovered), added_again, StopAsObsolete),
    ];
    for (case, node, next, expected) in cases {
        assert_eq!(transition(&node, &next), expected, "{case}");
    }
}

#[test]
fn verdict_for_the_removed_side() {
    use Verdict::{Overrides, Undecided, Yields};
    let (three, five) = (founders(3), founders(5));
    let grown = three.adds(4).adds(5);

    // The removed side, the membership before the recovery, and the uptimes from node 2 on.
    let cases: [(_, _, _, &[_], _); 9] = [
        ("a quorum has kept running", &three, &three, &[RUNNING, RUNNING], Overrides),
        ("one has restarted", &three, &three, &[RUNNING, RESTARTED], Yields),
        ("one is unreachable", &three, &three, &[RUNNING, SILENT], Undecided),
        ("the rest is no quorum", &three, &three, &[RESTARTED, SILENT], Yields),
        ("none is known to run", &five, &five, &[RESTARTED, SILENT, SILENT, SILENT], Yields),
        ("two of five", &five, &five, &[RUNNING, RUNNING], Yields),
        ("three of five", &five, &five, &[RUNNING, RUNNING, RUNNING, SILENT], Overrides),
        ("half, without the lowest ID", &founders(2), &founders(2), &[RUNNING], Yields),
        ("additions do not count", &grown, &three, &[RUNNING, RUNNING, SILENT, SILENT], Overrides),
    ];
    for (case, removed, before, uptimes, expected) in cases {
        let uptimes = (2..).zip(uptimes.iter().copied()).collect();
        assert_eq!(
            verdict(removed, &before.recovers_to(&[1]), AGE_MS, &uptimes),
            expected,
            "{case}"
        );
    }
}

#[test]
fn rank_decides_if_the_time_of_a_recovery_is_unknown() {
    let three = founders(3);
    let timeless = three.recovers_at(2 * THEN_MS, &[1]);
    assert_eq!(verdict_by_rank(&three, &timeless), Verdict::Yields);
    assert_eq!(verdict_by_rank(&three.votes(), &timeless), Verdict::Overrides);

    let age_ms = |members, has_yielded| {
        defended_recovery_age_ms(members, &three.votes(), THEN_MS + AGE_MS, has_yielded)
    };
    let recovered = three.recovers_to(&[1]);
    assert_eq!(age_ms(&recovered, false), Some(AGE_MS));
    assert_eq!(age_ms(&recovered, true), None);
    assert_eq!(age_ms(&timeless, false), None);
}

/// Returns the reports of nodes that have `members`. `uptimes` starts with node 2.
fn reports(members: &EventualMembership, uptimes: &[Option<u64>]) -> BTreeMap<NodeId, Report> {
    let report =
        |uptime_ms| Report { members: members.clone(), uptime_ms, is_caller_retired: false };
    (2..).zip(uptimes).filter_map(|(node, uptime)| Some((node, report((*uptime)?)))).collect()
}

#[test]
fn recovered_side_yields_to_a_challenger() {
    let three = founders(3);
    let recovered = three.recovers_to(&[1]);
    let (voted, without_1) = (three.votes(), three.removes(1));
    let earlier = founders(4).recovers_at(THEN_MS - 1, &[1, 2, 3]);
    let later = founders(4).recovers_to(&[1]);
    let replaced = recovered.adds(5).removes(1);
    let pair = without_1.removes(3);

    // The recovered side, the challenger, its uptimes from node 2 on, and the expected result.
    let cases: [(_, _, _, &[_], _); 12] = [
        ("a quorum has kept running", &recovered, &voted, &[RUNNING, RUNNING], true),
        ("one has restarted", &recovered, &voted, &[RUNNING, RESTARTED], false),
        ("one is unreachable", &recovered, &voted, &[RUNNING, SILENT], false),
        ("it has removed node 1", &recovered, &without_1, &[RESTARTED, RESTARTED], true),
        ("the same, without a majority", &recovered, &without_1, &[RESTARTED, SILENT], false),
        ("it has added node 1 again", &recovered, &pair.adds(1), &[RESTARTED], true),
        ("an earlier recovery has kept running", &later, &earlier, &[RUNNING, RUNNING], true),
        ("an earlier recovery has restarted", &later, &earlier, &[RESTARTED, RESTARTED], false),
        ("the survivor was replaced", &replaced, &voted, &[RESTARTED, RESTARTED], false),
        ("the same, and all respond", &replaced, &without_1, &[RESTARTED, RESTARTED], true),
        (
            "only it has added node 4",
            &recovered,
            &pair.adds(4),
            &[RESTARTED, SILENT, RESTARTED],
            true,
        ),
        ("both have added node 4", &recovered.adds(4), &pair.adds(4), &[RESTARTED], false),
    ];
    for (case, members, challenger, uptimes, expected) in cases {
        assert!(challenger.challenges(members), "{case}");
        let node = *members.nodes.keys().next().unwrap();
        let reports = reports(challenger, uptimes);
        assert_eq!(
            recovered_side_yields(node, members, challenger, AGE_MS, reports),
            expected,
            "{case}"
        );
    }
}

#[test]
fn challenger_is_judged_by_what_its_members_report_now() {
    let (voted, recovered) = (founders(3).votes(), founders(3).recovers_to(&[1]));
    let outdated = reports(&founders(3), &[RUNNING, RUNNING]);
    assert!(!recovered_side_yields(1, &recovered, &voted, AGE_MS, outdated));

    // The challenger lists node 1, but no longer waits for this disk.
    let mut retired = reports(&voted, &[RESTARTED, RESTARTED]);
    retired.get_mut(&2).unwrap().is_caller_retired = true;
    assert!(recovered_side_yields(1, &recovered, &voted, AGE_MS, retired));
}

#[test]
fn removed_side_refuses_a_peer_that_it_does_not_depend_on() {
    let five = founders(5);
    let recovered = five.recovers_to(&[1]);
    let without_1 = five.removes(1);

    let cases = [
        ("no missed change", &five, 1, &recovered, false),
        ("it still waits for the peer", &five.votes(), 1, &recovered, false),
        ("it has added the ID again", &without_1.adds(1), 1, &recovered, true),
        ("one of four IDs is reused", &without_1, 2, &recovered.adds(2), true),
        ("half of the IDs are reused", &without_1, 2, &recovered.adds(2).adds(3), false),
        ("the survivor was replaced", &without_1, 2, &recovered.adds(2).removes(1), false),
    ];
    for (case, members, peer, peer_members, expected) in cases {
        assert_eq!(refuses_peer(members, peer, peer_members), expected, "{case}");
    }
}

#[test]
fn retirement_counts_unless_the_peer_is_outdated_or_recovered() {
    let three = founders(3);
    assert!(accepts_retirement(2, &three, &three));
    assert!(accepts_retirement(2, &three, &three.removes(2)));
    assert!(!accepts_retirement(2, &three.votes(), &three));
    assert!(!accepts_retirement(2, &three, &three.recovers_to(&[1])));
}
