//! Checks that messages and states survive their encoding, and gives advice that suits a test.
//!
//! For a message, the library advises bincode if a `Some` reads back as `None`, but bincode cannot
//! carry a `serde_json::Value` at all. That text is stored in responses, so it cannot change.

use std::fmt::Debug;

use serde::{Serialize, de::DeserializeOwned};
use sixbells::{ContentHash, Encoding, StateMachine};

const JSON_NULL: &str = "MessagePack cannot tell a `Some` of JSON's null from `None`. Replace the \
    `Option<serde_json::Value>` with a `Result`, or with a plain `Value`";

pub(crate) fn check_message<T: Debug + Serialize + DeserializeOwned + Send + Sync + 'static>(
    role: &'static str,
    message: &T,
    encoding: Encoding,
) -> Result<(), String> {
    ContentHash::check_message(role, message, encoding).map_err(|error| {
        if encoding == Encoding::MessagePack && format!("{message:?}").contains("Some(Null)") {
            return JSON_NULL.to_owned();
        }
        error.to_string()
    })
}

/// Returns the state that a node would load from a snapshot of `state`.
pub(crate) fn reload<S: StateMachine>(state: &S) -> Result<S, String> {
    ContentHash::decoded_copy(state).map_err(|error| error.to_string())
}
