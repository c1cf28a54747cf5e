//! Former names of public items, kept so that released programs compile.
//!
//! Each module here is named after the module that re-exports its contents with a hidden glob.
//! Types are renamed with `pub use` if callers may import their variants or use them as values,
//! which a type alias would not allow. `tests/compat/api` imports every name by its old paths.

#![doc(hidden)]

use std::{collections::BTreeSet, path::Path};

use crate::error::StartError;
use crate::error::{CodedError, ErrorCode};
use crate::schema::Schema;
use crate::storage::{Backup, MemoryLog, SteppedLog};
use crate::why::Why;

/// Defines a deprecated type alias.
macro_rules! alias {
    ($old:ident => $new:ident) => {
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub type $old = $new;
    };
}

/// Defines a deprecated function or method that calls its replacement.
macro_rules! forward {
    ($old:ident($($arg:ident: $type:ty),*) $(-> $output:ty)? => $new:path) => {
        #[doc(hidden)]
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub fn $old($($arg: $type),*) $(-> $output)? {
            $new($($arg),*)
        }
    };
}

pub(crate) mod root {
    use crate::{BlockedOn, Corruption, Environment, ReplicaId, VersionVector};

    #[cfg(any(test, feature = "plant"))]
    pub use crate::fuzz as hostile;

    alias!(Author => ReplicaId);
    alias!(Damage => Corruption);
    alias!(Doors => Environment);
    alias!(Vector => VersionVector);
    alias!(Waits => BlockedOn);

    pub mod facts {
        pub use crate::error::{CodedError, ErrorCode, ErrorCode as Fact};

        alias!(Explained => CodedError);
    }
}

pub(crate) mod inspect {
    use crate::{inspect::undecodable_entry, storage::LogId, transport::Message};

    forward!(unread(request: &Message) -> Option<LogId> => undecodable_entry);
}

#[cfg(any(test, feature = "plant"))]
pub(crate) mod plant {
    pub use crate::plant::{
        BuggifyPoint as Branch, bug_injected as planted, inject_bug as plant,
        set_buggify_hook as steer, set_clock_skew as set_date_ahead,
    };
}

pub(crate) mod schema {
    pub use crate::schema::Incompatibility as Harm;
}

pub(crate) mod storage {
    use crate::storage::FlushCallback;
    pub use crate::storage::OpenMode as Opening;

    alias!(Done => FlushCallback);
}

pub(crate) mod transport {
    pub use crate::transport::RequiredAccess as Needs;
    use crate::transport::{HandshakeInfo, RpcError};

    alias!(Passport => HandshakeInfo);
    alias!(Unanswered => RpcError);
}

pub(crate) mod why {
    use crate::why::{
        MemberWarning, SnapshotProgress, SnapshotSendFailure, StatsSample, UnreachableMember,
    };

    alias!(Copying => SnapshotProgress);
    alias!(Second => StatsSample);
    alias!(Sending => SnapshotSendFailure);
    alias!(Silent => UnreachableMember);
    alias!(Trouble => MemberWarning);
}

impl Backup {
    forward!(place(file: impl AsRef<Path>, data_dir: impl AsRef<Path>) -> Result<Self, StartError>
        => Backup::stage);
}

impl ErrorCode {
    forward!(because(self: Self, text: impl Into<String>) -> CodedError => ErrorCode::with_message);
}

impl MemoryLog {
    forward!(hold(self: &Self) => MemoryLog::pause);
    forward!(release(self: &Self) => MemoryLog::resume);
}

impl Schema {
    forward!(unseen(self: &Self) -> BTreeSet<String> => Schema::opaque_paths);
}

impl SteppedLog {
    forward!(keep_files(self: &Self) -> bool => SteppedLog::maintain_segments);
}

impl Why {
    forward!(and(self: Self, other: Self) -> Self => Why::merge);
}
