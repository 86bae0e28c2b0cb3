//! One node's share of a request on an index: how it reaches the index in each partition, and how its answer travels.
//!
//! An answer is an array of small *pieces*, so that it can be written and read in slices. Each has the fingerprint of the schema that
//! the node has used, and some of what it has found. Definitions reach the nodes one after the other, so the client's node checks that
//! all have used its own, and otherwise asks again. It also finds the errors of a request by itself.

use crate::engine::admit::permission::KeyFilter;
use crate::engine::error::CmdError;
use crate::engine::keys::Keys;
use crate::engine::place::merge;
use crate::engine::place::rounds::Site;
use crate::engine::run::walk::{Request, Walk};
use crate::state::keyspace::evict::Scope;
use crate::state::search::Definitions;
use crate::store::budget::Budget;
use crate::store::db::{Behind, Db};
use crate::store::index::Index;
use crate::store::index::schema::Schema;
use crate::store::index::words::shown;
use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_protocol::resp::{Output, Proto};
use std::sync::Arc;

const NO_PERMISSION: CmdError =
    CmdError::new("NOPERM User does not have the required permissions to query the index");
const NO_MEMORY: CmdError = CmdError::new(
    "OOM the index is incomplete, as a node has no memory left to build it: raise maxmemory or the quota, delete keys, or drop it",
);
const UNREADABLE: CmdError = CmdError::new("ERR the reply of another node cannot be understood");

/// What a command does with the index in each partition.
pub(super) trait Work: Send + 'static {
    type Found: Serialize;

    /// Goes on in a partition; returns whether it is done there.
    fn step(&mut self, place: &mut Place, budget: &mut Budget) -> Result<bool, CmdError>;

    /// The number of pieces that it has left, and about their bytes.
    fn size(&self) -> (usize, usize) {
        (1, 0)
    }

    /// Takes a piece of what it has found. After the last, it is as at its beginning.
    fn take(&mut self) -> Self::Found;
}

/// The index in one partition.
pub(super) struct Place<'p, 's> {
    pub(super) keys: &'p mut Keys<'s>,
    pub(super) filter: &'p KeyFilter<'p>,
    pub(super) partition: u8,
    pub(super) schema: &'p Arc<Schema>,
    definitions: &'p Definitions,
}

impl Place<'_, '_> {
    /// Goes on making the index exact, and has `look` see it, unless it is empty, and what it still lacks. `None` if the partition
    /// has no keys.
    pub(super) fn look<R>(
        &mut self,
        budget: &mut Budget,
        look: impl FnOnce(&Db, Option<&Index>, Result<(), Behind>, &mut Budget) -> R,
    ) -> Option<R> {
        let (state, number, due_ms, mut seen) = (self.keys.state(), self.keys.db, self.keys.due_ms, None);
        self.keys.visit(self.partition, |partition| {
            if !partition.dbs[number].is_empty() {
                let db = &mut partition.dbs[number];
                state.lazyfree.add_indexes(db.follow_schemas(self.definitions.of(number), budget));
                let room = Scope::of(state, number).room_for_indexes(state);
                let updated = db.update_index(self.schema, due_ms, room, budget);
                seen = Some(look(db, db.search_index(self.schema), updated, budget));
            }
        });
        seen
    }

    /// Has `read` go on in the index once that is exact. Both return whether the partition is done.
    pub(super) fn read(
        &mut self,
        budget: &mut Budget,
        read: impl FnOnce(&Db, &Index, &mut Budget) -> Result<bool, CmdError>,
    ) -> Result<bool, CmdError> {
        let is_done = self.look(budget, |db, index, updated, budget| match (updated, index) {
            (Ok(()), None) => Ok(true),
            // A large document that keeps changing would use up every slice.
            (Ok(()), Some(index)) if budget.is_spent() => read(db, index, &mut Budget::slice()),
            (Ok(()), Some(index)) => read(db, index, budget),
            (Err(Behind::Budget), _) => Ok(false),
            (Err(Behind::Memory), _) => Err(NO_MEMORY),
        });
        is_done.unwrap_or(Ok(true))
    }
}

struct Share<W> {
    definitions: Arc<Definitions>,
    /// `None` if the request makes no sense under this node's definitions.
    work: Option<(Arc<Schema>, W)>,
    answer: Output,
}

impl<W: Work> Share<W> {
    fn size(&self) -> (usize, usize) {
        self.work.as_ref().map_or((1, 0), |(_, work)| work.size())
    }

    fn take(&mut self) -> Option<(u64, W::Found)> {
        self.work.as_mut().map(|(schema, work)| (schema.fingerprint, work.take()))
    }
}

/// Begins the work that `plan` makes for the index or alias `name`.
pub(super) fn begin<W: Work>(
    request: &Request,
    name: &[u8],
    plan: impl FnOnce(&Arc<Schema>) -> Result<Option<W>, CmdError>,
) -> Result<Box<dyn Walk>, CmdError> {
    let definitions = request.state.search.now();
    let schema = definitions.find(request.db, name);
    schema.map_or(Ok(()), |schema| check_permission(request, schema))?;
    let work = schema.cloned().zip(schema.map_or(Ok(None), plan)?);
    Ok(Box::new(Share { definitions, work, answer: Output::default() }))
}

