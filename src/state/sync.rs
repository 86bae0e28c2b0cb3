//! Locks and signals between threads and tasks.

pub(crate) mod elsewhere;
pub(crate) mod event_count;
pub(crate) mod lock;
pub(crate) mod mailbox;
pub(crate) mod queue;
pub(crate) mod read_mostly;
pub(crate) mod ticket;
pub(crate) mod turns;
pub mod worker;

/// What [`lock`] is made of. `tests/loom.rs` compiles the same file with loom's models of these.
mod platform {
    pub(super) use crate::store::prefetch::prefetch_to_write;
    pub(super) use std::hint::spin_loop;
    pub(super) use std::sync::atomic::AtomicU8;
    pub(super) use std::thread::{sleep, yield_now};
}

#[cfg(test)]
mod tests {
    use super::lock::Lock;

    #[test]
    fn one_at_a_time() {
        let lock = Lock::new((0u64, 0u64));
        let each = if cfg!(miri) { 50 } else { 20_000 };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..each {
                        let mut pair = lock.lock();
                        assert_eq!(pair.0, pair.1);
                        pair.0 += 1;
                        pair.1 += 1;
                    }
                });
            }
        });
        assert_eq!(*lock.lock(), (4 * each, 4 * each));
    }

    #[test]
    fn is_taken_until_the_guard_is_gone() {
        let lock = Lock::new(1);
        let guard = lock.try_lock().expect("nobody has it");
        assert!(lock.try_lock().is_none());
        drop(guard);
        assert_eq!(lock.try_lock().as_deref(), Some(&1));
        let panicked = std::thread::scope(|scope| {
            scope
                .spawn(|| {
                    let _guard = lock.lock();
                    panic!("as a command may");
                })
                .join()
        });
        assert!(panicked.is_err() && lock.try_lock().is_some());
    }
}
