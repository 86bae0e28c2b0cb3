//! Blocking requests of a node of link protocol 7. It cannot be woken, so a proxy client waits for it and takes its element.
//! `routing/blocking/protocol7.rs` has the other direction.

use super::{NOT_BEFORE, Peer, large, reply, take_on};
use crate::cluster::link::{Frame, Sender};
use crate::engine::client::{Blocked, Client, Ending};
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::record::report;
use crate::engine::run::blocking;
use crate::engine::{self, table};
use crate::routing;
use crate::routing::blocking::protocol7::{ANSWERED, SENT_ON};
use crate::routing::dedup::{Forgotten, recall};
use crate::routing::header::RequestHeader;
use crate::state::clients::{ClientShared, Mail, Unblock, client_flag};
use crate::transport::data::{FORGOTTEN, kind};
use crate::worker::tasks::spawn_local;
use crate::worker::{REQUEST_TIMEOUT, Worker, mail};
use bytes::Buf;
use shoal_protocol::resp::{Args, Output, OwnedArgs};
use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// Length of the token with which the frames about a request begin.
const TOKEN: usize = 8;

/// The proxy clients of a link.
#[derive(Default)]
pub(super) struct Proxies {
    by_token: HashMap<u64, Arc<ClientShared>>,
    /// The bytes of their answers that were made at once, and have not been handed to the link.
    unsent_bytes: usize,
}

impl Proxies {
    pub(super) fn close(&mut self) {
        self.by_token.drain().for_each(|(_, proxy)| proxy.send(Mail::Close));
    }

    /// Handles a [`kind::CANCEL`] or a [`kind::UNBLOCK`].
    pub(super) fn end_wait(&self, frame: &Frame) {
        let Some((token, how)) = frame.payload.split_first_chunk() else { return };
        let Some(proxy) = self.by_token.get(&u64::from_le_bytes(*token)) else { return };
        match how {
            [how] if *how == Unblock::Error as u8 => _ = proxy.unblock(Unblock::Error, true),
            [_] => _ = proxy.unblock(Unblock::TimeUp, true),
            _ => proxy.send(Mail::Close),
        }
    }
}

/// Whether `frame` carries the token of the blocking request `other`.
fn is_about(frame: &Frame, other: &Frame) -> bool {
    other.kind == kind::BLOCKING && other.payload.get(..TOKEN) == frame.payload.get(..TOKEN)
}

impl Peer {
    /// The peer's connection that a [`kind::BLOCKING`] or a [`kind::UNBLOCK`] belongs to, as far as it matters.
    pub(super) fn client_of_blocking(&self, frame: &Frame) -> u64 {
        if frame.kind == kind::BLOCKING {
            return RequestHeader::client_of(frame.payload.get(TOKEN..).unwrap_or_default());
        }
        // The request it unblocks may still be in the backlog.
        self.backlog.iter().find(|other| is_about(frame, &other.frame)).map_or(0, |meant| meant.client)
    }

    pub(super) fn cancel_blocking(&mut self, frame: &Frame) {
        self.withdraw(|other| is_about(frame, &other.frame));
        self.proxies.end_wait(frame);
    }

