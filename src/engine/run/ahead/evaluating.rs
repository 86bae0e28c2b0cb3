//! Has another thread evaluate the JSON paths of a request, if that takes long. It works on clones of the documents.
//!
//! The cost of a path is known only once it is evaluated, so the worker first tries itself, with a small budget. A read
//! answers with the documents as they were when they were cloned. A write uses the result only if they have not changed
//! since.

use super::{Ahead, Pause};
use crate::engine::client::Client;
use crate::engine::context::RequestContext;
use crate::engine::error::{CmdError, PATH_TOO_COSTLY};
use crate::engine::keys::Keys;
use crate::engine::table::command::Command;
use crate::engine::table::spec;
use crate::memory::{Aside, Permit};
use crate::state::sync::elsewhere::Job;
use crate::store::types::json::Json;
use hashbrown::HashMap;
use parking_lot::Mutex;
use shoal_protocol::resp::{Args, OwnedArgs, Proto};
use std::any::Any;
use std::sync::Arc;

/// The visits that a worker makes itself, which take 10 to 30 ms.
const WORKER_VISITS: usize = 500_000;

/// The functions of a command that evaluates many paths, or one in many documents.
#[derive(Clone, Copy)]
pub(crate) struct Paths {
    /// False if the request has only plain lookups.
    pub(crate) may_search: fn(Args) -> bool,
    /// The part of the command that needs no locks.
    pub(crate) evaluate: fn(&Input) -> Outcome,
}

/// The document of a key, or an error if that has another type.
pub(crate) type Lookup<'a> = &'a dyn Fn(&[u8]) -> Result<Option<&'a Json>, CmdError>;

/// What an evaluation works on.
pub(crate) struct Input<'a> {
    pub(crate) args: Args<'a>,
    pub(crate) proto: Proto,
    pub(crate) documents: Lookup<'a>,
    /// A limit besides that of the request's budget.
    pub(crate) max_visits: usize,
}

/// The result of an evaluation, of a type that only its command knows.
pub(crate) type Outcome = Result<Box<dyn Any + Send>, CmdError>;

/// A request and its documents at one instant.
pub(in crate::engine::run) struct Snapshot {
    args: OwnedArgs,
    proto: Proto,
    paths: Paths,
    documents: HashMap<Vec<u8>, Result<Option<Json>, CmdError>>,
    lease_epoch: u64,
    _memory: Permit,
    /// No key is to be evicted for the clones.
    _aside: Mutex<Aside>,
}

/// The work for one request.
pub(in crate::engine::run) enum Evaluating {
    /// The thread starts only at the next call. Routing may drop a read that is not answered at once, and start it
    /// again.
    Planned(Arc<Snapshot>),
    Running(Arc<Snapshot>, Job<Outcome>),
    Over(Arc<Snapshot>, Option<Outcome>),
    /// The command is running, and may take this.
    Due(Option<Outcome>),
}

/// Whether a request has paths that may take long.
#[inline]
pub(in crate::engine) fn applies(command: &Command, args: Args) -> bool {
    command.inspect.paths.is_some_and(|paths| (paths.may_search)(args))
}

/// Takes what has been evaluated for the running command of `client`.
pub(crate) fn take<T: Any>(client: &mut Client) -> Result<Option<T>, CmdError> {
    let Some(Evaluating::Due(outcome)) = begun(client) else { return Ok(None) };
    Ok(outcome.take().transpose()?.map(|result| *result.downcast().expect("its command has made it")))
}

fn begun(client: &mut Client) -> Option<&mut Evaluating> {
    let Ahead::Evaluating(evaluating) = client.request.progress.as_mut()?.ahead.as_mut()? else {
        return None;
    };
    Some(evaluating)
}

