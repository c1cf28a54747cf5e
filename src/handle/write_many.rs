//! Implements `write_many` by sending the commands in consecutive batches.
//!
//! Retries and sequence numbers are left to the backend.
//!
//! - Commands are applied in order, so nothing is sent after a command that may still be applied.
//! - A rejected command does not fail its neighbours. Its batch is halved until it is isolated.
//!   A batch that panicked is sent singly instead, because each panic costs a copy of the state.
//! - A batch shares one deadline and one reply. Batches therefore start small, and grow only while
//!   they complete quickly and their responses are small.

use std::time::Duration;

use super::backend::{Backend, BatchResults};
use crate::{
    encoding::payload::Payload,
    error::{Error, ErrorCode},
};

/// The maximum batch size. This many proposal headers, plus the largest command, fit in one frame.
const BATCH_SIZE_MAX: usize = 512;

/// The size of the first batch. Latency alone never shrinks a batch below this, because the delay
/// may come from the network and not from the commands.
const INITIAL_BATCH_SIZE: usize = 16;

/// How long the commands of one batch should keep the cluster busy.
const TARGET_WORK: Duration = Duration::from_millis(500);
/// The target total size of a batch's responses.
const TARGET_RESPONSE_BYTES: usize = 4 << 20;

/// Returns whether the following commands may still be sent after this error.
fn can_continue_after(error: &Error) -> bool {
    is_command_rejection(error) || error.is_applied_without_response()
}

/// Returns whether a rejection is specific to one command. `Forbidden` is not, because it applies
/// to every command from that caller.
fn is_command_rejection(error: &Error) -> bool {
    matches!(error, Error::Refused(_) | Error::TooLarge(_)) && error.code() != ErrorCode::Forbidden
}

/// Returns the latency to aim for, given that of an earlier batch and the time limit of a batch.
///
/// The earlier latency may all be network delay, so the work comes on top of it. It may also all be
/// work, so the target stays well below the time limit.
fn target_latency(earlier: Duration, timeout: Duration) -> Duration {
    (earlier + TARGET_WORK).min(timeout / 2)
}

/// Returns the next batch size, given the last batch's size, latency and total response size. It
/// extrapolates to both targets, and at most quadruples the size.
fn next_batch_size(count: usize, latency: Duration, target: Duration, bytes: usize) -> usize {
    let latency_limit = count as u128 * target.as_micros() / latency.as_micros().max(1);
    let latency_limit =
        usize::try_from(latency_limit).unwrap_or(usize::MAX).max(INITIAL_BATCH_SIZE);
    let size_limit = count.saturating_mul(TARGET_RESPONSE_BYTES) / bytes.max(1);
    (4 * count).min(latency_limit).min(size_limit).clamp(1, BATCH_SIZE_MAX)
}

/// Executes `commands` in order, and returns one result for each.
pub(super) async fn write(backend: &dyn Backend, commands: &[&dyn Payload]) -> BatchResults {
    let mut responses = BatchResults::with_capacity(commands.len());
    let mut size = INITIAL_BATCH_SIZE;
    // Follows the fastest batch so far.
    let mut target = Duration::MAX;
    let mut send_singly_until = 0;

    while let rest @ [first, ..] = &commands[responses.len()..] {
        if responses.len() < send_singly_until {
            size = 1;
        }
        let batch = &rest[..rest.len().min(size)];
        let (results, latency) =
            match (batch.len() > 1).then(|| backend.write_batch(batch)).flatten() {
                // There is only one command, or the backend cannot batch.
                None => (vec![backend.write(None, *first).await], Duration::ZERO),
                Some(pending) => match pending.results.await {
                    (Ok(results), latency) => {
                        target = target.min(target_latency(latency, pending.timeout));
                        (results, latency)
                    }
                    (Err(error @ Error::Refused(_)), _) if error.code() == ErrorCode::Panicked => {
                        send_singly_until = responses.len() + batch.len();
                        continue;
                    }
                    (Err(error), _) if is_command_rejection(&error) => {
                        // Nothing was applied. Halve the batch to isolate the rejected command.
                        size = batch.len() / 2;
                        continue;
                    }
                    (Err(error), latency) => (vec![Err(error); batch.len()], latency),
                },
            };

        let fatal = results
            .iter()
            .filter_map(|result| result.as_ref().err())
            .find(|error| !can_continue_after(error))
            .cloned();
        if results.iter().all(Result::is_ok) {
            size = next_batch_size(
                results.len(),
                latency,
                target,
                results.iter().flatten().map(|response| response.len()).sum(),
            );
        } else if results
            .iter()
            .any(|result| result.as_ref().is_err_and(Error::is_applied_without_response))
        {
            // The responses may have been too large for one reply.
            size = 1;
        }

        responses.extend(
            results.into_iter().map(|result| result.map_err(|error| backend.annotate_error(error))),
        );
        if let Some(error) = fatal {
            let cause = backend.annotate_error(error).to_coded();
            let reason =
                cause.with_prefix("the command was not sent, because an earlier command failed: ");
            // The code describes the earlier command.
            let unsent = Error::Unavailable(reason.with_code(ErrorCode::Unknown));
            responses.resize(commands.len(), Err(unsent));
        }
    }
    responses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_adapts_to_latency_and_response_size() {
        let ms = Duration::from_millis;
        let next_batch_size =
            |count, latency, bytes| next_batch_size(count, latency, TARGET_WORK, bytes);
        assert_eq!(next_batch_size(16, ms(1), 0), 64);
        assert_eq!(next_batch_size(512, Duration::ZERO, 512), 512);
        assert_eq!(next_batch_size(16, ms(16 * 12), 16), 41, "each command takes 12 ms");
        assert_eq!(next_batch_size(16, ms(2_000), 16), 16, "never below the first batch");
        assert_eq!(next_batch_size(64, ms(1), 64 * 70_000), 59, "each response has 70 kB");
        assert_eq!(next_batch_size(2, ms(1), 30 << 20), 1);
    }

    #[test]
    fn target_allows_for_distance_within_the_timeout() {
        let ms = Duration::from_millis;
        assert_eq!(target_latency(ms(600), ms(5_000)), ms(1_100));
        assert_eq!(target_latency(ms(600), ms(1_000)), ms(500));
    }

    #[test]
    fn permission_error_aborts_remaining_commands() {
        assert!(!can_continue_after(&Error::refused(ErrorCode::Forbidden, "it may only read")));
        assert!(can_continue_after(&Error::invalid("it cannot be read")));
    }
}
