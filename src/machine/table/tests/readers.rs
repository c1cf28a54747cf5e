//! Tests that every table in a state gets new readers, and that only leased readers expire.

use std::assert_matches;

use super::*;
use crate::runtime::panics::catch_unwind;

/// `Clone` does not reach the tables in these.
type Tenants = imbl::OrdMap<u64, Arc<Orders>>;
type Model = BTreeMap<u64, BTreeMap<u64, String>>;

/// Changes a few rows as `apply` would. If `shares` is set, it also shares tables between tenants.
fn change(tenants: &mut Tenants, model: &mut Model, random: &mut Lcg, shares: bool) {
    for _ in 0..random.below(8) {
        let id = random.below(4);
        let key = random.below(12);
        let value = random.below(1_000).to_string();
        let table = Arc::make_mut(tenants.entry(id).or_default());
        let map = model.entry(id).or_default();
        match random.below(12) {
            0..6 => assert_eq!(table.insert(key, value.clone()), map.insert(key, value)),
            11 if shares => {
                model.insert(key % 6, model[&id].clone());
                tenants.insert(key % 6, tenants[&id].clone());
            }
            _ => assert_eq!(table.remove(&key), map.remove(&key)),
        }
    }
}

fn read_state<T: DeserializeOwned>(input: &mut dyn std::io::Read) -> std::io::Result<T> {
    payload::read_state(Encoding::MessagePack, input)
}

/// Commands change and share the tables before and after each capture, and some checkpoints fail.
#[test]
fn tables_in_persistent_map_are_checkpointed_incrementally() {
    for seed in 0..4 {
        println!("seed {seed}");
        let shares = seed > 0;
        let dir = tempfile::tempdir().unwrap();
        let (disk, checkpointer, _) = open(dir.path());
        let mut random = Lcg(seed);
        let mut tenants = Tenants::unit(9, Arc::default());
        let mut model = Model::new();

        let mut seq = 0;
        for step in 1..=40 {
            with_checkpoint_seq(seq, || change(&mut tenants, &mut model, &mut random, shares));
            let (clone, mut frozen) = checkpointer.freeze(|| tenants.clone());
            frozen.is_table_expected = true;
            seq = frozen.checkpoint_seq;
            with_checkpoint_seq(seq, || change(&mut tenants, &mut model, &mut random, shares));
            if step % 7 > 0 {
                let outcome = checkpointer.checkpoint(&frozen, header(step), Saveable(clone));
                assert_matches!(outcome.unwrap(), CheckpointOutcome::Saved(_));
            }
            model.iter().for_each(|(id, map)| assert_same(&tenants[id], map, &mut random));
        }

        let (clone, frozen) = checkpointer.freeze(|| tenants.clone());
        checkpointer.checkpoint(&frozen, header(41), Saveable(clone)).unwrap();
        assert!(tenants.values().all(|table| read_lock(&table.layers).changes().is_empty()));
        drop((tenants, frozen, checkpointer));

        let (checkpointer, opened) = Checkpointer::from_disk(&disk).unwrap();
        let opened = opened.unwrap();
        let tenants: Tenants = checkpointer.load_state(&opened, read_state).unwrap();
        model.iter().for_each(|(id, map)| assert_same(&tenants[id], map, &mut random));
        let ids: BTreeMap<u64, u64> = read_state(&mut &opened.state[..]).unwrap();
        assert!(shares || ids.values().all(|id| *id < 5), "a table was copied: {ids:?}");
    }
}

#[test]
fn checkpoint_with_a_repeated_table_id_does_not_load() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, ..) = saved_shop(dir.path(), 3);
    let (checkpointer, opened) = Checkpointer::from_disk(&disk).unwrap();
    let mut opened = opened.unwrap();
    opened.state.clear();
    let ids = BTreeMap::from([(1_u64, 0_u64), (2, 0)]);
    payload::write_state(&ids, Encoding::MessagePack, &mut opened.state).unwrap();

    let error = checkpointer.load_state(&opened, read_state::<Tenants>).unwrap_err();
    assert!(error.to_string().contains("two tables have the same ID"), "{error}");
}

#[test]
fn checkpoint_fails_if_tables_swap_places_when_decoded() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "(Orders, Orders)")]
    struct Swapped(Orders, Orders);

    impl From<(Orders, Orders)> for Swapped {
        fn from((one, other): (Orders, Orders)) -> Self {
            Self(other, one)
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let (_disk, checkpointer, _) = open(dir.path());
    let state = Swapped([(1, "a".into())].into(), [(1, "b".into())].into());
    let (clone, frozen) = checkpointer.freeze(|| state.clone());
    assert!(checkpointer.checkpoint(&frozen, header(1), Saveable(clone)).is_err());
}

fn leased_copy(checkpointer: &Checkpointer, shop: &Shop) -> (Shop, Arc<TableLease>) {
    checkpointer.lease(|| {
        with_cloned_tables(|| {
            let mut bytes = Vec::new();
            shop.save(&mut bytes).unwrap();
            read_state(&mut &bytes[..]).unwrap()
        })
    })
}

/// Rewrites a large row, and checkpoints it at each of the log `indexes`.
fn churn(checkpointer: &Checkpointer, shop: &mut Shop, indexes: std::ops::Range<u64>) {
    for index in indexes {
        shop.orders.insert(0, "x".repeat(200 << 10));
        save(checkpointer, index, shop);
    }
}

#[test]
fn leased_table_matches_btreemap() {
    let dir = tempfile::tempdir().unwrap();
    let (_disk, checkpointer, shop) = saved_shop(dir.path(), 700);
    let mut map: BTreeMap<_, _> = shop.orders.iter().collect();
    let (mut copy, _lease) = leased_copy(&checkpointer, &shop);
    let mut random = Lcg(1);
    for _ in 0..10 {
        assert_same(&copy.orders, &map, &mut random);
        let from = random.below(250);
        (from..from + 9).for_each(|key| assert_eq!(copy.orders.remove(&key), map.remove(&key)));
    }
}

#[test]
fn only_an_abandoned_lease_expires_even_within_a_scan() {
    let dir = tempfile::tempdir().unwrap();
    let (_disk, checkpointer, mut shop) = saved_shop(dir.path(), 300);
    let (copy, lease) = leased_copy(&checkpointer, &shop);
    let mut scan = copy.orders.iter();
    scan.nth(2).unwrap();

    churn(&checkpointer, &mut shop, 2..16);
    assert!(checkpointer.has_doubled_under_reader() && !lease.has_expired());

    let kept = shop.clone();
    lease.abandon();
    churn(&checkpointer, &mut shop, 16..17);
    assert!(lease.has_expired() && !checkpointer.has_doubled_under_reader());
    assert!(catch_unwind(|| scan.count()).is_err());
    assert!(checkpointer.fatal_error().is_none());
    assert_eq!(kept.orders.iter().count(), 300);
}

#[test]
fn destructor_may_read_an_expired_table() {
    struct ReadsOnDrop<'a>(&'a Orders);

    impl Drop for ReadsOnDrop<'_> {
        fn drop(&mut self) {
            assert_eq!(self.0.get(&1), None);
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let (_disk, checkpointer, shop) = saved_shop(dir.path(), 3);
    let (copy, _lease) = leased_copy(&checkpointer, &shop);
    checkpointer.close();
    assert!(catch_unwind(|| ReadsOnDrop(&copy.orders).0.get(&1)).is_err());
}
