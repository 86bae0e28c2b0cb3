//! Lets nodes run only a part of the time, as a quota on CPU time or an overloaded host does.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use shoal_testkit::Server;

/// Pauses and continues processes in turns, until it is dropped. They run then. Drop it before the nodes.
pub struct Stutter {
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Stutter {
    /// Pauses all `nodes` together for `paused_ms`, lets them run for `running_ms`, and so on.
    pub fn start<'a>(
        nodes: impl IntoIterator<Item = &'a Server>,
        paused_ms: u64,
        running_ms: u64,
    ) -> Stutter {
        let pids: Vec<u32> = nodes.into_iter().map(Server::pid).collect();
        let (end, ended) = mpsc::channel();
        let thread = thread::spawn(move || {
            let goes_on_after =
                |ms| ended.recv_timeout(Duration::from_millis(ms)) == Err(RecvTimeoutError::Timeout);
            loop {
                send(&pids, libc::SIGSTOP);
                let goes_on = goes_on_after(paused_ms);
                send(&pids, libc::SIGCONT);
                if !goes_on || !goes_on_after(running_ms) {
                    return;
                }
            }
        });
        Stutter { running: Some((end, thread)) }
    }
}

impl Drop for Stutter {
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
