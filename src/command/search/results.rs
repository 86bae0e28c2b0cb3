//! The half of FT.SEARCH at the client's node: it picks the page from what the nodes have found, and writes the reply.

use super::find::Found;
use super::hit::{Hit, Named};
use super::request::{AFTER, Search};
use super::share;
use crate::engine::error::CmdError;
use crate::engine::place::rounds::{Round, Site};
use crate::memory;
use hashbrown::HashSet;
use shoal_protocol::resp::{Args, Output, Proto};

/// FT.SEARCH index query [option ...]
pub(super) fn ft_search(site: &mut Site, args: Args, answer: &[u8]) -> Result<Round, CmdError> {
    let schema = share::schema(site, &args[1])?;
    let search = Search::parse(&schema, args).map_err(CmdError::with)?;
    let aside = memory::Aside::default();
    aside.set(answer.len());
    let Some(found) = share::found::<Found>(&schema, answer)? else { return Ok(Round::Again) };
    let most = search.query.nearest.as_ref().map_or(usize::MAX, |(count, _)| *count);
    let total = found.iter().map(|found| found.total).sum::<usize>().min(most);
    let mut hits = Vec::from_iter(found.iter().flat_map(|found| &found.hits));
    if search.seeks_page() && hits.len() >= search.offset {
        let (_, last, _) = hits.select_nth_unstable(search.offset - 1);
        return Ok(Round::Next(args.iter().chain([AFTER.as_bytes(), &last.rank]).collect()));
    }
    hits.sort_unstable();
    // A key that is deleted and stored again during the search may be found twice.
    let mut seen = HashSet::with_capacity(hits.len());
    hits.retain(|hit| seen.insert(&hit.key));
    hits.truncate(search.needed());
    hits.sort_by_key(|hit| &hit.second_rank);
    let page = &hits[search.offset.min(hits.len())..(search.offset + search.count).min(hits.len())];
    match site.out.proto {
        Proto::Resp2 => write_flat(site.out, &search, total, page),
        Proto::Resp3 => write_maps(site.out, &search, total, page),
    }
    Ok(Round::Last)
}

fn write_flat(out: &mut Output, search: &Search, total: usize, page: &[&Hit]) {
    out.array(1 + page.len() * parts(search));
    out.int(total as i64);
    page.iter().for_each(|hit| write_hit(out, search, hit, |_, _| {}));
}

fn write_maps(out: &mut Output, search: &Search, total: usize, page: &[&Hit]) {
    out.map(5);
    out.simple("attributes");
    out.array(0);
    out.simple("format");
    out.simple("STRING");
    out.simple("results");
    out.array(page.len());
    for hit in page {
        out.map(parts(search) + 1);
        write_hit(out, search, hit, |out, name| out.simple(name));
        out.simple("values");
        out.array(0);
    }
    out.simple("total_results");
    out.int(total as i64);
    out.simple("warning");
    out.array(0);
}

/// How many parts each result has.
fn parts(search: &Search) -> usize {
    1 + usize::from(search.has_sort_keys) + usize::from(search.content.is_some())
}

/// Writes the parts of a result, each after its `label`.
fn write_hit(out: &mut Output, search: &Search, hit: &Hit, label: fn(&mut Output, &str)) {
    let optional = |out: &mut Output, value: &Option<Vec<u8>>| match value {
        Some(value) => out.bulk(value),
        None => out.null(),
    };
    label(out, "id");
    out.bulk(&hit.key);
    if search.has_sort_keys {
        label(out, "sortkey");
        optional(out, &hit.sort_key);
    }
    if search.content.is_some() {
        label(out, "extra_attributes");
        out.map(hit.fields.len());
        for Named { name, value } in &hit.fields {
            out.bulk(name);
            optional(out, value);
        }
    }
}
