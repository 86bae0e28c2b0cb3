//! Requests of other nodes that may block, such as BLPOP.

use super::{NOT_BEFORE, Peer, large, reply, take_on};
use crate::cluster::link::{Frame, Sender};
use crate::engine;
use crate::engine::client::Client;
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::record::report;
use crate::engine::run::blocking;
use crate::routing;
use crate::routing::dedup::{Forgotten, recall};
use crate::routing::header::RequestHeader;
use crate::state::clients::client_flag;
use crate::transport::data::FORGOTTEN;
use crate::worker::proxy::{Waited, wait};
use crate::worker::tasks::spawn_local;
use bytes::Buf;
use shoal_protocol::resp::Output;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

impl Peer {
    /// Runs a request that may block, with its own proxy client, which a later frame may cancel.
    pub(super) fn begin_blocking(
        &mut self,
        this: &Rc<RefCell<Peer>>,
        sender: &Sender,
        frame: &Frame,
    ) -> bool {
        // Many readers of one stream may ask at once, and their answers must leave before more are made.
        let unsent = self.unsent_bytes + sender.unsent_bytes();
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
            refused.answer(sender, frame.id, &[routing::ANSWERED], &client.report);
            return true;
        }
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
        blocking::pin_read(&client, self.parser.args(bytes));
        self.proxies.insert(token, Arc::clone(&client.shared));
        let (worker, sender, id) = (Rc::clone(&self.worker), sender.clone(), frame.id);
        let this = Rc::downgrade(this);
        let bytes = out.len();
        self.unsent_bytes += bytes;
        spawn_local(async move {
            let waited = wait(&worker, &mut client, &mut out).await;
            if let Some(peer) = this.upgrade() {
                let mut peer = peer.borrow_mut();
                peer.proxies.remove(&token);
                peer.unsent_bytes -= bytes;
            }
            match waited {
                Waited::Lost => sender.lose(id),
                // The answer counts only if this node still holds its lease.
                Waited::Answered if !worker.state.cluster.has_lease() => sender.lose(id),
                Waited::Answered => {
                    worker.stats().reported.add(1);
                    client.report.write(|bytes| out.raw(bytes));
                    sender.reply_from(id, (&[routing::ANSWERED][..]).chain(large::Answer(out)))
                }
                Waited::SentOn(request) => {
                    let mut bytes = vec![routing::SENT_ON];
                    request.as_args().write_request(&mut bytes);
                    reply(&sender, id, &[&bytes], &client.report);
                }
                Waited::Cancelled => sender.refuse(id, "cancelled"),
            }
        });
        true
    }
}
