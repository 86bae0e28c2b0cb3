//! What the streams of keys, entries and events have in common: they poll an async source of bytes, and give its items their types.

use super::Error;
use futures_util::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use std::task::{Context, Poll, ready};

pub(super) trait Source: Send + 'static {
    type Item;

    /// `None` at the end, and from then on. After an error it goes on where it was.
    fn next(&mut self) -> impl Future<Output = Result<Option<Self::Item>, Error>> + Send;
}

pub(super) struct Feed<T> {
    /// The mutex is never locked. It makes the streams `Sync`.
    items: Mutex<BoxStream<'static, Result<Option<T>, Error>>>,
    /// Whether it has given an error that would only come again. A loop that skips errors must not spin on that.
    has_failed: bool,
}

impl<T> Feed<T> {
    pub(super) fn new(source: impl Source<Item = T>) -> Feed<T> {
        let items = stream::unfold(source, |mut source| async { Some((source.next().await, source)) });
        Feed { items: Mutex::new(items.boxed()), has_failed: false }
    }

    /// A request that is under way goes on at the next poll, so a caller that gives up loses no item.
    pub(super) fn poll(&mut self, task: &mut Context<'_>) -> Poll<Option<Result<T, Error>>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let item = ready!(self.items.get_mut().poll_next_unpin(task)).and_then(Result::transpose);
        self.has_failed = matches!(
            item,
            Some(Err(Error::Stopped
                | Error::Forked
                | Error::UnknownCache(_)
                | Error::EventsOff
                | Error::Refused(_)))
        );
        Poll::Ready(item)
    }

    /// Has the next poll try again after any error, as the methods `next` do.
    pub(super) fn resume(&mut self) {
        self.has_failed = false;
    }
}
