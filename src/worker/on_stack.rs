//! Turns that can pause: those that run scripts.
//!
//! Such a turn runs on a separate stack. A script that exceeds its time regularly switches back from it; the
//! task then lets the worker's other connections and links run (they get BUSY, and can end the script) and
//! switches to the script again. Nearly all turns end before that and only cost two switches, as stack and
//! buffers are reused. A script in a distributed transaction also switches back whenever it waits for another node.

use super::{Buffers, OwnStack, Worker};
use corosensei::stack::{DefaultStack, Stack};
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::rc::Rc;
use std::task::Poll;

/// A stack of so many `bytes`, which must be whole pages.
pub(super) fn new_stack(bytes: usize) -> DefaultStack {
    let stack = DefaultStack::new(bytes).expect("there is room for a stack");
    // SAFETY: these are the pages of the stack above its guard, and nothing has used them.
    unsafe { crate::process::exempt_from_data_limit(stack.base().get() - bytes, bytes) };
    stack
}

/// Runs `work` with buffers and a function that lets others run.
pub(crate) async fn run<R: 'static>(
    worker: Rc<Worker>,
    work: impl FnOnce(&mut Buffers, &dyn Fn()) -> R + 'static,
) -> R {
    let mut resume = begin(worker, work);
    loop {
        match resume() {
            Poll::Pending => tokio::task::yield_now().await,
            Poll::Ready(result) => return result,
        }
    }
}

/// Runs `work` with buffers and a function that lets others run until the task is woken.
pub(crate) async fn run_waiting<R: 'static>(
    worker: Rc<Worker>,
    work: impl FnOnce(&mut Buffers, &dyn Fn()) -> R + 'static,
) -> R {
    let mut resume = begin(worker, work);
    poll_fn(|_| resume()).await
}

/// A function that runs `work` up to its next pause, or its end.
fn begin<R: 'static>(
    worker: Rc<Worker>,
    work: impl FnOnce(&mut Buffers, &dyn Fn()) -> R + 'static,
) -> impl FnMut() -> Poll<R> {
    let OwnStack { stack, mut buffers } = worker.take_stack();
    let body = move |yielder: &Yielder<(), ()>, ()| {
        let result = work(&mut buffers, &|| yielder.suspend(()));
        (buffers, result)
    };
    // A node that stops while a script runs abandons the script: a stack with C frames cannot be unwound.
    let mut turn = ManuallyDrop::new(Some(Coroutine::with_stack(stack, body)));
    move || match turn.as_mut().expect("the turn has not ended").resume(()) {
        CoroutineResult::Yield(()) => Poll::Pending,
        CoroutineResult::Return((buffers, result)) => {
            let stack = turn.take().expect("it has just run").into_stack();
            worker.give_back(OwnStack { stack, buffers });
            Poll::Ready(result)
        }
    }
}
