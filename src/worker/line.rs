//! The line in which slow requests wait, so that a backlog of them does not hold up a worker's other clients.
//!
//! tokio runs dozens of ready tasks before it looks for new input, however long they take, and queues that input behind the
//! others. So once a break is due (`engine/run/strain.rs`), requests for the commands that were slow run one at a time, and the
//! worker serves its sockets in between.
//!
//! Invariant: the first in line waits for nothing but the break, so the line always moves.

use super::Worker;
use super::tasks::spawn_local;
use crate::engine::run::strain;
use crate::engine::table;
use crate::process::uptime_ns;
use shoal_protocol::resp::{Args, Limits, OwnedArgs, RequestParser};
use std::cell::Cell;
use std::rc::Rc;

/// How much of a connection's input is searched for slow commands.
const SEARCHED_BYTES: usize = 4096;

#[derive(Default)]
pub(super) struct Line {
    /// Held by the first in line. The others get it in the order of their arrival.
    front: tokio::sync::Mutex<()>,
    of_peers: Cell<Place>,
}

/// The place in line that the requests of other nodes share.
#[derive(Clone, Copy, Default)]
enum Place {
    #[default]
    Free,
    Waiting,
    /// The next of them may run.
    Reached,
}

impl Worker {
    /// Whether the RESP requests in `input` have to [wait in line](Worker::wait_in_line).
    pub(crate) fn must_line_up(&self, input: &[u8]) -> bool {
        (strain::is_break_due() || self.line.front.try_lock().is_err()) && has_slow_command(input)
    }

    /// Waits until the caller may run slow requests, which it has to do at once.
    pub(crate) async fn wait_in_line(&self) {
        let _front = self.line.front.lock().await;
        self.give_way().await;
        if strain::is_break_due() {
            // One look is not enough: a request may take several, and other workers may wait for the partitions.
            let until_ns = uptime_ns() + strain::break_ns();
            while uptime_ns() < until_ns {
                tokio::task::yield_now().await;
            }
            strain::end_break();
        }
    }

    /// Whether a `request` of another node has to be tried again later. It has no task, so one waits in line for it.
    pub(crate) fn puts_off(self: &Rc<Self>, request: &[u8]) -> bool {
        if !self.must_line_up(request) {
            return false;
        }
        match self.line.of_peers.get() {
            Place::Free => {
                self.line.of_peers.set(Place::Waiting);
                let worker = Rc::clone(self);
                spawn_local(async move {
                    worker.wait_in_line().await;
                    worker.line.of_peers.set(Place::Reached);
                });
                true
            }
            Place::Waiting => true,
            Place::Reached => {
                self.line.of_peers.set(Place::Free);
                false
            }
        }
    }
}

fn has_slow_command(input: &[u8]) -> bool {
    let is_slow = |args: Args<'_>| table::find_any_count(args).is_some_and(strain::was_slow);
    let (mut parser, mut rest) = (RequestParser::new(), &input[..input.len().min(SEARCHED_BYTES)]);
    while let Ok(Some(parsed)) = parser.parse(rest, &Limits::default()) {
        if is_slow(parser.args(rest)) {
            return true;
        }
        rest = &rest[parsed.consumed..];
    }
    // The last request is cut off, but its first two words name its command. Unless it is inline, each follows its length.
    let (first, step) = if rest.starts_with(b"*") { (2, 2) } else { (0, 1) };
    let words = rest.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let mut name = OwnedArgs::new();
    for word in words.skip(first).step_by(step).take(2) {
        name.push(word);
    }
    is_slow(name.as_args())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::engine::client::Client;
    use crate::state::State;
    use std::sync::Arc;
    use tokio::runtime::{Builder, LocalOptions};

    #[test]
    fn slow_requests_of_other_nodes_are_put_off_but_get_their_turn() {
        let state = State::new(Config::default(), 1, crate::command::server::acl::catalogue());
        let worker = Worker::new(Arc::new(state), 0);
        let row = table::all().find(|row| row.command.name == "xread").unwrap();
        let mut client = Client::detached(&worker.state);
        strain::watch();
        // The commands below claim all the time of the thread, which must be enough for a slow one.
        while crate::process::thread_cpu_ns() < 1_000_000 {}
        // Makes a break due before it asks, and starts over if a stalled machine has let that lapse.
        let mut puts_off = |request: &str| loop {
            strain::note(&worker.state, &mut client, row, 1, u64::MAX);
            if strain::is_break_due() {
                let is_put_off = worker.puts_off(request.as_bytes());
                if strain::is_break_due() {
                    break is_put_off;
                }
            }
        };
        Builder::new_current_thread().build_local(LocalOptions::default()).unwrap().block_on(async {
            assert!(!puts_off("BLPOP xread 0\r\n"));
            assert!(puts_off("PING\r\nXREAD STREAMS a 0\r\n"));
            assert!(puts_off(&format!("*9001\r\n$5\r\nXREAD\r\n{}", "$1\r\na\r\n".repeat(9000))));
            tokio::task::yield_now().await;
            worker.wait_in_line().await;
            assert!(!puts_off("XREAD STREAMS a 0\r\n"));
            assert!(puts_off("XREAD STREAMS a 0\r\n"));
        });
    }
}
