//! Decides which messages are decoded again to check them.
//!
//! Every value is checked unless its type is [plain](Transparency::Plain). The tracer cannot see
//! a skipped field, so plain types still get *spot checks*: the first few values of each variant,
//! and a tiny share of the rest. Each thread counts for itself, so that requests share no lock.

use std::{
    any::TypeId,
    cell::RefCell,
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use serde::de::DeserializeOwned;

use super::SMALL_BYTES_MAX;
use crate::{
    machine::table::with_tables_as_maps,
    runtime::sync::Mutex,
    schema::{Transparency, discriminant_of},
};

/// How many values of a variant are checked before the checks become periodic.
const INITIAL_CHECKS: u32 = 8;

/// The number of values per periodic check. A prime does not fall in step with a workload.
const VALUES_PER_CHECK: u32 = 1_021;

/// The number of counters per type. The variants of a larger enum share them.
const COUNTERS: usize = 64;

/// What this process knows about a type.
pub(super) struct TypeRecord {
    pub(super) transparency: Transparency,
    is_trusted: AtomicBool,
}

impl TypeRecord {
    /// Whether the type's values need only spot checks.
    #[inline]
    fn is_trusted(&self) -> bool {
        self.is_trusted.load(Ordering::Relaxed)
    }

    /// Has every value checked from now on, so that a retry cannot store a rejected value.
    pub(super) fn distrust(&self) {
        self.is_trusted.store(false, Ordering::Relaxed);
    }
}

/// How many values of each variant of a type this thread has encoded.
struct TypeCounters {
    type_id: TypeId,
    record: &'static TypeRecord,
    counts: [u32; COUNTERS],
}

thread_local! {
    static TYPE_COUNTERS: RefCell<Vec<TypeCounters>> = const { RefCell::new(Vec::new()) };
}

/// Whether one value is to be checked.
pub(super) struct Schedule {
    pub(super) record: &'static TypeRecord,
    pub(super) is_spot_check: bool,
}

impl Schedule {
    /// Counts `value`, and returns its schedule.
    #[inline]
    pub(super) fn next<T: DeserializeOwned + 'static>(value: &T) -> Self {
        let type_id = TypeId::of::<T>();
        Self::count(type_id, discriminant_of(value))
            .unwrap_or_else(|| Self::register(type_id, Transparency::of::<T>))
    }

    #[inline]
    pub(super) fn is_due(&self, encoded_bytes: usize) -> bool {
        !self.record.is_trusted() || self.is_spot_check && encoded_bytes <= SMALL_BYTES_MAX
    }

    /// Counts a value, or returns `None` if its type is new to this thread.
    fn count(type_id: TypeId, discriminant: u64) -> Option<Self> {
        TYPE_COUNTERS.with_borrow_mut(|types| {
            let counters = types.iter_mut().find(|counters| counters.type_id == type_id)?;
            let variant = usize::try_from(discriminant).unwrap_or_default() % COUNTERS;
            let count = counters.counts[variant].wrapping_add(1);
            counters.counts[variant] = count;

            let is_spot_check = count <= INITIAL_CHECKS || count.is_multiple_of(VALUES_PER_CHECK);
            Some(Self { record: counters.record, is_spot_check })
        })
    }

    #[cold]
    fn register(type_id: TypeId, trace: fn() -> Transparency) -> Self {
        static RECORDS: Mutex<BTreeMap<TypeId, &'static TypeRecord>> = Mutex::new(BTreeMap::new());

        // Trace without the lock, because tracing runs application code.
        let known = RECORDS.lock().get(&type_id).copied();
        let record = known.unwrap_or_else(|| {
            let transparency = with_tables_as_maps(trace);
            let is_trusted = AtomicBool::new(transparency == Transparency::Plain);
            let record = TypeRecord { transparency, is_trusted };
            *RECORDS.lock().entry(type_id).or_insert_with(|| Box::leak(Box::new(record)))
        });

        let counters = TypeCounters { type_id, record, counts: [0; COUNTERS] };
        TYPE_COUNTERS.with_borrow_mut(|types| types.push(counters));
        Self { record, is_spot_check: true }
    }
}
