//! Tests how a pass counts crashed calls. A wrong count rarely changes the verdict of a history that
//! is small enough for brute force.

use super::super::crashed::CountRequest;
use super::*;
use crate::linearizable::NEVER;

/// Creates groups with the given numbers of calls.
fn groups(sizes: &[usize]) -> CrashedCalls {
    let calls: Vec<TimedCall> = (0..)
        .zip(sizes)
        .flat_map(|(class, size)| vec![TimedCall { class, invoked: 0, returned: NEVER }; *size])
        .collect();
    CrashedCalls::without_expiry(&calls)
}

/// Passes `run` a pass whose only configuration has the bits `used`, and returns its bits afterwards.
fn used_after(
    crashed: &CrashedCalls,
    used: &[usize],
    run: impl FnOnce(&mut FrontierPass<'_, '_, 1, 2>),
) -> Vec<usize> {
    let mut machine = Machine::for_register(Vec::new());
    let input = PassInput { calls: &[], tie_predecessors: &BTreeMap::new(), crashed };
    let mut pass = FrontierPass::new(&mut machine, input, 1, 1);
    used.iter().for_each(|bit| pass.configs[0].crashed_used.insert(*bit));
    run(&mut pass);
    pass.configs[0].crashed_used.iter().collect()
}

#[test]
fn expired_group_hands_over_its_used_and_unused_calls() {
    let mut crashed = groups(&[3, 5]);
    crashed.count_all(0);
    crashed.count_all(1);
    crashed.groups[0].joins = Some(1);

    let used = used_after(&crashed, &[0, 1, 3], |pass| {
        pass.add_crashed(0, 3);
        pass.add_crashed(1, 2);
        pass.on_expiry(0);
        assert_eq!(pass.crashed_available[1], 5);
        assert_eq!(pass.live_groups, [1]);
    });
    assert_eq!(used, [3, 4, 5]);
}

#[test]
fn no_count_passes_to_an_expired_or_unlimited_group() {
    for (size, useful_until) in [(2, 0), (1, u32::MAX)] {
        let mut crashed = groups(&[2, size]);
        crashed.count_all(0);
        crashed.count_all(1);
        crashed.groups[0].joins = Some(1);
        crashed.groups[1].useful_until = useful_until;

        let used = used_after(&crashed, &[0], |pass| {
            pass.add_crashed(0, 2);
            pass.event = 1;
            pass.on_expiry(0);
        });
        assert!(used.is_empty(), "{used:?}");
    }
}

#[test]
fn group_is_counted_until_it_has_more_calls_than_bits() {
    let mut crashed = groups(&[3]);
    crashed.start_counting(&[CountRequest { group: 0, calls: 1 }]);
    crashed.groups[0].useful_until = 0;
    assert_eq!(used_after(&crashed, &[0], |pass| pass.add_crashed(0, 2)), [0]);
    assert!(used_after(&crashed, &[0], |pass| pass.add_crashed(0, 3)).is_empty());
}

#[test]
fn groups_share_bits_only_after_the_first_has_expired() {
    for (available_from, bits) in [(5, 1..2), (6, 0..1)] {
        let mut crashed = groups(&[1, 1]);
        crashed.groups[0].useful_until = 5;
        crashed.groups[1].calls[0].available_from = available_from;
        crashed.start_counting(&[0, 1].map(|group| CountRequest { group, calls: 1 }));
        assert_eq!(crashed.groups[1].bits, bits);
    }
}

#[test]
fn configuration_dominates_only_if_it_used_no_other_crashed_calls() {
    let config = |bit, crashed_total| FrontierConfig::<1, 2> {
        state: 0,
        unlinearized: BitSet::EMPTY,
        optional: BitSet::EMPTY,
        crashed_used: BitSet::singleton(bit),
        crashed_total,
        last_step: ROOT,
    };
    for (other, is_dominated) in
        [(config(0, 2), true), (config(0, 3), true), (config(0, 1), false), (config(1, 2), false)]
    {
        assert_eq!(config(0, 2).dominates(&other, &BitSet::EMPTY, &BitSet::EMPTY), is_dominated);
    }

    let mut visited = Visited::default();
    assert!(visited.insert(false, config(0, 1)));
    assert!(visited.insert(false, config(1, 1)));
    let mut superset = config(0, 2);
    superset.crashed_used.insert(2);
    assert!(!visited.insert(false, superset));
}