/// As in Redis, a user needs a right to all keys that an index may cover. A pattern that matches a prefix, and also
/// what no sensible one names behind it, ends with a star and so matches them all.
pub(super) fn check_permission(request: &Request, schema: &Schema) -> Result<(), CmdError> {
    /// Longer than any row of question marks that people write.
    const ODD_END: &[u8] = &[0xfe; 100];
    // As in Redis, `*` does not match the empty key, which is the prefix of an index on all keys.
    if request.filter.allows_all() {
        return Ok(());
    }
    let allows_all = |prefix: &Vec<u8>| {
        request.filter.allows(prefix) && request.filter.allows(&[prefix, ODD_END].concat())
    };
    if schema.prefixes.iter().all(allows_all) { Ok(()) } else { Err(NO_PERMISSION) }
}

impl<W: Work> Walk for Share<W> {
    fn step(
        &mut self,
        keys: &mut Keys,
        request: &Request,
        partition: u8,
        budget: &mut Budget,
    ) -> Result<bool, CmdError> {
        if request.state.search.version() != self.definitions.version {
            self.definitions = request.state.search.now();
            let is_present = |schema: &Arc<Schema>| {
                self.definitions.index(request.db, &schema.name).is_some_and(|now| Arc::ptr_eq(now, schema))
            };
            self.work.take_if(|(schema, _)| !is_present(schema));
        }
        let Some((schema, work)) = &mut self.work else { return Ok(true) };
        work.step(
            &mut Place { keys, filter: &request.filter, partition, schema, definitions: &self.definitions },
            budget,
        )
    }

    fn restart(&mut self) {
        (0..self.size().0).for_each(|_| drop(self.take()));
    }

    fn finish(&mut self, budget: &mut Budget) -> bool {
        let (mut left, bytes) = self.size();
        if self.answer.is_empty() {
            self.answer = Output::with_capacity(Proto::Resp2, bytes);
            self.answer.array(left);
        }
        while left > 0 && !budget.is_spent() {
            let piece = crate::memory::aside(|| postcard::to_vec(&self.take())).expect("plain data");
            self.answer.bulk(&piece);
            budget.spend(cost_ns(&piece));
            left -= 1;
        }
        left == 0
    }

    fn answer(&mut self, out: &mut Output) {
        // Its memory is not needed while the request is concluded.
        self.work = None;
        out.append(&mut self.answer);
    }
}

/// The index or alias `name` at the client's node.
pub(super) fn schema(site: &Site, name: &[u8]) -> Result<Arc<Schema>, CmdError> {
    crate::command::server::shared_settings::must_be_readable(site.state)?;
    site.definitions
        .find(site.db, name)
        .cloned()
        .ok_or_else(|| CmdError::with(format!("SEARCH_INDEX_NOT_FOUND Index not found: {}", shown(name))))
}

/// The time that it takes to write or read a piece.
fn cost_ns(piece: &[u8]) -> usize {
    10_000 + 2 * piece.len()
}

/// A position in the nodes' merged answer.
pub(super) struct Pieces {
    pub(super) left: usize,
    at: usize,
    fingerprint: u64,
}

impl Pieces {
    pub(super) fn of(schema: &Schema, answer: &[u8]) -> Result<Pieces, CmdError> {
        let Some((Some(left), at)) = merge::line(answer) else { return Err(UNREADABLE) };
        Ok(Pieces { left, at, fingerprint: schema.fingerprint })
    }

    /// Reads the next piece of the `answer`; `None` if its node has used another schema.
    pub(super) fn read<T: DeserializeOwned>(
        &mut self,
        answer: &[u8],
        budget: &mut Budget,
    ) -> Result<Option<T>, CmdError> {
        let rest = &answer[self.at..];
        let Ok(Some((RangeFrame::BulkString((start, end)), len))) = decode_range(rest) else {
            return Err(UNREADABLE);
        };
        (self.left, self.at) = (self.left - 1, self.at + len);
        budget.spend(cost_ns(&rest[start..end]));
        let found: Option<(u64, T)> = postcard::from_bytes(&rest[start..end]).map_err(|_| UNREADABLE)?;
        Ok(found.filter(|(fingerprint, _)| *fingerprint == self.fingerprint).map(|(_, found)| found))
    }
}

/// All pieces of a small `answer`; `None` unless all nodes have used this `schema`.
pub(super) fn found<T: DeserializeOwned>(schema: &Schema, answer: &[u8]) -> Result<Option<Vec<T>>, CmdError> {
    let mut pieces = Pieces::of(schema, answer)?;
    (0..pieces.left).map(|_| pieces.read(answer, &mut Budget::slice())).collect()
}
