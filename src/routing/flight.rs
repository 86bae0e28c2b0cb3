//! Forwarding while nothing goes wrong. Plain requests are sent as soon as their connection has run, and their answers are
//! put in place once all have arrived. That takes no future and no timer. At anything else, [`super::answer`] takes the
//! flight over as it is.

use super::run::{self, Numbers};
use super::{Asked, Asks, Inserts, account, ask_all, is_final, keep_room, large, note_sizes};
use crate::command::script;
use crate::engine::client::Client;
use crate::engine::place::forwarded::{Form, Forwarded, Target, recycle};
use crate::engine::table::command::Merge;
use crate::worker::Worker;
use shoal_protocol::resp::Output;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// The forwarded requests of a connection, on their way.
pub(crate) struct Flight {
    /// One for each request; `None` if it could not be sent.
    pub(super) asked: Asks,
    pub(super) numbers: Numbers,
    /// How many of the first have their answers.
    arrived: usize,
}

impl Flight {
    /// Whether all that `client` has forwarded can go in one flight.
    pub(crate) fn takes(worker: &Worker, client: &Client) -> bool {
        let requests = &client.pipeline.forwarded;
        !client.pipeline.is_owed
            && worker.state.cluster.is_settled()
            && requests.iter().all(is_plain)
            && run::sendable(&worker.state, requests) == requests.len()
    }

    /// Sends what `client` has forwarded, all of which a flight [takes](Flight::takes).
    #[inline]
    pub(crate) fn begin(worker: &Rc<Worker>, client: &Client) -> Flight {
        let (asked, numbers) = ask_all(worker, &client.pipeline.forwarded, client.pipeline.routed_under);
        Flight { asked, numbers, arrived: 0 }
    }

    /// Ready with true once all answers can be passed on as they are, and with false at the first that cannot.
    pub(crate) fn poll(&mut self, task: &mut Context<'_>) -> Poll<bool> {
        for asked in &mut self.asked[self.arrived..] {
            let Some(Asked { reply, .. }) = asked else { return Poll::Ready(false) };
            match ready!(reply.poll_ref(task)) {
                Ok(answer) if is_final(answer) => self.arrived += 1,
                _ => return Poll::Ready(false),
            }
        }
        Poll::Ready(true)
    }

    /// Counts the requests, and puts their answers into `out`, after [`Flight::poll`] has said true.
    pub(crate) fn end(&mut self, worker: &Worker, client: &mut Client, out: &mut Output) {
        let (mut forwarded, mut inserts, mut bytes) = (client.pipeline.take(), Inserts::new(), 0);
        inserts.reserve(forwarded.len());
        for (request, asked) in forwarded.iter().zip(&mut self.asked) {
            let mut answer = asked.as_mut().and_then(|asked| asked.reply.take()).expect("it has arrived");
            answer.truncate(client.report.read(&answer));
            self.numbers.note_answer(&answer);
            inserts.push((request.mark, account(worker, client, request, None, answer, &mut bytes)));
        }
        note_sizes(client, bytes, inserts.len());
        out.splice(&inserts);
        recycle(&mut forwarded);
        keep_room(client, forwarded);
    }
}

/// Whether one other node answers a request as it stands, and nothing has to be done before it is sent.
fn is_plain(request: &Forwarded) -> bool {
    let [part] = &*request.parts else { return false };
    let is_sent_as_it_is = match part.form {
        Form::Single | Form::Memcached => true,
        Form::Transaction => part.requests.iter().all(|args| script::digest(args.as_args()).is_none()),
        Form::Blocking(_) => false,
    };
    is_sent_as_it_is
        && matches!(part.target, Target::Partition(_))
        && request.merge == Merge::Only
        && request.wave == 0
        && !request.is_silent
        && request.caller.tracker.is_none()
        && !large::is_large(part)
}
