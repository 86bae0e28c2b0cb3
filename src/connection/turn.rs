//! The steps of a connection's turn: read, run, send. None of them waits.

use super::admission::Admission;
use super::socket::Stream;
use super::{
    Behind, Connection, MAX_IDLE_BUFFER_BYTES, READ_ON_BYTES, cut_off, note_no_memory, note_too_much,
};
use crate::config::id;
use crate::engine::client::Ending;
use crate::engine::context::RequestContext;
use crate::memory::{self, For, Precedence};
use crate::process::uptime_ns;
use crate::state::clients::client_flag;
use crate::store::prepared::{Loan, MIN_LENT_BYTES};
use crate::worker::Buffers;
use crate::worker::codec::Turn;
use crate::worker::mail;
use crate::worker::prefetch::{Ahead, Input};
use shoal_protocol::resp::{Mark, Output};
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use tokio::io::ReadBuf;

/// Input up to this length that has not run yet moves back into the batch's buffer when more is read.
const MAX_MOVED_BYTES: usize = 4096;
/// Longer replies are sent at once, as copying them would cost more than waiting for other connections saves.
const MAX_HELD_BYTES: usize = 4096;
/// The worker's output buffer is freed above this size once it is empty.
const MAX_IDLE_SCRATCH_BYTES: usize = 1 << 20;
/// Maximum bytes of unread replies of a connection that has not authenticated.
const UNAUTHENTICATED_OUTPUT: usize = 1024;
const NO_MEMORY: &[u8] = b"-OOM the request does not fit into the memory limit of the process\r\n";

impl Connection {
    /// Reads once, into the batch's `room` unless the connection has much input of its own. Returns how many bytes
    /// are new, and how many are in `room` now: if any, these are all of its input.
    #[inline(always)]
    pub(super) fn read(&mut self, room: &mut [u8]) -> (usize, usize) {
        let kept = self.input.len();
        if kept > MAX_MOVED_BYTES {
            return (self.read_on(), 0);
        }
        let mut buf = ReadBuf::new(&mut room[kept..]);
        let polled = self.stream.poll_read(&mut Context::from_waker(&self.waker), &mut buf);
        let read = self.count_read(polled, buf.filled().len());
        if kept > 0 {
            room[..kept].copy_from_slice(&std::mem::take(&mut self.input));
        }
        (read, kept + read)
    }

    /// Appends to the connection's own input; returns how many bytes.
    #[inline(never)]
    fn read_on(&mut self) -> usize {
        let start = self.input.len();
        // Grow by what is missing, not by doubling: the memory limit would count half of a long request as a whole
        // one.
        let (missing, spare) = (self.codec.missing(), self.input.capacity() - start);
        if spare < missing.clamp(1, READ_ON_BYTES) {
            // What is announced counts as used memory, and may never come.
            let most = start.clamp(1 << 20, 64 << 20);
            let step = missing.clamp(READ_ON_BYTES, most).max(start / 8);
            // The input may become the value of a huge string: it gets room for that and some options, and no more.
            let is_one_string =
                missing > READ_ON_BYTES && !self.piles_up() && self.codec.parsed() < start / 8;
            let is_last_step =
                is_one_string && start + missing >= MIN_LENT_BYTES && missing <= step + step / 8;
            if !self.extend_input(if is_last_step { missing + READ_ON_BYTES } else { step }) {
                self.refuse_input();
                return 0;
            }
        }
        let polled = self.stream.poll_append(&mut Context::from_waker(&self.waker), &mut self.input);
        self.count_read(polled, self.input.len() - start)
    }

    /// Whether input collects behind a request that is unanswered.
    fn piles_up(&self) -> bool {
        self.waits() && self.behind != Behind::SlowRequests
    }

    /// Makes room for `more` bytes of input, unless the process could not hold and parse them.
    fn extend_input(&mut self, more: usize) -> bool {
        // The list of arguments doubles, and may take more than they do. Input that waits is parsed at once later.
        let for_arguments = if self.piles_up() { 4 * self.input.len() } else { 3 * self.codec.memory() };
        let needed = more.max(self.codec.missing()) + for_arguments;
        let is_small = self.input.len() + needed <= memory::SMALL_BYTES;
        (is_small || memory::fits(For::Work, needed)) && self.input.try_reserve_exact(more).is_ok()
    }

