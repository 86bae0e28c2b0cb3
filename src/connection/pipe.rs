//! What a program that embeds the node has in place of a socket: two buffers in memory, one for each direction.
//!
//! Neither end needs a runtime. Once the program has dropped its end, the node still reads what it has sent, and its
//! replies are discarded.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::io::ReadBuf;

/// With this many bytes unread, the pipe takes no further replies, so that the connection's output limits apply.
const MAX_UNREAD_BYTES: usize = 64 * 1024;

/// The node's end.
pub struct Pipe(Arc<Mutex<Buffers>>);

/// The program's end.
pub struct ProgramEnd(Arc<Mutex<Buffers>>);

#[derive(Default)]
struct Buffers {
    requests: VecDeque<u8>,
    replies: Vec<u8>,
    /// Whether one of the ends has been dropped.
    is_closed: bool,
    node: Option<Waker>,
    program: Option<Waker>,
}

/// Creates the two ends of a pipe.
pub(crate) fn pair() -> (Pipe, ProgramEnd) {
    let buffers = Arc::default();
    (Pipe(Arc::clone(&buffers)), ProgramEnd(buffers))
}

/// Ready if `is_ready`; otherwise `task` is left in `waker`.
fn ready_if(is_ready: bool, waker: &mut Option<Waker>, task: &Context<'_>) -> Poll<io::Result<()>> {
    if is_ready {
        return Poll::Ready(Ok(()));
    }
    *waker = Some(task.waker().clone());
    Poll::Pending
}

/// Applies `change`, and wakes the task that it returns once the lock is released.
fn change_and_wake(buffers: &Mutex<Buffers>, change: impl FnOnce(&mut Buffers) -> Option<Waker>) {
    let waker = change(&mut buffers.lock());
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl Pipe {
    /// Reads available bytes into `buf`; none if the program has gone.
    #[inline(never)]
    pub(super) fn poll_read(&self, task: &Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        std::task::ready!(self.poll_read_ready(task))?;
        let requests = &mut self.0.lock().requests;
        let front = requests.as_slices().0;
        let len = front.len().min(buf.remaining());
        buf.put_slice(&front[..len]);
        requests.drain(..len);
        if requests.is_empty() {
            *requests = VecDeque::new();
        }
        Poll::Ready(Ok(()))
    }

    /// Ready when there are bytes to read, or the program has gone.
    #[inline(never)]
    pub(super) fn poll_read_ready(&self, task: &Context<'_>) -> Poll<io::Result<()>> {
        let buffers = &mut *self.0.lock();
        ready_if(!buffers.requests.is_empty() || buffers.is_closed, &mut buffers.node, task)
    }

    pub(super) fn unread(&self) -> usize {
        self.0.lock().requests.len()
    }

    /// Ready when it takes further replies.
    pub(super) fn poll_write_ready(&self, task: &Context<'_>) -> Poll<io::Result<()>> {
        let buffers = &mut *self.0.lock();
        ready_if(buffers.replies.len() < MAX_UNREAD_BYTES, &mut buffers.node, task)
    }

    /// Takes all of `slices`, or nothing.
    #[inline(never)]
    pub(super) fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut written = Err(io::ErrorKind::WouldBlock.into());
        change_and_wake(&self.0, |buffers| {
            if buffers.replies.len() < MAX_UNREAD_BYTES {
                if !buffers.is_closed {
                    slices.iter().for_each(|slice| buffers.replies.extend_from_slice(slice));
                }
                written = Ok(slices.iter().map(|slice| slice.len()).sum());
            }
            buffers.program.take()
        });
        written
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        change_and_wake(&self.0, |buffers| {
            buffers.is_closed = true;
            buffers.program.take()
        });
    }
}

impl ProgramEnd {
    /// Sends requests.
    pub fn send(&self, requests: Vec<u8>) {
        change_and_wake(&self.0, |buffers| {
            if buffers.requests.is_empty() {
                buffers.requests = requests.into();
            } else {
                buffers.requests.extend(requests);
            }
            buffers.node.take()
        });
    }

    /// Appends the replies that have arrived to `input`; an error once the node has closed the connection.
    pub fn poll_receive(&self, task: &Context<'_>, input: &mut Vec<u8>) -> Poll<io::Result<()>> {
        let mut buffers = self.0.lock();
        let has_news = !buffers.replies.is_empty() || buffers.is_closed;
        std::task::ready!(ready_if(has_news, &mut buffers.program, task))?;
        let replies = std::mem::take(&mut buffers.replies);
        let writer = buffers.node.take_if(|_| replies.len() >= MAX_UNREAD_BYTES);
        drop(buffers);
        if let Some(writer) = writer {
            writer.wake();
        }
        if replies.is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        if input.is_empty() {
            *input = replies;
        } else {
            input.extend_from_slice(&replies);
        }
        Poll::Ready(Ok(()))
    }

    /// Whether the node has closed the connection.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    /// Whether the node has not read all of the requests.
    pub(crate) fn has_unread_requests(&self) -> bool {
        !self.0.lock().requests.is_empty()
    }
}

impl Drop for ProgramEnd {
    fn drop(&mut self) {
        change_and_wake(&self.0, |buffers| {
            (buffers.is_closed, buffers.replies) = (true, Vec::new());
            buffers.node.take()
        });
    }
}
