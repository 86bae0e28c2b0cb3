//! Clients that append unique elements to lists and read them, in pipelines, transactions and watched transactions. They also
//! push to queues, on which other clients block without a timeout. What must hold:
//!
//! - The history is strictly serializable, and keeps the order of each pipeline. Queues hand out every element once, and in order.
//!   `tests/it/histories/checker.rs` checks that, unless all in-sync copies of a partition were lost.
//! - In the end, no client stays blocked on a queue that has an element.

use crate::checks;
use crate::consensus::place;
use crate::histories::checker::{self, Element, End, Key, Operation, Outcome, Step};
use crate::sessions::{self, Session};
use crate::sockets::Said;
use crate::world::World;
use shoal::internals::state::keyspace::partition::partition_of;
use shoal_testkit::{Value, value};

/// How many lists are in use at a time, and after how many elements the oldest gives way: reads stay short.
const LISTS: usize = 4;
const ELEMENTS_PER_LIST: usize = 40;
const QUEUES: usize = 3;
/// The longest pause between two rounds of a client, in ms.
const PAUSE_MS: u64 = 100;

/// Appends each argument to its key, or reads that key if the argument is 0.
const SCRIPT: &str = "local r={} for i,key in ipairs(KEYS) do \
    r[i]=ARGV[i]=='0' and redis.call('LRANGE',key,0,-1) or redis.call('RPUSH',key,ARGV[i]) end return r";

#[derive(Default)]
pub struct Lists {
    pub history: Vec<Operation>,
    /// How many elements have been given out.
    pub elements: Element,
    /// The replies that have shown a part of a command on several keys (`bulk.rs`).
    pub torn: Vec<String>,
}

/// The commands for some steps, of which the last one's reply tells their results.
pub struct Request {
    steps: Vec<Step>,
    lines: Vec<String>,
    /// Whether it follows a WATCH. Its first step is then the earlier read of the watched list, which must still hold.
    is_watched: bool,
}

/// The key with this `number` of a `kind`. It lies beside a key of `clients.rs`, at which stories aim their faults.
pub fn name(w: &World, kind: &str, number: Key) -> String {
    format!("{{{}}}:{kind}{number}", w.clients.keys[number % w.clients.keys.len()].name)
}

impl Request {
    pub fn plain(w: &World, step: Step) -> Request {
        Request { lines: vec![command(w, &step)], steps: vec![step], is_watched: false }
    }

    /// A transaction of random steps, which prefer `list`.
    fn multi(w: &mut World, list: Key) -> Request {
        let steps: Vec<Step> = (0..w.rng.usize(1..4)).map(|_| any_step(w, list)).collect();
        Request::transaction(w, steps)
    }

    pub fn transaction(w: &World, steps: Vec<Step>) -> Request {
        let commands = steps.iter().map(|step| command(w, step));
        let lines = ["MULTI".into()].into_iter().chain(commands).chain(["EXEC".into()]).collect();
        Request { steps, lines, is_watched: false }
    }

    /// A script on declared lists.
    pub fn script(w: &World, steps: Vec<Step>) -> Request {
        let keys = steps.iter().filter_map(Step::list).map(|list| name(w, "list", list));
        let argument = |step: &Step| match step {
            Step::Append { element, .. } => element.to_string(),
            _ => "0".to_string(),
        };
        let words: Vec<String> = keys.chain(steps.iter().map(argument)).collect();
        let line = format!("EVAL {} {} {}", sessions::as_word(SCRIPT), steps.len(), words.join(" "));
        Request { steps, lines: vec![line], is_watched: false }
    }

    /// Any other command, and the `step` that it is for the checker.
    pub fn other(line: String, step: Option<Step>) -> Request {
        Request { steps: Vec::from_iter(step), lines: vec![line], is_watched: false }
    }

    /// Makes a transaction depend on the `read` that has followed a WATCH.
    pub fn after_watch(mut self, read: Step) -> Request {
        self.steps.insert(0, read);
        self.is_watched = true;
        self
    }