    /// Ends a connection whose input does not fit, with an error unless earlier requests are still unanswered.
    #[cold]
    fn refuse_input(&mut self) {
        note_no_memory(&self.worker, &self.client.shared);
        if self.piles_up() {
            self.kill();
        } else {
            self.output.raw(&self.codec.error(NO_MEMORY));
            self.client.close();
        }
        // Some input has to stay, so that the end of the connection reads what is still on its way.
        self.input = vec![0];
    }

    /// Notes the outcome of a read that has brought `len` bytes, and returns that.
    #[inline(always)]
    fn count_read(&mut self, polled: Poll<io::Result<()>>, len: usize) -> usize {
        match polled {
            // The client may have closed only its sending direction: `nc -N` reads on, and gets all its replies.
            Poll::Ready(Ok(())) => self.has_ended = len == 0,
            // What has arrived before a reset still runs.
            Poll::Ready(Err(_)) => (self.has_ended, self.client.is_lost) = (true, true),
            Poll::Pending => {}
        }
        len
    }

    /// Describes the connection's input, which is this `range` of some bytes.
    #[inline]
    pub(super) fn input_at(&self, range: Range<usize>) -> Input {
        Input { range, protocol: self.codec.protocol(), db: self.client.db }
    }

    /// Counts `read` bytes of new input, and runs all input unless the connection waits. It is the present input of
    /// `ahead`, or else the connection's own. Short replies are not sent but appended to `held`.
    #[inline]
    pub(super) fn take_in(
        &mut self,
        admission: &Rc<Admission>,
        read: usize,
        ahead: &mut Ahead,
        held: &mut Vec<u8>,
    ) -> Turn {
        let (stats, figures) = (self.worker.stats(), &self.client.shared.figures);
        stats.input_bytes.add(read as u64);
        stats.reads.add(u64::from(read > 0));
        let before = figures.net_in.load(Ordering::Relaxed);
        figures.net_in.store(before + read as u64, Ordering::Relaxed);
        let lent = ahead.input();
        if self.has_sent_too_much(self.input.len() + lent.len()) {
            return self.kill();
        }
        let runs = read > 0 && !self.waits();
        let is_admitted = runs && self.try_enter(admission, lent, read);
        let runs_in_place = is_admitted && !lent.is_empty();
        if !runs_in_place {
            self.input.extend_from_slice(lent);
            // The memory limit is checked before a large request runs.
            self.account();
        }
        if self.client.shared.is_closed() || self.client.ending == Ending::Now {
            return self.kill();
        }
        if !runs_in_place {
            if self.behind == Behind::SlowRequests {
                self.behind = Behind::Nothing;
                if read > 0 && !self.client.is_closing() {
                    let waits = self.must_line_up() || !self.try_enter(admission, &[], read);
                    return if waits { Turn::Again } else { self.turn() };
                }
            }
            // Its input was refused in the middle of a request, so nothing further can be parsed.
            if self.client.is_closing() && !self.waits() {
                return Turn::Close;
            }
            return if is_admitted {
                self.turn()
            } else if runs {
                Turn::Again
            } else {
                Turn::Done
            };
        }
        let worker = Rc::clone(&self.worker);
        let buffers = &mut *worker.buffers.borrow_mut();
        let (consumed, turn) = self.run(buffers, ahead, None);
        if consumed < lent.len() {
            self.input = lent[consumed..].to_vec();
        }
        self.conclude(turn, buffers, Some(held))
    }

    /// Whether `len` bytes of input exceed `client-query-buffer-limit`.
    fn has_sent_too_much(&self, len: usize) -> bool {
        let queued = self.client.multi.as_ref().map_or(0, |multi| multi.bytes);
        let too_much = len + queued > self.worker.state.config.size(id::CLIENT_QUERY_BUFFER_LIMIT)
            && !self.client.is_importer();
        if too_much {
            note_too_much(&self.worker, &self.client.shared);
        }
        too_much
    }

    /// Runs the connection's own input, and sends the replies unless they have to wait.
    #[inline(never)]
    pub(super) fn turn(&mut self) -> Turn {
        let worker = Rc::clone(&self.worker);
        self.turn_in(&mut worker.buffers.borrow_mut(), None)
    }

