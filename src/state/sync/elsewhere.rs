//! Lets a task wait for long computing, which another thread does. This needs no async runtime.

/// The result of `work`, which runs on a new thread of this `name`; `None` if that cannot be started.
pub(crate) async fn compute<R: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> R + Send + 'static,
) -> Option<R> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let run = move || {
        drop(sender.send(work()));
        crate::memory::report();
    };
    std::thread::Builder::new().name(name.into()).spawn(run).ok()?;
    receiver.await.ok()
}
