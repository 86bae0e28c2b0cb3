//! Blocking requests on keys of other nodes.
//!
//! Their waits, and the guests at the keys' nodes, are the real ones. This file stands in for `routing/blocking/attempts.rs`.

use crate::data::{self, Said};
use crate::distribute;
use crate::executor::Links;
use crate::routing::{self, Request};
use crate::world::World;
use shoal::engine::place::distributed::Distributed;
use shoal::engine::place::forwarded::{Form, Part, Target};
use shoal::engine::table::{self, Row};
use shoal::routing::blocking::{self, Asker, Ended};
use shoal::state::keyspace::partition::{PartitionSet, partition_of};
use shoal::transaction::Task;
use shoal_protocol::resp::OwnedArgs;
use std::rc::Rc;

struct Attempts {
    links: Rc<Links>,
    connection: u64,
    row: &'static Row,
    /// The outcome of the latest.
    said: Said,
}

/// Has node `at` run a `command` that has no timeout.
pub fn run(w: &World, at: usize, command: OwnedArgs, then: impl FnOnce(&mut World, Said) + 'static) {
    let (executor, client) = (&w.nodes[at].executor, w.nodes[at].state.clients.detached());
    let (net, row) = (executor.net(), table::find(command.as_args()).expect("a command"));
    let mut attempts = Attempts { links: executor.links(), connection: client.id, row, said: Said::Nobody };
    let run = async move {
        match blocking::run(&net, &mut attempts, &client, 0, row.command, command).await {
            Ended::Answered(_) => attempts.said,
            Ended::Gone => Said::Nobody,
            Ended::Unblocked(how) => panic!("nobody has asked for {how:?}"),
        }
    };
    executor.spawn(run, then);
}

impl Asker for Attempts {
    fn attempt(&mut self, requests: Vec<OwnedArgs>, _: bool) -> Task<'_, Vec<Vec<u8>>> {
        let [command] = <[_; 1]>::try_from(requests).expect("a pop asks one queue at a time");
        let Attempts { connection, row, .. } = *self;
        Box::pin(async move {
            let asked = self.links.request(move |w, at, result| {
                w.on_node(at, 0, move |w| {
                    attempt(w, at, connection, row, &command, |_, said| drop(result.send(said)))
                });
            });
            self.said = asked.await;
            vec![if let Said::Reply(answer) = &self.said { answer.clone() } else { Vec::new() }]
        })
    }
}

fn attempt(
    w: &mut World,
    at: usize,
    connection: u64,
    row: &'static Row,
    command: &OwnedArgs,
    then: impl FnOnce(&mut World, Said) + 'static,
) {
    let partitions: PartitionSet = data::keys_of(command).map(partition_of).collect();
    let [partition] = Vec::from_iter(partitions.iter())[..] else {
        return distribute::coordinate(w, at, Distributed::single(row, command.as_args()), then);
    };
    let part = Part::new(Target::Partition(partition), row.command, command.as_args());
    let request = Request::new(connection, Part { form: Form::Single, is_recorded: true, ..part });
    routing::answer(w, at, vec![request], |w, mut all| then(w, all.remove(0)));
}