    /// Runs a request that may block, with its own proxy client, which a later frame may cancel.
    pub(super) fn begin_blocking(
        &mut self,
        this: &Rc<RefCell<Peer>>,
        sender: &Sender,
        frame: &Frame,
    ) -> bool {
        // Many readers of one stream may ask at once, and their answers must leave before more are made.
        let unsent = self.proxies.unsent_bytes + sender.unsent_bytes();
        if !crate::memory::has_room(4 * unsent) {
            self.is_held_up = true;
            return false;
        }
        let (token, request) = match frame.payload.split_first_chunk::<8>() {
            Some((token, request)) => (u64::from_le_bytes(*token), request),
            None => (0, &[][..]),
        };
        let read = RequestHeader::read(request);
        let Some((header, bytes)) = read.filter(|(header, bytes)| self.parse(header.kind, bytes).is_some())
        else {
            self.refuse_unread(sender, frame.id);
            return true;
        };
        if self.is_behind_refused(&header) {
            sender.refuse(frame.id, NOT_BEFORE);
            return true;
        }
        if self.worker.puts_off(bytes) {
            return false;
        }
        let mut client = Client::for_peer(&self.worker.state);
        if let Err(refused) = take_on(&self.worker.state, self.node, &mut client, &header) {
            refused.answer(sender, frame.id, &[ANSWERED], &client.report);
            return true;
        }
        client.peer_mut().into_iter().for_each(|peer| peer.blocks = true);
        client.shared.set_flag(client_flag::REPORTS, client.report.is_on());
        client.request.fetches = std::mem::take(&mut self.client.request.fetches);
        client.request.horizon = self.client.request.horizon;
        let mut out = Output::new(header.proto);
        let parser = &self.parser;
        let again = header.again;
        let flow = match recall(&self.worker.state, &mut client, &mut out, again) {
            Ok(Some(flow)) => flow,
            Ok(None) => {
                let run = |context: &mut RequestContext| {
                    engine::call(context, parser.args(bytes), &Prefetched::default())
                };
                self.worker.with_site(&mut client, &mut out, |context| report::capture(context, false, run))
            }
            Err(Forgotten) => {
                sender.refuse(frame.id, FORGOTTEN);
                return true;
            }
        };
        self.client.request.fetches = std::mem::take(&mut client.request.fetches);
        blocking::wait_less(&mut client, Duration::from_millis(again.age_ms.into()));
        if flow != Flow::Next {
            self.is_held_up = matches!(flow, Flow::Reserved | Flow::Paused);
            return false;
        }
        if let Some(peer) = client.peer().filter(|peer| peer.refused) {
            sender.refuse(frame.id, routing::why_refused(peer));
            return true;
        }
        pin_read(&client, self.parser.args(bytes));
        self.proxies.by_token.insert(token, Arc::clone(&client.shared));
        let (worker, sender, id) = (Rc::clone(&self.worker), sender.clone(), frame.id);
        let this = Rc::downgrade(this);
        let bytes = out.len();
        self.proxies.unsent_bytes += bytes;
        spawn_local(async move {
            let waited = wait(&worker, &mut client, &mut out).await;
            if let Some(peer) = this.upgrade() {
                let mut peer = peer.borrow_mut();
                peer.proxies.by_token.remove(&token);
                peer.proxies.unsent_bytes -= bytes;
            }
            match waited {
                Waited::Lost => sender.lose(id),
                // The answer counts only if this node still holds its lease.
                Waited::Answered if !worker.state.cluster.has_lease() => sender.lose(id),
                Waited::Answered => {
                    worker.stats().reported.add(1);
                    client.report.write(|bytes| out.raw(bytes));
                    sender.reply_from(id, (&[ANSWERED][..]).chain(large::Answer(out)))
                }
                Waited::SentOn(request) => {
                    let mut bytes = vec![SENT_ON];
                    request.as_args().write_request(&mut bytes);
                    reply(&sender, id, &[&bytes], &client.report);
                }
                Waited::Cancelled => sender.refuse(id, "cancelled"),
            }
        });
        true
    }
}

/// Has a blocked read sent again at once if it now waits for something else than `request` says. The node of its client
/// then knows the ids that `$` stood for, and no entry is missed if this one dies.
fn pin_read(client: &Client, request: Args) {
    let Some(Blocked { waiter, .. }) = &client.request.blocked else { return };
    let is_read = !table::by_number(waiter.row).command.may_change();
    if is_read && !waiter.request.as_args().iter().eq(request.iter()) {
        waiter.send_on();
    }
}

/// How a blocked request ended.
enum Waited {
    /// The request was answered, or it timed out.
    Answered,
    /// This request must be sent to the node that now serves the keys.
    SentOn(OwnedArgs),
    /// The client no longer waits.
    Cancelled,
    /// The request was answered, but its changes may be lost, as this node is no longer the primary.
    Lost,
}

/// Waits until the blocked request of `client` ends.
async fn wait(worker: &Worker, client: &mut Client, out: &mut Output) -> Waited {
    while let Some(blocked) = &client.request.blocked {
        let due = blocked.due();
        let mail = poll_fn(|task| {
            client.shared.wake_with(task.waker());
            if client.shared.has_mail() { Poll::Ready(()) } else { Poll::Pending }
        });
        let rung = match due {
            Some(due) => tokio::time::timeout_at(due.into(), mail).await.is_ok(),
            None => {
                mail.await;
                true
            }
        };
        if rung {
            mail::open(&worker.state, worker.stats(), client, out);
        } else if !blocking::end_due(&worker.state, worker.stats(), client, out) {
            tokio::task::yield_now().await;
        }
        if client.ending == Ending::Now {
            while !blocking::cancel(&worker.state, client) {
                mail::open(&worker.state, worker.stats(), client, out);
                tokio::task::yield_now().await;
            }
            return Waited::Cancelled;
        }
    }
    if let Some(request) = client.request.again.take() {
        return Waited::SentOn(request);
    }
    let waits = &mut client.conditions.waits;
    // The copies may not answer, and nobody may be able to say that they are down.
    let arriving = tokio::time::timeout(REQUEST_TIMEOUT, poll_fn(|task| waits.poll(task)));
    if arriving.await.unwrap_or(false) { Waited::Answered } else { Waited::Lost }
}
