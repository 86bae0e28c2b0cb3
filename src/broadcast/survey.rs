//! Asks every member the same question, for CLUSTER EACH, HOTKEYS and MONITOR. What concerns clients is also asked of the gateways.
//!
//! No lease and no majority is needed. All members are asked at once, and one that does not answer in time is named as
//! such, so administrators get an answer when they need it most.

use super::{gateways, monitor};
use crate::cluster::link::{Frame, Sender};
use crate::cluster::metadata::{Member, NodeId};
use crate::cluster::numbered::Numbered;
use crate::command::server::hot_keys;
use crate::engine;
use crate::engine::client::Client;
use crate::engine::client::job::Survey;
use crate::engine::context::{Flow, Prefetched};
use crate::engine::record::report::Detail;
use crate::engine::table::{self, facts::Fact};
use crate::ordered::ColdSort;
use crate::state::State;
use crate::state::clients::waiting::Waiter;
use crate::state::stats::hot_keys::{Answer, HotKeysAction};
use crate::transport::data::{NOT_UNDERSTOOD, kind, link};
use crate::worker::tasks::spawn_local;
use crate::worker::{Worker, mail};
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::{Output, OwnedArgs, Proto};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a node may take to answer. This grows with the length of leases.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node is asked. Nodes exchange these: add variants only at the end.
#[derive(Serialize, Deserialize)]
enum Question {
    /// Answered by the reply to a command, which runs with the rights of `user`, or with all.
    Command { args: Vec<Vec<u8>>, db: usize, is_resp3: bool, user: Option<Vec<u8>> },
    /// Answered by an [`Answer`].
    HotKeys(HotKeysAction),
    /// From a gateway: ask all other gateways this encoded question, and pass on their answers.
    Gateways(Vec<u8>),
    /// Answered by the next lines of MONITOR for the watcher with this number.
    Lines(u64, Numbered<monitor::Progress>),
}

/// A member's question to this gateway, on its way from the membership thread to a worker.
pub(crate) struct Asked {
    pub(crate) question: Vec<u8>,
    pub(crate) done: tokio::sync::oneshot::Sender<Vec<u8>>,
}

impl Asked {
    pub(crate) async fn answer(self, worker: Rc<Worker>) {
        if let Ok(question) = postcard::from_bytes(&self.question) {
            let _ = self.done.send(answer_here(&worker, &question, 0).await);
        }
    }
}

/// Why a node has given no answer.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Silence {
    Unreachable(String),
}

impl Silence {
    /// The reason why there is no link to `node`.
    pub(super) fn without_link(state: &State, node: NodeId) -> Silence {
        let is_up = state.cluster.map().is_up(node);
        Silence::Unreachable(if is_up { "it accepts no connection" } else { "it is down" }.into())
    }

    /// The reason for a node that has taken longer than `limit`.
    pub(super) fn after(limit: Duration) -> Silence {
        Silence::Unreachable(format!("it has not answered within {} ms", limit.as_millis()))
    }

    /// The text of the error in place of the answer of the node at `address`.
    pub(super) fn error(&self, address: &str) -> String {
        let Silence::Unreachable(why) = self;
        format!("UNREACHABLE node {address}: {why}").replace(['\r', '\n'], " ")
    }
}

/// The other members, with the addresses that name them.
pub(super) fn others(state: &State) -> Vec<(NodeId, String)> {
    let map = state.cluster.map();
    let others = map.members.keys().filter(|node| **node != state.cluster.me());
    others.map(|node| (*node, name_of(state, *node))).collect()
}

/// The address of a member, or its id if the address does not name it.
pub(super) fn name_of(state: &State, node: NodeId) -> String {
    let map = state.cluster.map();
    // A node that has lost its disk comes back as another member, at the same address.
    let is_replaced = |member: &Member| {
        let shares_address = |other: &Member| (&other.host, other.port) == (&member.host, member.port);
        !map.is_up(node) && map.members.values().any(|other| other.id != node && shares_address(other))
    };
    match map.members.get(&node).filter(|member| !is_replaced(member)) {
        Some(member) => member.address(),
        None => format!("{node:016x}"),
    }
}

