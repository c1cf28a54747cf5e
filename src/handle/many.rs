//! Many commands in one call.
//!
//! Owns [`write`]: it hands the commands to the engine in parts, one after the other.
//!
//! Invariants
//! - The commands that run do so in their order. So none is sent after one that may still run.
//! - A command that is refused costs no other its turn: its part is halved until it is alone.
//!
//! Does not: retry, or number commands; the engine does.

use super::engine::{Engine, Responses};
use crate::base::{error::Error, payload::Payload};

/// Commands in one part. Their headers fit beside the longest command into a client's frame.
const TOGETHER_MAX: usize = 512;

/// Whether the commands behind this one may still be sent.
fn concerns_one(error: &Error) -> bool {
    matches!(error, Error::Refused(_) | Error::TooLarge(_)) || error.is_final()
}

/// What became of each command.
pub(super) async fn write(engine: &dyn Engine, commands: &[&dyn Payload]) -> Responses {
    let (mut responses, mut size) = (Responses::with_capacity(commands.len()), TOGETHER_MAX);
    while let rest @ [first, ..] = &commands[responses.len()..] {
        let part = &rest[..rest.len().min(size)];
        let done = match (part.len() > 1).then(|| engine.write_together(part)).flatten() {
            None => vec![engine.write(None, *first).await],
            Some(together) => match together.await {
                Ok(done) => done,
                Err(Error::Refused(_) | Error::TooLarge(_)) => {
                    size = part.len() / 2;
                    continue;
                }
                Err(error) => vec![Err(error); part.len()],
            },
        };
        let failed = done
            .iter()
            .filter_map(|one| one.as_ref().err())
            .find(|error| !concerns_one(error))
            .cloned();
        size = if done.iter().all(Result::is_ok) { TOGETHER_MAX.min(2 * size) } else { size };
        responses.extend(done.into_iter().map(|one| one.map_err(|error| engine.explained(error))));
        if let Some(error) = failed {
            let why = engine.explained(error).explained();
            let unsent = Error::Unavailable(format!(
                "it was not sent, because an earlier command has failed: {why}"
            ));
            responses.resize(commands.len(), Err(unsent));
        }
    }
    responses
}