    /// Enters the results in `reply` into the steps.
    fn note(&mut self, reply: &Value) -> Outcome {
        let steps = match reply {
            Value::NullArray if self.is_watched => return Outcome::Refused,
            _ => &mut self.steps[usize::from(self.is_watched)..],
        };
        let is_array = self.lines.len() > 1 || self.lines[0].starts_with("EVAL");
        let replies = if is_array { reply.items() } else { std::slice::from_ref(reply) };
        assert_eq!(steps.len(), replies.len(), "{:?}: {reply}", self.lines);
        for (step, reply) in steps.iter_mut().zip(replies) {
            match step {
                Step::Append { element: moved, .. } if self.lines[0].starts_with("LMOVE") => {
                    assert_eq!(element(reply), *moved, "{:?}", self.lines);
                }
                Step::Append { len, .. } => *len = Some(reply.int().expect("a length") as usize),
                Step::Read { seen, .. } => *seen = Some(reply.items().iter().map(element).collect()),
                Step::Push { .. } => {}
                Step::Pop { got, .. } => *got = Some(element(reply.items().last().unwrap_or(reply))),
            }
        }
        Outcome::Done
    }
}

fn command(w: &World, step: &Step) -> String {
    match step {
        Step::Append { list, element, .. } => format!("RPUSH {} {element}", name(w, "list", *list)),
        Step::Read { list, .. } => format!("LRANGE {} 0 -1", name(w, "list", *list)),
        Step::Push { queue, element } => format!("RPUSH {} {element}", name(w, "queue", *queue)),
        Step::Pop { .. } => unreachable!("pops are requests of their own"),
    }
}

pub fn element(reply: &Value) -> Element {
    let number = reply.text().and_then(|text| String::from_utf8_lossy(text).parse().ok());
    number.unwrap_or_else(|| panic!("{reply} is no element"))
}

pub fn decode(reply: &[u8]) -> Value {
    value::decode(reply).ok().flatten().expect("a reply").0
}

pub fn new_element(w: &mut World) -> Element {
    w.lists.elements += 1;
    w.lists.elements
}

fn oldest_list(w: &World) -> Key {
    w.lists.elements as usize / ELEMENTS_PER_LIST
}

fn any_list(w: &mut World) -> Key {
    oldest_list(w) + w.rng.usize(..LISTS)
}

/// A random step. Many concern the `favorite` list, so that the order within a pipeline matters.
fn any_step(w: &mut World, favorite: Key) -> Step {
    let list = if w.chance(60) { favorite } else { any_list(w) };
    match w.rng.u32(..100) {
        0..12 => Step::Push { queue: w.rng.usize(..QUEUES), element: new_element(w) },
        12..60 => Step::Append { list, element: new_element(w), len: None },
        _ => Step::Read { list, seen: None },
    }
}

pub fn begin(w: &mut World) {
    for round in [pipeline, pipeline, pipeline, watched, watched, pop, pop, pop] {
        sessions::go_on(w, PAUSE_MS, round);
    }
}

fn pipeline(w: &mut World, session: Session) {
    let list = any_list(w);
    let mut requests = Vec::new();
    // Many transactions in one pipeline are combined.
    let transactions = if w.chance(15) { 70 } else { 12 };
    for _ in 0..w.rng.usize(1..7) {
        requests.push(if w.chance(transactions) {
            Request::multi(w, list)
        } else {
            let step = any_step(w, list);
            Request::plain(w, step)
        });
    }
    perform(w, session, requests, |w, _| sessions::go_on(w, PAUSE_MS, pipeline));
}

/// Watches and reads a list, and runs a transaction if that has not changed.
fn watched(w: &mut World, session: Session) {
    let list = any_list(w);
    watch(w, session, list, move |w, session, read| {
        let Some(read) = read else { return sessions::go_on(w, PAUSE_MS, watched) };
        sessions::think(w, move |w| {
            let request = Request::multi(w, list).after_watch(read);
            perform(w, session, vec![request], |w, _| sessions::go_on(w, PAUSE_MS, watched));
        });
    });
}

/// Watches and reads `list`. Passes the read on if both have succeeded.
pub fn watch(
    w: &mut World,
    session: Session,
    list: Key,
    then: impl FnOnce(&mut World, Session, Option<Step>) + 'static,
) {
    let further = if w.chance(30) { format!("{} ", name(w, "unused", list + 1)) } else { String::new() };
    let watch = Request::other(format!("WATCH {further}{}", name(w, "list", list)), None);
    let requests = vec![watch, Request::plain(w, Step::Read { list, seen: None })];
    perform(w, session, requests, move |w, session| {
        let [.., watch, read] = &w.lists.history[..] else { unreachable!("both were just added") };
        let read = ([watch.outcome, read.outcome] == [Outcome::Done; 2]).then(|| read.steps[0].clone());
        then(w, session, read);
    });
}