    /// [`Connection::turn`] in other `buffers`, and with `pause` if that happens on a separate stack.
    pub(super) fn turn_in(&mut self, buffers: &mut Buffers, pause: Option<&dyn Fn()>) -> Turn {
        let input = [self.input_at(0..self.input.len())];
        let own = Loan::new(std::mem::take(&mut self.input));
        let bytes = own.as_ref().map_or_else(Vec::as_slice, Loan::bytes);
        let (consumed, turn) = self.run(buffers, &mut Ahead::new(bytes, &input), pause);
        match own {
            Ok(loan) => self.input = loan.into_rest(consumed),
            Err(mut bytes) if consumed < bytes.len() => {
                bytes.drain(..consumed);
                self.input = bytes;
            }
            Err(_) => {}
        }
        self.conclude(turn, buffers, None)
    }

    /// Runs the present input of `ahead`; returns how many bytes were consumed.
    fn run(&mut self, buffers: &mut Buffers, ahead: &mut Ahead, pause: Option<&dyn Fn()>) -> (usize, Turn) {
        let Buffers { output, clock } = buffers;
        let (state, stats) = (&*self.worker.state, self.worker.stats());
        debug_assert!(self.client.request.blocked.is_none(), "only `deliver` opens a blocked client's mail");
        // Invalidations of keys evicted for a request precede its reply.
        if self.client.shared.has_mail() {
            mail::open(state, stats, &mut self.client, &mut self.output);
            // A consumer that was killed gets its last reply, but runs nothing more.
            if self.client.shared.is_closed() {
                return (0, Turn::Close);
            }
        }
        if self.client.ending == Ending::Now || self.client.shared.has_given_up() {
            return (0, Turn::Close);
        }
        clock.sync();
        if clock.unix_ms - self.client.shared.active_ms.load(Ordering::Relaxed) > cut_off::SILENCE_MS {
            cut_off::close_after_freeze(state);
            if self.client.shared.is_closed() {
                return (0, self.kill());
            }
        }
        self.client.begin_batch(state);
        self.client.shared.active_ms.store(clock.unix_ms, Ordering::Relaxed);
        // Replies are appended to unsent ones, if any; otherwise they go into the worker's buffer.
        if self.output.is_empty() {
            output.proto = self.output.proto;
            std::mem::swap(&mut self.output, output);
            self.confirmed = Mark::default();
        }
        let mut context =
            RequestContext { state, stats, client: &mut self.client, out: &mut self.output, clock, pause };
        ahead.describe(pause.is_some(), context.client.shared.has_flag(client_flag::READONLY));
        state.cluster.gathering.note_running(self.worker.index, true);
        let ran = self.codec.run(&mut context, ahead);
        state.cluster.gathering.note_running(self.worker.index, false);
        self.client.conditions.lease.try_pass(&state.cluster);
        if !self.client.request.fetches.is_empty() && ran.1 == Turn::Done {
            self.client.request.fetches.clear();
        }
        ran
    }

    /// Sends the replies of a `turn` that has run, unless they have to wait for other nodes or may be `held`.
    pub(super) fn conclude(&mut self, turn: Turn, buffers: &mut Buffers, held: Option<&mut Vec<u8>>) -> Turn {
        if self.input.is_empty() {
            self.codec.shrink(MAX_IDLE_BUFFER_BYTES);
        }
        if self.client.ending == Ending::Now || self.is_over_output_limit(buffers.clock.unix_ms) {
            return self.kill();
        }
        let is_settled = self.is_settled();
        // What a ticket holds back may be what the earlier requests wait for.
        if !is_settled || !matches!(turn, Turn::Wait | Turn::OnStack) {
            self.client.request.ticket = None;
            if !is_settled || turn != Turn::Again {
                self.client.request.precedence = Precedence::Behind;
            }
        }
        if !is_settled {
            if self.output.len() > memory::SMALL_REPLY_BYTES {
                let request = &mut self.client.request;
                request
                    .reply_permit
                    .set(self.output.memory().min(self.output.len()).max(request.relayed_bytes));
            }
            // Nothing is sent meanwhile, so the client must not be taken for one that does not read.
            self.client.shared.figures.held.store(0, Ordering::Relaxed);
            self.after = if turn == Turn::Wait { Turn::Again } else { turn };
            return Turn::AwaitNodes;
        }
        self.client.unconfirmed.clear();
        let is_short = |replies: &&[u8]| (1..=MAX_HELD_BYTES).contains(&replies.len());
        if let Some(held) = held.filter(|_| turn == Turn::Done && !self.client.is_closing())
            && let Some(replies) = self.output.contiguous().filter(is_short)
        {
            held.extend_from_slice(replies);
            self.client.tell_figures();
            self.return_buffer(&mut buffers.output);
            return Turn::Done;
        }
        let flushed = self.flush();
        if self.output.is_empty() {
            self.return_buffer(&mut buffers.output);
        }
        self.has_sent(match turn {
            Turn::Done => flushed,
            Turn::Full if self.output.is_empty() => Turn::Again,
            turn => turn,
        })
    }

