//! Gives the real code virtual time, by defining two functions of the C library in this program.
//!
//! `clock_gettime` is behind every clock and timer. `epoll_wait` is where tokio goes when no task is ready, with the time until its
//! next timer. On threads that run no simulation, both call the system.

use libc::{c_int, clockid_t, epoll_event, timespec};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::sync::Once;
use std::task::{Poll, Waker};
use tokio::runtime::LocalRuntime;

/// The Unix time at which every run begins, in ns.
const EPOCH: u64 = 1_800_000_000_000_000_000;
/// How often tasks may yield before time passes. Some yield until another node has done something.
const MAX_YIELDS: u32 = 16;

#[derive(Clone, Copy)]
struct Time {
    now: u64,
    /// How far the wall clock is ahead, in ns.
    skew: u64,
}

/// A runtime's turn.
struct Turn {
    /// Ends it.
    waker: Waker,
    yields: u32,
    /// The argument of the `epoll_wait` that has ended it.
    timeout_ms: Option<c_int>,
    /// The first panic of a task, which tokio would swallow.
    panic: Option<String>,
}

thread_local! {
    static TIME: Cell<Option<Time>> = const { Cell::new(None) };
    static TURN: RefCell<Option<Turn>> = const { RefCell::new(None) };
}

/// Sets this thread's clocks to `now`, and its wall clock `skew` ns ahead of that.
pub fn set_time(now: u64, skew: u64) {
    TIME.set(Some(Time { now, skew }));
}

/// Runs the tasks of `runtime` until all wait. Returns the ms until it has to run again, unless only a wake-up would need that.
pub fn run_until_idle(runtime: &LocalRuntime) -> Option<u64> {
    static HOOK: Once = Once::new();
    HOOK.call_once(watch_panics);
    let turn = runtime.block_on(poll_fn(|task| match TURN.take() {
        Some(turn) if turn.timeout_ms.is_some() => Poll::Ready(turn),
        begun => {
            let begin = || Turn { waker: task.waker().clone(), yields: 0, timeout_ms: None, panic: None };
            TURN.set(Some(begun.unwrap_or_else(begin)));
            Poll::Pending
        }
    }));
    if let Some(panic) = turn.panic {
        panic!("a task has {panic}");
    }
    turn.timeout_ms?.try_into().ok()
}

fn watch_panics() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        TURN.with_borrow_mut(|turn| {
            if let Some(turn) = turn {
                turn.panic.get_or_insert_with(|| panic.to_string());
            }
        });
        report(panic);
    }));
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let Some(Time { now, skew }) = TIME.get() else {
        // SAFETY: the system call has the contract of this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    let ns = match clock {
        libc::CLOCK_REALTIME => EPOCH + now + skew,
        // Work takes no time.
        libc::CLOCK_THREAD_CPUTIME_ID => 0,
        _ => now,
    };
    // SAFETY: the caller has passed room for the result.
    unsafe { time.write(timespec { tv_sec: (ns / 1_000_000_000) as _, tv_nsec: (ns % 1_000_000_000) as _ }) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut epoll_event,
    count: c_int,
    timeout_ms: c_int,
) -> c_int {
    TURN.with_borrow_mut(|turn| {
        let Some(turn) = turn else {
            // SAFETY: without a signal mask, that function has the contract of this one.
            return unsafe { libc::epoll_pwait(epoll, events, count, timeout_ms, std::ptr::null()) };
        };
        turn.yields += 1;
        if timeout_ms != 0 || turn.yields > MAX_YIELDS {
            turn.timeout_ms = Some(timeout_ms);
            turn.waker.wake_by_ref();
        }
        0
    })
}
