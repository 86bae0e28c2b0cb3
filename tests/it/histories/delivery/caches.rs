//! Clients that cache counters and increment them. They read a counter only if they do not hold it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use shoal_testkit::Value;

use super::checker::caches::{Cache, Held, Mode, Step};
use super::{Run, Stage};
use crate::applications::messages::shapes::Shape;
use crate::harness::asking::ask;
use crate::harness::text;
use crate::histories::connection::Connection;
use crate::histories::driver::{Role, rest};
use crate::histories::nodes::NODES;

const PREFIX: &str = "counter:";

pub(super) fn start(run: &Run) {
    for node in 0..NODES {
        for mode in [Mode::Default, Mode::Broadcast, Mode::Redirect] {
            run.spawn(Role::Listener, move |stage, rng| {
                let mut session = Session::open(stage, node, mode, rng)?;
                let end = session.run(rng);
                session.record(Step::Emptied);
                end
            });
        }
    }
}

/// The counters in use. Each soon has its last write, so that no later invalidation makes up for a missed one.
fn in_use(stage: &Stage) -> Range<u64> {
    let oldest = stage.now_us() / 100_000;
    oldest..oldest + 10
}

fn count(reply: &Value) -> u64 {
    if reply.text().is_none() { 0 } else { text(reply).parse().expect("a number") }
}

pub(super) fn read_counters(stage: &Stage) -> BTreeMap<u64, u64> {
    let keys: Vec<String> = (0..in_use(stage).end).map(|key| format!("{PREFIX}{key}")).collect();
    let values = ask(&mut stage.observer(), &format!("MGET {}", keys.join(" ")));
    (0..).zip(values.items().iter().map(count)).collect()
}

struct Session<'s> {
    stage: &'s Stage,
    /// Its place among the caches of the history.
    index: usize,
    connection: Connection<'s>,
    /// The connection at another node to which invalidations are redirected.
    target: Option<Connection<'s>>,
    held: Held,
}

impl<'s> Session<'s> {
    fn open(stage: &'s Stage, node: usize, mode: Mode, rng: &mut Rng) -> Option<Session<'s>> {
        let mut connection = stage.connect(node)?.listening();
        connection.round_trip("HELLO 3")?;
        let mut target = None;
        let options = match mode {
            Mode::Default => String::new(),
            Mode::Broadcast => format!("BCAST PREFIX {PREFIX}"),
            Mode::Redirect => {
                // An application has only one gateway.
                let other =
                    if stage.timeline.has_gateways { node } else { (node + rng.usize(1..NODES)) % NODES };
                let target = target.insert(stage.connect(other)?.listening());
                let id = target.round_trip("CLIENT ID")?.int().expect("a number");
                target.round_trip("SUBSCRIBE __redis__:invalidate")?;
                connection.depend_on(other);
                target.depend_on(node);
                format!("REDIRECT {id}")
            }
        };
        connection.round_trip(&format!("CLIENT TRACKING ON {options}"))?;
        let caches = &mut stage.history().caches;
        caches.push(Cache { node, mode, steps: Vec::new() });
        Some(Session { stage, index: caches.len() - 1, connection, target, held: Held::new() })
    }

    fn run(&mut self, rng: &mut Rng) -> Option<()> {
        while self.stage.runs(Role::Listener) {
            rest(rng, 30);
            self.take_pushes(Duration::from_millis(1))?;
            let key = rng.u64(in_use(self.stage));
            let name = format!("{PREFIX}{key}");
            if !self.held.contains_key(&key) {
                let value = count(&self.exchange(&[format!("GET {name}")])?);
                self.record(Step::Read { key, value });
            } else if rng.bool() && self.stage.runs(Role::Worker) {
                let shape = rng.choice(Shape::ALL).expect("there are some");
                self.exchange(&shape.lines(&[&name], &[format!("INCR {name}")]))?;
                // Redis puts the invalidation behind the reply, in the same packet.
                self.take_pushes(Duration::ZERO)?;
                self.record(Step::Wrote(key));
            }
        }
        Some(())
    }

    /// Returns the reply to the last of the `lines`.
    fn exchange(&mut self, lines: &[String]) -> Option<Value> {
        self.connection.send(lines)?;
        let mut replies = Vec::new();
        while replies.len() < lines.len() {
            match self.connection.receive()? {
                push @ Value::Push(_) => self.obey(&push)?,
                reply => replies.push(reply),
            }
        }
        replies.pop()
    }

    fn take_pushes(&mut self, time: Duration) -> Option<()> {
        while let Some(push) = self.connection.poll(time)? {
            self.obey(&push)?;
        }
        while let Some(target) = &mut self.target {
            let Some(message) = target.poll(time)? else { break };
            self.obey(&message)?;
        }
        Some(())
    }

    fn obey(&mut self, push: &Value) -> Option<()> {
        match push.items() {
            [kind, _] if text(kind) == "tracking-redir-broken" => return None,
            [.., Value::Array(keys)] => {
                for key in keys {
                    self.record(Step::Invalidated(text(key)[PREFIX.len()..].parse().expect("a counter")));
                }
            }
            [.., Value::Null | Value::NullArray | Value::NullBulk] => self.record(Step::Emptied),
            _ => panic!("{push} is no invalidation"),
        }
        Some(())
    }

    fn record(&mut self, step: Step) {
        step.apply(&mut self.held);
        self.stage.history().caches[self.index].steps.push(step);
    }
}