fn pop(w: &mut World, session: Session) {
    let (first, second) = (w.rng.usize(..QUEUES), w.rng.usize(..QUEUES));
    let queue = name(w, "queue", first);
    let (queues, line) = match w.rng.u32(..100) {
        0..50 => (vec![first], format!("BLPOP {queue} 0")),
        50..60 => (vec![first, second], format!("BLPOP {queue} {} 0", name(w, "queue", second))),
        60..85 => (vec![first], format!("BLMOVE {queue} {} LEFT RIGHT 0", name(w, "kept", first))),
        _ => (vec![first], format!("BLMOVE {queue} {} LEFT RIGHT 0", name(w, "kept", second))),
    };
    let steps = vec![Step::Pop { queues, keeps: line.starts_with("BLMOVE"), got: None }];
    let request = Request { steps, lines: vec![line], is_watched: false };
    perform(w, session, vec![request], |w, _| sessions::go_on(w, PAUSE_MS, pop));
}

/// Sends `requests` in one pipeline, and adds them to the history.
pub fn perform(
    w: &mut World,
    session: Session,
    requests: Vec<Request>,
    then: impl FnOnce(&mut World, Session) + 'static,
) {
    let lines = requests.iter().flat_map(|request| request.lines.clone()).collect();
    sessions::send(w, session, lines, |w, (session, replies)| {
        let (history, mut all) = (&mut w.lists.history, replies.all.into_iter());
        let first = history.len();
        for mut request in requests {
            let outcome = match all.nth(request.lines.len() - 1).expect("each command has an outcome") {
                Said::Reply(_) if request.steps.is_empty() => Outcome::Done,
                Said::Reply(reply) => request.note(&decode(&reply)),
                Said::Nobody => Outcome::Refused,
                Said::Unknown => Outcome::Unknown,
            };
            let Request { steps, lines, .. } = request;
            let follows = (first..history.len()).collect();
            let (sent_us, answered_us) = (replies.sent / 1000, w.now / 1000);
            history.push(Operation { note: lines.join(", "), steps, follows, sent_us, answered_us, outcome });
        }
        then(w, session);
    });
}

/// Serves the clients that are still blocked, and checks the history.
pub fn end(w: &mut World) {
    w.run_while(|w| {
        let open = w.sessions.open().next()?.to_string();
        let queue = (0..QUEUES).find(|queue| open.split(' ').nth(1) == Some(&name(w, "queue", *queue)));
        // A further push would also wake a client that has missed an earlier one.
        if let Some(queue) =
            queue.filter(|queue| open.starts_with("BL") && is_missing(w, &name(w, "queue", *queue)))
            && let Some(session) = sessions::connect(w)
        {
            let push = Step::Push { queue, element: new_element(w) };
            perform(w, session, vec![Request::plain(w, push)], |_, _| {});
        }
        Some(format!("{open} is still blocked"))
    });
    sessions::await_all(w);
    let used = w.lists.history.iter().flat_map(|operation| &operation.steps).filter_map(Step::list);
    let lists = used.max().map_or(0, |last| last + 1);
    let names = |kind, count| (0..count).map(|number| name(w, kind, number)).collect::<Vec<_>>();
    let keys = [names("queue", QUEUES), names("kept", QUEUES), names("list", lists)].concat();
    let session = sessions::connect(w).expect("the cluster has settled");
    let lines = keys.iter().map(|key| format!("LRANGE {key} 0 -1")).collect();
    sessions::send(w, session, lines, |w, (_, replies)| check(w, &replies.all));
    sessions::await_all(w);
}

/// Whether the primary of `key` lacks it.
fn is_missing(w: &World, key: &str) -> bool {
    let partition = partition_of(key.as_bytes());
    let lacks = |node| !checks::contents(w, place(node), partition).1.contains_key(key.as_bytes());
    w.group.last().primary(partition).is_some_and(lacks)
}

/// Checks the history against the final `contents` of the queues, of what was moved out of them, and of the lists.
fn check(w: &World, contents: &[Said]) {
    let elements = |said: &Said| match said {
        Said::Reply(reply) => decode(reply).items().iter().map(element).collect::<Vec<_>>(),
        other => panic!("not all is served: {other:?}"),
    };
    let all: Vec<_> = contents.iter().map(elements).collect();
    let end = End {
        queued: all[..QUEUES].concat(),
        kept: all[QUEUES..2 * QUEUES].concat(),
        lists: all.into_iter().skip(2 * QUEUES).enumerate().collect(),
    };
    if !w.checks.excused.contains(&true) {
        let found = checker::check(&w.lists.history, &end);
        assert!(found.is_empty(), "the history has anomalies: {:?}", &found[..found.len().min(3)]);
    }
}
