//! What DBSIZE, KEYS, RANDOMKEY and SCAN add in warm mode: the keys that only the upstream servers have (`state/warm/listing.rs`).
//!
//! SCAN lists those first, as a key may be fetched at any time. Each primary in turn walks the servers for its own partitions.
//! The cursor then has that node's first partition, a bookmark, and upper bits that no cursor of the node's own keys has. These
//! bits change with the primaries, and the scan begins again, as it might otherwise miss a partition that has moved.

use crate::engine::client::Client;
use crate::engine::error::CmdError;
use crate::engine::scan::{self, Stage};
use crate::engine::table::command::Cx;
use crate::engine::table::needs::partitions;
use crate::ordered::VecSet;
use crate::state::State;
use crate::state::keyspace::evict;
use crate::state::keyspace::partition::Partition;
use crate::state::warm::listing::{Extent, Listing, Names, Query};
use hashbrown::HashSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The query for the keys of this node's partitions; `None` outside warm mode.
pub(super) fn query(state: &State, db: usize, extent: Extent, pattern: Option<&[u8]>) -> Option<Query> {
    state.is_warming(db).then(|| {
        let searched = partitions(&state.keyspace.sharding(), db, pattern);
        let partitions = searched.filter(|partition| state.cluster.leads(*partition)).collect();
        Query { db, extent, pattern: pattern.map(Box::from), partitions }
    })
}

/// The keys that the servers have listed for a command.
#[derive(Default)]
pub(super) struct Listed(Option<(Arc<Listing>, Names)>);

impl Listed {
    /// A plain request has waited for its listing. Within a transaction or script, the thread blocks.
    pub(super) fn of(cx: &mut Cx, query: Option<Query>) -> Result<Listed, CmdError> {
        let Some(query) = query.filter(|query| !query.partitions.is_empty()) else {
            return Ok(Listed::default());
        };
        let timeout = cx.state.upstreams.of(query.db).map(|it| it.settings.timeout * 2).unwrap_or_default();
        let listing = cx.client.request.fetches.take_listing(&cx.state.warm, query);
        let names = listing.take(timeout).map_err(CmdError::new)?;
        Ok(Listed(Some((listing, names))))
    }

    /// The keys of the `partition` with this `number` that it lacks, and would fetch.
    pub(super) fn missing_in(&self, number: u8, partition: &Partition) -> HashSet<&[u8]> {
        self.select(number, partition, false)
    }

    /// [`Listed::missing_in`], perhaps `with_present` keys.
    fn select(&self, number: u8, partition: &Partition, with_present: bool) -> HashSet<&[u8]> {
        let Some((listing, names)) = &self.0 else { return HashSet::new() };
        let db = listing.query.db;
        let selected = names.keys.get(&number).into_iter().flatten().filter(|(key, source)| {
            partition.would_fetch(db, key, &names.sources[*source]) && !listing.is_removed(key)
                || with_present && partition.has_live(db, key)
        });
        selected.map(|(key, _)| &**key).collect()
    }
}

/// One call of SCAN among the keys of the servers.
pub(super) struct Step {
    db: usize,
    /// The upper bits of the cursors.
    mark: u64,
    range: RangeInclusive<u8>,
    /// The first partition of the node whose turn it is.
    partition: u8,
    bookmark: u32,
    /// Whether the scan covers only this node.
    is_alone: bool,
}

impl Step {
    /// `None` outside warm mode, or if the `cursor` is past the servers' keys.
    pub(super) fn at(state: &State, client: &Client, cursor: u64, pattern: Option<&[u8]>) -> Option<Step> {
        let db = Some(client.db).filter(|db| state.is_warming(*db))?;
        let (moves, upper) = (state.keyspace.moves(db), cursor & !scan::POSITION);
        let is_for_share = super::database::is_for_share(client);
        let range = partitions(&state.keyspace.sharding(), db, pattern);
        let mark_of = |stage| scan::stage_mark(state, db, stage);
        let (mark, is_past) = if is_for_share {
            (mark_of(Stage::ShareUpstream), upper == mark_of(Stage::Share))
        } else {
            let is_valid =
                !scan::is_outdated(cursor, scan::mark(moves)) || scan::is_private(state, db, cursor);
            (mark_of(Stage::Upstream), cursor != 0 && is_valid)
        };
        let resumed = scan::partition_at(cursor).filter(|at| upper == mark && range.contains(at));
        let (partition, bookmark) = resumed.map_or((*range.start(), 0), |at| (at, cursor as u32));
        let is_alone = is_for_share || !state.cluster.is_on();
        (!is_past).then_some(Step { db, mark, range, partition, bookmark, is_alone })
    }

    /// What this node has to ask the servers; `None` if it is another node's turn.
    pub(super) fn query(
        &self,
        state: &State,
        options: &scan::Options,
        type_name: Option<&[u8]>,
    ) -> Option<Query> {
        let (bookmark, count, type_name) = (self.bookmark, options.count, type_name.map(Box::from));
        query(state, self.db, Extent::Page { bookmark, count, type_name }, options.pattern())
            .filter(|_| self.is_alone || state.cluster.leads(self.partition))
    }

    /// Passes the keys of one page to `found`, and returns the next cursor. `None` if this call can go on with the node's own keys.
    pub(super) fn take(
        &self,
        cx: &mut Cx,
        query: Option<Query>,
        found: impl FnMut(&[u8]),
    ) -> Result<Option<u64>, CmdError> {
        let cursor =
            |partition: u8, bookmark: u32| self.mark | u64::from(partition) << 32 | u64::from(bookmark);
        let again = Ok(Some(cursor(self.partition, self.bookmark)));
        if query.is_none() {
            return again;
        }
        let listed = Listed::of(cx, query)?;
        // A key that is here now may be evicted before the scan reaches its partition, and still exists then.
        let with_present =
            evict::evicts_in(cx.state, self.db) && evict::Scope::of(cx.state, self.db).limit(cx.state) != 0;
        let (mut keys, mut bookmark) = (Vec::new(), 0);
        if let Some((_, names)) = &listed.0 {
            bookmark = names.bookmark;
            for &number in names.keys.keys() {
                let selected = cx.keys.with_partition(number, |partition| {
                    partition.is_led().then(|| listed.select(number, partition, with_present))
                });
                let Some(selected) = selected else {
                    cx.client.refuse();
                    return again;
                };
                keys.extend(selected);
            }
        }
        keys.into_iter().for_each(found);
        Ok(match bookmark {
            1.. => Some(cursor(self.partition, bookmark)),
            0 if self.is_alone => None,
            0 => Some(self.next_node(cx.state).map_or_else(|| self.own_keys(cx.state), |at| cursor(at, 0))),
        })
    }

    /// The first partition of the next primary.
    fn next_node(&self, state: &State) -> Option<u8> {
        let (map, mut seen) = (state.cluster.local_map(), VecSet::default());
        self.range.clone().find(|at| seen.insert(map.primary(*at)) && *at > self.partition)
    }

    /// The cursor at which the keys of the nodes begin. It is never 0.
    pub(super) fn own_keys(&self, state: &State) -> u64 {
        let mark = scan::mark(state.keyspace.moves(self.db));
        (if mark == 0 { scan::RESTARTED } else { mark }) | u64::from(*self.range.start()) << 32
    }
}