/// Begins or ends the work, under the request's locks; returns whether the command can run.
pub(super) fn prepare(
    context: &mut RequestContext,
    keys: &Keys,
    command: &Command,
    paths: Paths,
    args: Args,
) -> bool {
    // A client that caches what it reads would never hear of a write since the snapshot.
    let needs_latest = command.may_change() || context.client.tracking.is_some();
    let next = match begun(context.client) {
        Some(Evaluating::Over(snapshot, outcome)) => {
            // After a gap in the lease, the snapshot may have writes that a failover has undone.
            let may_be_older = !needs_latest && snapshot.lease_epoch == keys.state().cluster.lease_epoch();
            Evaluating::Due(if may_be_older || snapshot.is_current(keys) { outcome.take() } else { None })
        }
        // These have run before, and get other limits.
        _ if keys.is_replaying() || keys.is_importing() => return true,
        _ => Evaluating::begin(keys, command, paths, args, context.out.proto),
    };
    let is_due = matches!(next, Evaluating::Due(_));
    context.client.request.progress.get_or_insert_default().ahead = Some(Ahead::Evaluating(next));
    is_due
}

impl Evaluating {
    fn begin(keys: &Keys, command: &Command, paths: Paths, args: Args, proto: Proto) -> Evaluating {
        let input = Input { args, proto, documents: &|key| keys.peek_as(key), max_visits: WORKER_VISITS };
        match (paths.evaluate)(&input) {
            Err(error) if error == PATH_TOO_COSTLY => match Snapshot::take(keys, command, paths, &input) {
                Some(snapshot) => Evaluating::Planned(Arc::new(snapshot)),
                None => Evaluating::Due(None),
            },
            outcome => Evaluating::Due(Some(outcome)),
        }
    }

    /// Goes on; `None` once the command can run.
    pub(super) fn step(&mut self) -> Option<Pause> {
        match self {
            Evaluating::Planned(snapshot) => {
                let own = Arc::clone(snapshot);
                *self =
                    Evaluating::Running(Arc::clone(snapshot), Job::start("paths", move || own.evaluate()));
                self.step()
            }
            Evaluating::Running(snapshot, job) => {
                let outcome = match job.result() {
                    Ok(outcome) => outcome,
                    Err(ticket) => return Some(Pause::Wait(ticket)),
                };
                *self = Evaluating::Over(Arc::clone(snapshot), outcome);
                None
            }
            Evaluating::Over(..) | Evaluating::Due(_) => None,
        }
    }
}

impl Snapshot {
    /// `None` for lack of memory.
    fn take(keys: &Keys, command: &Command, paths: Paths, input: &Input) -> Option<Snapshot> {
        let args = input.args;
        let mut found = HashMap::new();
        spec::visit(command, args, &mut |at, _| _ = found.insert(&args[at], (input.documents)(&args[at])));
        // Clones share most of their memory, but only until their keys are written.
        let weight: usize = found.values().flatten().flatten().map(|document| document.weight()).sum();
        let memory = Permit::within_budget(weight + 2 * args.extent())?;
        let aside = Aside::default();
        aside.set(found.values().flatten().flatten().map(|document| document.clone_bytes()).sum());
        let clones = found.into_iter().map(|(key, document)| (key.to_vec(), document.map(|it| it.cloned())));
        Some(Snapshot {
            args: args.into(),
            proto: input.proto,
            paths,
            documents: clones.collect(),
            lease_epoch: keys.state().cluster.lease_epoch(),
            _memory: memory,
            _aside: Mutex::new(aside),
        })
    }

    fn evaluate(&self) -> Outcome {
        let documents: Lookup = &|key| match self.documents.get(key) {
            Some(Ok(document)) => Ok(document.as_ref()),
            Some(Err(error)) => Err(error.clone()),
            None => Ok(None),
        };
        (self.paths.evaluate)(&Input {
            args: self.args.as_args(),
            proto: self.proto,
            documents,
            max_visits: usize::MAX,
        })
    }

    fn is_current(&self, keys: &Keys) -> bool {
        self.documents.iter().all(|(key, then)| match (then, keys.peek_as::<Json>(key)) {
            (Ok(Some(then)), Ok(Some(now))) => then.is_clone_of(now),
            (Ok(None), Ok(None)) | (Err(_), Err(_)) => true,
            _ => false,
        })
    }
}