/// The frame that has a node run a command for which the client's rights have been checked, and answer in RESP2.
pub(super) fn command_for_peer(args: &[Vec<u8>]) -> Vec<u8> {
    let question = Question::Command { args: args.to_vec(), db: 0, is_resp3: false, user: None };
    postcard::to_vec(&question).unwrap_or_default()
}

/// The frame that has a member pass this `question` on to the other gateways.
pub(super) fn for_gateways(question: &[u8]) -> Vec<u8> {
    postcard::to_vec(&Question::Gateways(question.to_vec())).unwrap_or_default()
}

/// The frame that asks a node for the lines of a `watcher`.
pub(super) fn for_lines(watcher: u64, progress: monitor::Progress) -> Vec<u8> {
    postcard::to_vec(&Question::Lines(watcher, Numbered(progress))).unwrap_or_default()
}

/// Answers `waiter` once all nodes have been asked. `own` is this node's address.
pub(crate) async fn answer(worker: Rc<Worker>, waiter: Arc<Waiter>, survey: Survey, own: String) {
    let mut out = Output::new(waiter.proto);
    match survey {
        Survey::Command(args) => run_everywhere(&worker, &waiter, &args, &own, &mut out).await,
        Survey::HotKeys(order) => order_everywhere(&worker, order, &own, &mut out).await,
        Survey::Monitor { is_labelled } => {
            return monitor::watch(worker, waiter, is_labelled.then_some(own)).await;
        }
    }
    mail::answer(&worker, &waiter, Duration::ZERO, |reply| *reply = out);
}

/// Writes each node's reply to a command.
async fn run_everywhere(worker: &Rc<Worker>, waiter: &Waiter, args: &OwnedArgs, own: &str, out: &mut Output) {
    let question = Question::Command {
        args: args.as_args().iter().map(<[u8]>::to_vec).collect(),
        db: waiter.db,
        is_resp3: waiter.proto == Proto::Resp3,
        user: (!waiter.user.is_free()).then(|| waiter.user.name.to_vec()),
    };
    let has_gateways = table::find(args.as_args()).is_ok_and(|row| row.is(Fact::ListsRequests));
    let answers = ask_all(worker, question, own, has_gateways).await;
    out.map(answers.len());
    for (address, answer) in answers {
        out.bulk(address.as_bytes());
        match answer {
            Ok(reply) => out.raw(&reply),
            Err(silence) => out.error(silence.error(&address)),
        }
    }
}

/// Gives all nodes an `order` of HOTKEYS, and writes the reply.
async fn order_everywhere(worker: &Rc<Worker>, order: HotKeysAction, own: &str, out: &mut Output) {
    let decode =
        |answer: &Result<Vec<u8>, Silence>| postcard::from_bytes::<Answer>(answer.as_ref().ok()?).ok();
    if let Some(refusal) = hot_keys::refusal_while_active(&order) {
        let answers = ask_all(worker, Question::HotKeys(HotKeysAction::Check), own, true).await;
        if answers.iter().filter_map(|(_, answer)| decode(answer)).any(|answer| answer.was_active) {
            return out.error(refusal.text());
        }
    }
    let answers = ask_all(worker, Question::HotKeys(order.clone()), own, true).await;
    let decoded: Vec<Answer> = answers.iter().map(|(_, answer)| decode(answer).unwrap_or_default()).collect();
    let merged = Answer::merge(&decoded);
    // A node that has started during the session knows nothing of it.
    let missing = answers.iter().zip(&decoded).filter(|(_, own)| own.session() != merged.session());
    hot_keys::reply(out, &order, &merged, &missing.map(|((address, _), _)| &**address).collect::<Vec<_>>());
}

/// The answers of all members in the order of their addresses, and then those of gateways.
type Answers = Vec<(String, Result<Vec<u8>, Silence>)>;

