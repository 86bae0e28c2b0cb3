//! The lock of a partition under loom, which tries every order of the threads' steps that the memory model allows.

#[path = "../src/state/sync/lock.rs"]
mod lock;

mod platform {
    pub(super) use loom::hint::spin_loop;
    pub(super) use loom::sync::atomic::AtomicU8;
    pub(super) use loom::thread::yield_now;

    pub(super) fn prefetch_to_write(_: *const u8) {}

    pub(super) fn sleep(_: std::time::Duration) {
        yield_now();
    }
}

use lock::Lock;
use loom::cell::Cell;
use loom::sync::Arc;
use loom::thread;

/// Loom fails a test if two accesses to its `Cell` are not ordered, so this also checks the memory orderings.
fn add(counter: &Cell<u32>) {
    counter.set(counter.get() + 1);
}

#[test]
fn each_holder_sees_what_the_last_one_wrote() {
    loom::model(|| {
        let lock = Arc::new(Lock::new(Cell::new(0)));
        let theirs = Arc::clone(&lock);
        let other = thread::spawn(move || add(&theirs.lock()));
        lock.prefetch();
        add(&lock.lock());
        other.join().unwrap();
        assert_eq!(lock.lock().get(), 2);
    });
}

#[test]
fn a_failed_attempt_leaves_the_lock_to_its_holder() {
    loom::model(|| {
        let lock = Arc::new(Lock::new(Cell::new(0)));
        let attempt = |lock: &Lock<Cell<u32>>| u32::from(lock.try_lock().map(|held| add(&held)).is_some());
        let others = [(); 2].map(|()| {
            let theirs = Arc::clone(&lock);
            thread::spawn(move || attempt(&theirs))
        });
        let own = attempt(&lock);
        let taken = own + others.map(|other| other.join().unwrap()).iter().sum::<u32>();
        assert!(taken > 0, "the first attempt succeeds");
        assert_eq!(lock.try_lock().expect("all have released it").get(), taken);
    });
}

#[test]
fn a_closed_lock_has_one_holder_at_a_time() {
    loom::model(|| {
        let lock = Arc::new(Lock::new(Cell::new(0)));
        let theirs = Arc::clone(&lock);
        let other = thread::spawn(move || theirs.try_lock().map(|held| add(&held)).is_some());
        let _turn = lock.await_turn();
        lock.close();
        let own = lock.overtake().map(|held| add(&held)).is_some();
        let taken = u32::from(own) + u32::from(other.join().unwrap());
        assert!(lock.is_closed() && lock.try_lock().is_none());
        lock.open();
        // Not beside another thread's release: loom lets a store come between the two halves of an exchange.
        let held = lock.lock();
        lock.mark_slow();
        assert!(lock.is_slow() && lock.overtake().is_none());
        drop(held);
        assert_eq!(lock.try_lock().expect("all have released it").get(), taken);
    });
}
