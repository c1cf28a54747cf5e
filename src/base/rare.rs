//! Rare branches: what is allowed to happen, and hardly ever does. A simulation takes them often.
//!
//! Owns [`Branch`], and `rare`, which the one line of each branch asks. FoundationDB calls this "buggify".
//!
//! Invariants
//! - A branch is no bug: every promise holds when it is taken.
//! - Without the cargo feature `plant`, `rare` is a constant `false`.

use std::time::Duration;

use super::{BoxFuture, runtime::Runtime};

/// The longest pause between two steps. It is about as long as an election timeout.
const PAUSE_MAX_US: u64 = 400_000;

/// The longest early timeout. It is about as long as a round trip with a sync.
const TIMEOUT_MAX_US: u64 = 10_000;

macro_rules! branches {
    ($($branch:ident $what:literal,)*) => {
        /// A rare branch.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        #[cfg_attr(not(any(test, feature = "plant")), expect(unreachable_pub, reason = "only the test kit sees it"))]
        pub enum Branch { $(#[doc = concat!("Here ", $what, ".")] $branch),* }

        #[cfg(any(test, feature = "plant"))]
        impl Branch {
            /// Its line in a table of coverage.
            pub fn name(self) -> &'static str {
                match self { $(Self::$branch => concat!("branch: ", $what)),* }
            }
        }
    };
}

branches! {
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

/// Says whether a branch is taken this time.
#[cfg(any(test, feature = "plant"))]
type Steering = fn(Branch) -> bool;

#[cfg(any(test, feature = "plant"))]
thread_local! {
    static STEERING: std::cell::Cell<Option<Steering>> = const { std::cell::Cell::new(None) };
}

/// From now on, this function decides which rare branches the current thread takes. With `None`, it takes none.
#[cfg(any(test, feature = "plant"))]
pub fn steer(steering: Option<Steering>) {
    STEERING.set(steering);
}

/// Whether the branch is taken this time.
#[cfg(any(test, feature = "plant"))]
pub(crate) fn rare(branch: Branch) -> bool {
    STEERING.get().is_some_and(|takes| takes(branch))
}

/// Whether the branch is taken: never, in this build.
#[cfg(not(any(test, feature = "plant")))]
pub(crate) const fn rare(_branch: Branch) -> bool {
    false
}

/// A pause between two steps. Boxed, so that it makes no request's future larger.
pub(crate) fn pause<R: Runtime>() -> BoxFuture<'static, ()> {
    Box::pin(R::sleep(Duration::from_micros(R::random_below(PAUSE_MAX_US))))
}

/// This timeout, or a much shorter one if the branch is taken.
pub(crate) fn early<R: Runtime>(branch: Branch, timeout: Duration) -> Duration {
    match rare(branch) {
        true => timeout.min(Duration::from_micros(1 + R::random_below(TIMEOUT_MAX_US))),
        false => timeout,
    }
}
