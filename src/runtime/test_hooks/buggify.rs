//! Buggify points, as in FoundationDB: legal but unusual paths that the simulator takes often.
//!
//! Each [`BuggifyPoint`] is guarded by a call to `buggify`. Unlike an injected bug, taking one must
//! preserve every guarantee. Without the "plant" Cargo feature, `buggify` is a constant `false`.

use std::time::Duration;

use crate::runtime::{BoxFuture, Runtime};

/// The longest injected delay, about one election timeout.
const PAUSE_MAX_US: u64 = 400_000;

/// The upper bound of a shortened timeout, about one round trip with an fsync.
const TIMEOUT_MAX_US: u64 = 10_000;

/// Declares [`BuggifyPoint`]. Each row is a variant and its label in coverage reports.
macro_rules! buggify_points {
    ($($point:ident $label:literal,)*) => {
        /// A buggify point: a legal but unusual path that the simulator can force.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        #[cfg_attr(not(any(test, feature = "plant")), expect(unreachable_pub, reason = "only the test kit sees it"))]
        pub enum BuggifyPoint { $(#[doc = concat!("Here ", $label, ".")] $point),* }

        #[cfg(any(test, feature = "plant"))]
        impl BuggifyPoint {
            /// Returns the label used in coverage reports.
            pub fn name(self) -> &'static str {
                match self { $(Self::$point => concat!("branch: ", $label)),* }
            }
        }
    };
}

buggify_points! {
    // The points that end in `Waits` or `Wait` inject a delay. Those that end in `GivesUp` shorten
    // an RPC's timeout. `OrderWaits` delays a membership change, and `NewsWait` delays an outgoing
    // sync request in eventual mode.
    BatchWaits "a batch waits for the log",
    ReadWaits "a confirmed read waits",
    ApplyWaits "an entry waits to be applied",
    SnapshotWaits "a new snapshot waits",
    InstallWaits "a received snapshot waits",
    OrderWaits "a change of members waits",
    NewsWait "a replica waits to send",
    SmallBatch "a batch has one entry",
    CacheMiss "the log's cache misses",
    MemberGivesUp "a member's call ends early",
    ClientGivesUp "a client's call ends early",
}

/// Decides whether a buggify point fires.
#[cfg(any(test, feature = "plant"))]
type BuggifyHook = fn(BuggifyPoint) -> bool;

#[cfg(any(test, feature = "plant"))]
thread_local! {
    static BUGGIFY_HOOK: std::cell::Cell<Option<BuggifyHook>> = const { std::cell::Cell::new(None) };
}

/// Installs the hook that decides which buggify points fire on this thread. `None` disables all.
#[cfg(any(test, feature = "plant"))]
pub fn set_buggify_hook(hook: Option<BuggifyHook>) {
    BUGGIFY_HOOK.set(hook);
}

/// Whether the buggify point fires this time.
#[cfg(any(test, feature = "plant"))]
pub(crate) fn buggify(point: BuggifyPoint) -> bool {
    BUGGIFY_HOOK.get().is_some_and(|hook| hook(point))
}

/// Always `false`, because this build has no buggify hook.
#[cfg(not(any(test, feature = "plant")))]
pub(crate) const fn buggify(_point: BuggifyPoint) -> bool {
    false
}

/// Sleeps for a random time. The future is boxed so that it does not enlarge its callers' futures.
pub(crate) fn random_delay<R: Runtime>() -> BoxFuture<'static, ()> {
    Box::pin(R::sleep(Duration::from_micros(R::random_below(PAUSE_MAX_US))))
}

/// Returns `timeout`, or a much shorter one if the buggify point fires.
pub(crate) fn maybe_shorten<R: Runtime>(point: BuggifyPoint, timeout: Duration) -> Duration {
    match buggify(point) {
        true => timeout.min(Duration::from_micros(1 + R::random_below(TIMEOUT_MAX_US))),
        false => timeout,
    }
}
