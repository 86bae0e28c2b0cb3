//! Lets nodes run only a part of the time, as a quota on CPU time or an overloaded host does.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Pauses and continues processes in turns, until it is dropped. They run then. Drop it before the nodes.
pub struct Throttle {
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Throttle {
    /// Lets the processes run for a `share` of every 100 ms, as a container's CPU limit does.
    pub fn start(pids: Vec<u32>, share: f64) -> Throttle {
        Throttle::with_period(pids, share, 100)
    }

    /// Pauses the processes together, and lets them run for the last `share` of each period.
    pub fn with_period(pids: Vec<u32>, share: f64, period_ms: u64) -> Throttle {
        let period = Duration::from_millis(period_ms);
        let running = period.mul_f64(share);
        let (end, ended) = mpsc::channel();
        let thread = thread::spawn(move || {
            let goes_on_after = |time| ended.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
            loop {
                send(&pids, libc::SIGSTOP);
                let goes_on = goes_on_after(period - running);
                send(&pids, libc::SIGCONT);
                if !goes_on || !goes_on_after(running) {
                    return;
                }
            }
        });
        Throttle { running: Some((end, thread)) }
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.running.take() {
            drop(end);
            thread.join().expect("it does not panic");
        }
    }
}

fn send(pids: &[u32], signal: libc::c_int) {
    for pid in pids {
        // SAFETY: the call touches no memory, and the process is a child of this test.
        unsafe { libc::kill(*pid as libc::pid_t, signal) };
    }
}