    /// Makes the connection's output buffer, whose replies are dealt with, the worker's again.
    #[inline]
    fn return_buffer(&mut self, scratch: &mut Output) {
        scratch.proto = self.output.proto;
        std::mem::swap(&mut self.output, scratch);
        scratch.clear();
        scratch.free_above(MAX_IDLE_SCRATCH_BYTES);
        self.output.free_above(MAX_IDLE_BUFFER_BYTES);
    }

    /// Sends `replies` that were held, and keeps what the socket does not take.
    #[inline(always)]
    pub(super) fn send_held(&mut self, replies: &[u8], now_ns: u64) {
        self.count_answered(now_ns);
        let sent = self.write(replies.len(), |stream, _| stream.try_write(replies));
        if sent < replies.len() {
            self.output.raw(&replies[sent..]);
        }
        self.confirmed = self.output.mark();
    }

    /// Counts how long the requests took whose replies are about to be sent.
    #[inline]
    pub(super) fn count_answered(&mut self, now_ns: u64) {
        let is_blocked = self.client.request.blocked.is_some();
        self.client.stopwatch.stop(&self.worker.state, self.worker.stats(), now_ns, is_blocked);
    }

    /// Ends a `turn` once the socket has taken what it could.
    pub(super) fn has_sent(&mut self, turn: Turn) -> Turn {
        let is_too_much = self.output.len() > UNAUTHENTICATED_OUTPUT && self.client.needs_login();
        if is_too_much || self.client.ending == Ending::Now {
            return self.kill();
        }
        self.account();
        turn
    }

    /// Whether the output may be sent: it depends on no other node and not on the log, or all of them have answered.
    #[inline]
    pub(super) fn is_settled(&self) -> bool {
        self.client.pipeline.proxied.is_none()
            && (!self.worker.state.writes_effects() && !self.client.conditions.waits.has_receipts()
                || self.client.pipeline.forwarded.is_empty()
                    && self.client.conditions.is_empty()
                    && self.client.request.other_clients.is_none())
    }

    /// Sends what the socket takes.
    pub(super) fn flush(&mut self) -> Turn {
        self.client.tell_figures();
        if !self.is_settled() {
            return Turn::AwaitNodes;
        }
        self.client.unconfirmed.clear();
        if self.client.stopwatch.is_running() {
            self.count_answered(uptime_ns());
        }
        while !self.output.is_empty()
            && let sent @ 1.. = self.write(self.output.len(), Stream::try_write_output)
        {
            self.output.advance(sent);
        }
        self.confirmed = self.output.mark();
        if self.client.is_closing() { Turn::Close } else { Turn::Done }
    }

    /// Calls `write` with the socket and the output to send `due` bytes; returns how many are dealt with. They are
    /// counted first, as a client that has read the reply may ask for the figures. If the client has gone, they are discarded,
    /// so that the rest of its input runs.
    #[inline(always)]
    fn write(&mut self, due: usize, write: impl FnOnce(&mut Stream, &Output) -> io::Result<usize>) -> usize {
        let net_out = &self.client.shared.figures.net_out;
        let before = net_out.load(Ordering::Relaxed);
        net_out.store(before + due as u64, Ordering::Relaxed);
        let written = write(&mut self.stream, &self.output);
        let sent = *written.as_ref().unwrap_or(&0);
        if sent < due {
            net_out.store(before + sent as u64, Ordering::Relaxed);
        }
        let stats = self.worker.stats();
        stats.output_bytes.add(sent as u64);
        stats.writes.add(u64::from(sent > 0));
        if written.is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock) {
            self.client.is_lost = true;
            return due;
        }
        sent
    }
}
