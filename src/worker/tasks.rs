//! Starts the tasks of a thread.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// How many tasks of a worker wait for work at most.
const MAX_IDLE: usize = 64;

type Work = Pin<Box<dyn Future<Output = ()>>>;

/// Hides the type of a future from tokio. Otherwise the compiler makes tokio's machinery anew for each type, and a copy of the future's
/// own code for each codegen unit that has a part of that machinery.
pub(crate) fn erased<'a, T>(work: impl Future<Output = T> + 'a) -> Pin<Box<dyn Future<Output = T> + 'a>> {
    Box::pin(work)
}

/// [`tokio::task::spawn_local`] for [`erased`] `work`.
pub(crate) fn spawn_local<T: 'static>(work: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    tokio::task::spawn_local(erased(work))
}

/// Tasks that have finished, and wait for further work. Each new task takes its id from a counter that all threads write.
#[derive(Clone, Default)]
pub(crate) struct IdleTasks(Rc<RefCell<Vec<oneshot::Sender<Work>>>>);

impl IdleTasks {
    /// [`spawn_local`] for work that begins with every batch.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + 'static) {
        let work: Work = Box::pin(work);
        // An idle task may have ended with its runtime.
        let left = match self.0.borrow_mut().pop() {
            Some(task) => task.send(work).err(),
            None => Some(work),
        };
        if let Some(work) = left {
            spawn_local(self.clone().work_on(work));
        }
    }

    async fn work_on(self, first: Work) {
        first.await;
        while self.0.borrow().len() < MAX_IDLE {
            let (sender, next) = oneshot::channel();
            self.0.borrow_mut().push(sender);
            let Ok(work) = next.await else { return };
            work.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::runtime::{Builder, LocalOptions};

    #[test]
    fn a_task_gets_further_work_once_it_has_finished() {
        let tasks = IdleTasks::default();
        let task_of_next = async || {
            let (sender, id) = oneshot::channel();
            tasks.spawn(async { sender.send(tokio::task::id()).unwrap() });
            id.await.unwrap()
        };
        // The second runtime finds the tasks of the first one gone.
        for _ in 0..2 {
            Builder::new_current_thread().build_local(LocalOptions::default()).unwrap().block_on(async {
                let first = task_of_next().await;
                assert_eq!(task_of_next().await, first);
                tasks.spawn(std::future::pending());
                assert_ne!(task_of_next().await, first);
            });
        }
    }
}