async fn ask_all(worker: &Rc<Worker>, question: Question, own: &str, has_gateways: bool) -> Answers {
    let (state, question) = (&worker.state, Rc::new(question));
    let (limit, mut asked) = (state.cluster.stretched(ANSWER_TIMEOUT), Vec::new());
    let is_asked = has_gateways || !state.cluster.is_gateway();
    for (node, address) in
        others(state).into_iter().chain(is_asked.then(|| (state.cluster.me(), own.to_string())))
    {
        let (worker, question) = (Rc::clone(worker), Rc::clone(&question));
        asked
            .push((address, spawn_local(async move { timeout(limit, ask(&worker, node, &question)).await })));
    }
    asked.cold_sort_by(|(one, _), (other, _)| one.cmp(other));
    let of_gateways = if has_gateways { ask_gateways(worker, &question).await } else { Answers::new() };
    let mut answers = Answers::new();
    for (address, task) in asked {
        let answer = task.await.ok().and_then(Result::ok);
        answers.push((address, answer.unwrap_or_else(|| Err(Silence::after(limit)))));
    }
    answers.extend(of_gateways);
    answers
}

async fn ask_gateways(worker: &Rc<Worker>, question: &Question) -> Answers {
    let unpack =
        |answer: &gateways::Answer| (answer.name.clone(), answer.bytes(&worker.state).map(Vec::from));
    match gateways::ask_all(worker, &postcard::to_vec(question).unwrap_or_default(), false).await {
        Ok(answers) => answers.iter().map(unpack).collect(),
        Err(silence) => vec![(crate::cluster::gateways::name_of("*"), Err(silence))],
    }
}

async fn ask(worker: &Rc<Worker>, node: NodeId, question: &Question) -> Result<Vec<u8>, Silence> {
    if node == worker.state.cluster.me() {
        return Ok(answer_here(worker, question, node).await);
    }
    let is_up = worker.state.cluster.map().is_up(node);
    let sender = if is_up { link(worker, node).await } else { None };
    let sender = sender.ok_or_else(|| Silence::without_link(&worker.state, node))?;
    let answer = sender.request(kind::SURVEY, &postcard::to_vec(question).unwrap_or_default()).await;
    answer.map(Vec::from).map_err(|error| Silence::Unreachable(error.to_string()))
}

/// Answers the question of another node.
pub(crate) async fn asked(worker: Rc<Worker>, sender: Sender, frame: Frame) {
    let Ok(question) = postcard::from_bytes(&frame.payload) else {
        return sender.refuse(frame.id, NOT_UNDERSTOOD);
    };
    match timeout(
        worker.state.cluster.stretched(ANSWER_TIMEOUT),
        answer_here(&worker, &question, sender.peer().node),
    )
    .await
    {
        Ok(answer) => sender.reply(frame.id, &answer),
        Err(_) => sender.refuse(frame.id, "its partitions are in use"),
    }
}

async fn answer_here(worker: &Worker, question: &Question, asker: NodeId) -> Vec<u8> {
    let state = &worker.state;
    let (args, db, is_resp3, user) = match question {
        Question::HotKeys(order) => {
            return postcard::to_vec(&state.order_hot_keys(order)).unwrap_or_default();
        }
        Question::Gateways(question) => {
            return postcard::to_vec(&gateways::ask_linked(state, question, asker).await).unwrap_or_default();
        }
        Question::Lines(watcher, progress) => return monitor::lines_for(state, *watcher, &progress.0),
        Question::Command { args, db, is_resp3, user } => (args, *db, *is_resp3, user),
    };
    let args: OwnedArgs = args.iter().map(Vec::as_slice).collect();
    let mut client = Client::for_peer(state);
    (client.db, client.is_unpaused) = (db.min(state.keyspace.max_databases() - 1), true);
    if let Some(name) = user {
        let Some(user) = state.acl.user(name) else {
            return b"-NOPERM this node does not know the user\r\n".to_vec();
        };
        client.user = user;
    }
    loop {
        // The report is dropped: what counts is the request of the client, at its own node.
        client.report.begin(Detail::Figures);
        let mut out = Output::new(if is_resp3 { Proto::Resp3 } else { Proto::Resp2 });
        let flow = worker.with_site(&mut client, &mut out, |context| {
            engine::call(context, args.as_args(), &Prefetched::default())
        });
        if flow == Flow::Next {
            if let Some(work) = client.request.other_clients.take() {
                super::clients::await_left(state, work.leaving).await;
            }
            return out.take_bytes();
        }
        client.request.ticket = worker.ticket_for(flow);
        match &mut client.request.ticket {
            Some(ticket) => worker.wait(ticket).await,
            None => worker.give_way().await,
        }
    }
}
