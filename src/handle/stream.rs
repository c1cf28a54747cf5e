//! Converts a feed with a fallible `next` method into a [`Stream`].
//!
//! The stream yields every error. It pauses after a retryable error and ends after any other, so a
//! consumer that ignores errors never spins.

use std::{sync::Arc, time::Duration};

use futures_util::stream::{Stream, StreamExt, unfold};

use super::backend::Backend;
use crate::{error::Error, runtime::BoxFuture};

/// The delay before a feed is polled again after a retryable error.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Returns the results of calling `next` on `feed` repeatedly. `backend` provides the clock.
pub(crate) fn from_feed<F: Send + 'static, T: Send + 'static>(
    backend: Arc<dyn Backend>,
    feed: F,
    next: fn(&mut F) -> BoxFuture<'_, Result<T, Error>>,
) -> impl Stream<Item = Result<T, Error>> + Send + Unpin {
    let items = unfold(Some((backend, feed, false)), move |state| async move {
        let (backend, mut feed, has_failed) = state?;
        if has_failed {
            backend.sleep(RETRY_DELAY).await;
        }
        let item = next(&mut feed).await;
        let continues = item.as_ref().err().is_none_or(Error::is_retryable);
        let state = continues.then_some((backend, feed, item.is_err()));
        Some((item, state))
    });
    Box::pin(items.fuse())
}
