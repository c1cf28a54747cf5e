//! Tests that `Test::random` finds the mistakes that these types invite.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::{Duration, SystemTime},
};

use chrono::{DateTime, TimeDelta, Timelike, Utc};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use sixbells::{StateMachine, Table};
use sixbells_jepsen::sim::Test;
use slotmap::{DefaultKey, SlotMap};
use uuid::Uuid;

use crate::billing::old::{Billing, BillingCommand};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Mistakes {
    alerts: slab::Slab<()>,
    jobs: SlotMap<DefaultKey, u8>,
    events: Table<DateTime<Utc>, ()>,
    total: Decimal,
}

#[sixbells::state_machine]
impl Mistakes {
    pub fn raise(&mut self) -> usize {
        self.alerts.insert(())
    }
    pub fn clear(&mut self, id: usize) {
        self.alerts.try_remove(id);
    }
    pub fn submit(&mut self) -> DefaultKey {
        self.jobs.insert(1)
    }
    pub fn finish(&mut self, id: DefaultKey) {
        self.jobs.remove(id);
    }
    /// The keys have one precision, so only a range bound can be out of order.
    pub fn record(&mut self, time: DateTime<Utc>) {
        self.events.insert(time.with_nanosecond(250_000_000).unwrap(), ());
    }
    pub fn count(&self, from: DateTime<Utc>) -> usize {
        self.events.range(from..).count()
    }
    pub fn add(&mut self, amount: Decimal) -> Decimal {
        self.total += amount;
        self.total
    }
    pub fn renew(&self, time: DateTime<Utc>) -> DateTime<Utc> {
        time + TimeDelta::days(30)
    }
    pub fn delay(&self, time: SystemTime) -> SystemTime {
        time + Duration::from_mins(1)
    }
}

fn only(methods: &[&str]) -> Test<Mistakes> {
    let all = "raise clear submit finish record count add renew delay";
    all.split(' ').filter(|method| !methods.contains(method)).fold(Test::random(), Test::exclude)
}

fn panic_message(run: impl FnOnce()) -> String {
    *catch_unwind(AssertUnwindSafe(run)).expect_err("the test passed").downcast().unwrap()
}

#[track_caller]
fn assert_finds<S: StateMachine>(test: Test<S>, text: &str) {
    let report = panic_message(|| test.quick_calls(10_000).quick_run(0));
    assert!(report.contains(text), "{report}");
}

#[test]
fn finds_arenas_whose_keys_change_after_a_restart() {
    assert_finds(only(&["raise", "clear"]), "`Slab`");
    assert_finds(only(&["submit", "finish"]), "`SlotMap`");
}

#[test]
fn finds_a_range_bound_that_is_out_of_order() {
    assert_finds(only(&["record", "count"]).without_extremes(), "its serialized order");
}

#[test]
fn finds_overflows_only_with_extremes() {
    for method in ["add", "renew", "delay"] {
        assert_finds(only(&[method]), "overflow");
        only(&[method]).without_extremes().quick_calls(20_000).quick_run(0);
    }
}

#[test]
fn invents_distinct_values_for_a_method_with_many_types() {
    let setup = [BillingCommand::Charge { id: Uuid::from_u128(7), amount: Decimal::ONE }];
    let test = Test::<Billing>::random().exclude("charge").setup(setup);
    let test = test.invariant("few open networks", |billing| {
        billing.accounts.values().filter(|account| account.network.prefix_len() == 0).count() < 3
    });
    assert_finds(test, "few open networks");
}

#[test]
fn correct_machine_passes_and_the_summary_names_the_types() {
    // Only this last check fails, so that the summary is shown.
    let test = Test::<Billing>::random().exclude("charge").sometimes("never", |_, _| false);
    let summary = panic_message(|| test.quick_calls(2_000).simulate(0..1));

    let line = "only some values of: DateTime<Utc>, Decimal, IpAddr, IpNet, NaiveDate, Rights, Url, \
                Uuid, Value, Version\n";
    assert!(summary.starts_with("`sometimes`") && summary.contains(line), "{summary}");
}
