//! Prepares the target for the keys: its sharding, named caches, function libraries and search indexes, and room
//! for what has fitted before.

use super::say;
use super::selection::Share;
use super::target::Target;
use crate::client::shown;
use crate::config::allowance::{self, Allowance};
use crate::config::cache::{Cache, Caches};
use crate::config::{id, passwords};
use crate::import::eviction::{self, Evictable};
use crate::ordered::ColdSort;
use crate::persistence::outline::Outline;
use crate::text::error_code::ErrorCode;
use shoal_protocol::resp::Reply;

const QUERY_BUFFER_LIMIT: &str = "client-query-buffer-limit";
/// What a request takes besides its key and value, at most: the names of the keys come twice, and other requests wait.
const REQUEST_SLACK_BYTES: usize = 4 << 20;

/// What has to be put right once the keys are written.
#[derive(Default)]
pub(super) struct Loans {
    /// The caches that have been given an allowance by estimate.
    caches: Vec<Cache>,
    /// The limit of requests before it was raised.
    query_limit: Option<usize>,
}

/// Fails unless the target is a Shoal that has the databases of the `shares`.
pub(super) async fn check(target: &mut Target, shares: &[Share]) -> Result<(), String> {
    let known = target.call(&[b"COMMAND", b"INFO", b"ITEM.RESTORE"]).await?;
    if matches!(&known, Reply::Array(rows) if !matches!(rows[..], [Reply::Array(_)])) {
        return Err("the target lacks ITEM.RESTORE: it is not Shoal, or must be upgraded first".into());
    }
    let used = shares.iter().flat_map(Share::memory).filter(|(_, bytes)| *bytes > 0);
    match (used.map(|(db, _)| db).max(), target.number(id::DATABASES.name()).await?) {
        (Some(db), Some(databases)) if db >= databases => {
            Err(format!("there are keys in database {db}, but `databases` is only {databases} at the target"))
        }
        _ => Ok(()),
    }
}

/// Fails if the target would evict keys of the `shares` that their source would have kept, unless it allows that.
pub(super) async fn check_eviction(target: &mut Target, shares: &[Share]) -> Result<(), String> {
    if target.directive(id::IMPORT_ALLOW_EVICTION.name()).await?.is_some_and(|value| value == "yes") {
        return Ok(());
    }
    let usual = target.policy().await?;
    let own = Caches::parse(&target.directive(id::CACHE.name()).await?.unwrap_or_default())?;
    for share in shares {
        for (db, _) in share.memory().filter(|(_, bytes)| *bytes > 0) {
            let saved = share.file.caches.iter().find(|cache| cache.db == db);
            // A cache that the target lacks will be defined as in the file.
            let defined = own.iter().find(|cache| cache.db == db);
            let policy = defined.or(saved).and_then(|cache| cache.policy).unwrap_or(&usual);
            let former = saved.and_then(|cache| cache.policy).unwrap_or(&share.file.policy);
            if Evictable::under(policy) > Evictable::under(former) {
                let name = defined.map(|cache| cache.name.as_str());
                return Err(format!("{} or --allow-eviction", eviction::refusal(db, name, policy)));
            }
        }
    }
    Ok(())
}

/// Gives the target the settings and libraries of the `shares`, as far as it has none of its own.
pub(super) async fn apply(target: &mut Target, shares: &[Share], keeps_existing: bool) -> Result<(), String> {
    for file in shares.iter().filter(|share| share.has_settings).map(|share| &share.file) {
        if let Some(sharded) = &file.sharded {
            apply_sharded(target, sharded).await?;
        }
        for cache in file.caches.iter() {
            apply_cache(target, cache).await?;
        }
        for source in &file.libraries {
            apply_library(target, source, keeps_existing).await?;
        }
    }
    check_passwords(target, shares).await?;
    apply_indexes(target, shares).await
}

/// Adds the indexes and aliases whose names are free. An application at the target may rely on the others as they are.
async fn apply_indexes(target: &mut Target, shares: &[Share]) -> Result<(), String> {
    let mut files = Vec::from_iter(shares.iter().filter(|share| share.has_settings).map(|share| &share.file));
    files.cold_sort_by_key(|file| file.made_s);
    let saved = files.iter().flat_map(|file| &file.indexes).cloned().collect();
    for (db, step) in Outline::default().steps_to(&saved) {
        let step = step.as_args();
        let kind = if &step[0] == b"FT.CREATE" { "index" } else { "alias" };
        let what = format!("the {kind} \"{}\" of database {db}", shown(&step[1]));
        match &target.run(db, &[&step[1]], |client, _| client.queue(step)).await?[0] {
            Reply::Error(text) if ErrorCode::of(text) == ErrorCode::IndexNameTaken => {
                say(&format!("{what} is kept as the target has it"))
            }
            Reply::Error(text) => return Err(format!("{what} cannot be created: {}", shown(text))),
            Reply::Null => {
                return Err(format!("{what} cannot be created: `databases` is too low at the target"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Fails if keys are to go into a cache that lacks the password of its servers, which each write would need.
async fn check_passwords(target: &mut Target, shares: &[Share]) -> Result<(), String> {
    let mut saved = shares.iter().flat_map(|share| share.file.caches.iter());
    if saved.all(|cache| passwords::advice_on(cache).is_none()) {
        return Ok(());
    }
    for cache in caches(target).await?.iter() {
        let Some(advice) = passwords::advice_on(cache) else { continue };
        if shares.iter().flat_map(Share::memory).any(|(db, bytes)| db == cache.db && bytes > 0) {
            return Err(format!(
                "{advice}. To do without them, give it upstream=none upstream-auth=default \
                 upstream-sentinel-auth=default. Then restore again"
            ));
        }
        say(&advice);
    }
    Ok(())
}

async fn apply_sharded(target: &mut Target, saved: &str) -> Result<(), String> {
    let (name, default) = (id::SHARDED.name(), id::SHARDED.row().default);
    let own = target.directive(name).await?.unwrap_or_else(|| default.into());
    if own == saved {
        return Ok(());
    }
    let refusal = if own == default {
        target.change(&[b"CONFIG", b"SET", name.as_bytes(), saved.as_bytes()]).await?
    } else {
        Some("the target sets it".into())
    };
    say(&match refusal {
        None => format!("{name} is now {saved:?}, as in the file"),
        Some(why) => format!("{name} is kept as {own:?}, although the file has {saved:?}: {why}"),
    });
    Ok(())
}

async fn apply_cache(target: &mut Target, saved: &Cache) -> Result<(), String> {
    let (all, Cache { name, db, .. }) = (caches(target).await?, saved);
    match all.iter().find(|own| own.name == *name).or(all.iter().find(|own| own.db == *db)) {
        Some(own) if own.db != *db => {
            return Err(format!(
                "cache '{name}' has database {db} in the file and {} at the target: CACHE DROP it there",
                own.db
            ));
        }
        Some(own)
            if own == saved || passwords::hide(id::CACHE.name(), &own.to_string()) == saved.to_string() => {}
        Some(own) => say(&format!(
            "cache '{}' is kept as the target defines it; the file has '{name}' with other settings",
            own.name
        )),
        None => {
            let words = saved.to_string();
            let request: Vec<&[u8]> =
                ["CACHE", "SET"].into_iter().chain(words.split(' ')).map(str::as_bytes).collect();
            if let Some(why) = target.change(&request).await? {
                return Err(format!(
                    "cache '{name}' cannot be defined as in the file: {why}. Define it at the target with CACHE SET {name} db={db}"
                ));
            }
            say(&format!("cache '{name}' is defined as in the file"));
        }
    }
    Ok(())
}

async fn apply_library(target: &mut Target, source: &[u8], keeps_existing: bool) -> Result<(), String> {
    let head = shown(source.split(|byte| *byte == b'\n').next().unwrap_or_default());
    let refusal = if keeps_existing {
        target.change(&[b"FUNCTION", b"LOAD", source]).await?
    } else {
        target.change(&[b"FUNCTION", b"LOAD", b"REPLACE", source]).await?
    };
    match refusal {
        None => {}
        Some(why) if keeps_existing && is_library_taken(&why) => {
            say(&format!("the library \"{head}\" is kept as the target has it"));
        }
        Some(why) => return Err(format!("the library \"{head}\" cannot be loaded: {why}")),
    }
    Ok(())
}

async fn caches(target: &mut Target) -> Result<Caches, String> {
    let value = target.directive(id::CACHE.name()).await?;
    Caches::parse(&value.ok_or("the files have named caches, and the target refuses CONFIG GET cache")?)
}

impl Loans {
    /// Makes room for the longest value of the `shares`, and for the caches whose quota at the target is at least the one
    /// that their keys have fitted.
    pub(super) async fn take(&mut self, target: &mut Target, shares: &[Share]) -> Result<(), String> {
        let longest = shares.iter().map(|share| share.file.longest).max().unwrap_or(0);
        let needed = longest.saturating_mul(2).saturating_add(REQUEST_SLACK_BYTES);
        if let Some(limit) = target.number(QUERY_BUFFER_LIMIT).await?.filter(|limit| *limit / 2 < longest) {
            self.query_limit = Some(limit);
            set(target, QUERY_BUFFER_LIMIT, &needed.to_string()).await?;
        }
        let saved =
            || shares.iter().filter(|share| share.has_settings).flat_map(|share| share.file.caches.iter());
        if saved().all(|cache| cache.max_bytes == 0) {
            return Ok(());
        }
        for own in caches(target).await?.iter() {
            if saved().any(|saved| saved.db == own.db && (1..=own.max_bytes).contains(&saved.max_bytes)) {
                let of_cache = shares.iter().flat_map(Share::memory).filter(|(db, _)| *db == own.db);
                // One node may get all keys. No cluster grows so far that this ends before it is settled.
                let loan = Allowance::needed(own, of_cache.map(|(_, bytes)| bytes).sum(), 1, 1);
                if let Some(loan) = loan.map(|loan| loan.until(u32::MAX as usize)) {
                    self.caches.push(own.clone());
                    allow(target, own, Some(loan)).await?;
                }
            }
        }
        Ok(())
    }

    /// Gives back what is no longer needed.
    pub(super) async fn settle(self, target: &mut Target) -> Result<(), String> {
        if let Some(limit) = self.query_limit {
            set(target, QUERY_BUFFER_LIMIT, &limit.to_string()).await?;
        }
        for cache in &self.caches {
            let (name, bytes) = (&cache.name, memory(target, cache).await?);
            let (nodes, copies) =
                (target.evictions().await?.len().max(1), target.number(id::COPIES.name()).await?);
            let needed = Allowance::needed(cache, bytes, nodes, copies.unwrap_or(1))
                .filter(|needed| needed.nodes > nodes);
            if let Some(Allowance { nodes, .. }) = needed {
                say(&format!(
                    "cache '{name}' takes {bytes} bytes on a node, and its quota is {}. It keeps its keys: the quota applies \
                     again once there are {nodes} nodes (cache-allowance)",
                    cache.max_bytes
                ));
            }
            allow(target, cache, needed).await?;
        }
        Ok(())
    }
}

/// The memory of `cache` on the node that has the most.
async fn memory(target: &mut Target, cache: &Cache) -> Result<usize, String> {
    let reply = target.call(&[b"CACHE", b"INFO", cache.name.as_bytes()]).await?;
    let pairs = if let Reply::Array(pairs) = &reply { &pairs[..] } else { &[] };
    let found = pairs.chunks(2).find_map(|pair| match pair {
        [Reply::Bulk(name), Reply::Int(bytes)] if name == b"memory" => usize::try_from(*bytes).ok(),
        _ => None,
    });
    found.ok_or_else(|| format!("the target does not answer CACHE INFO {}", cache.name))
}

/// Replaces the allowance of `cache`.
async fn allow(target: &mut Target, cache: &Cache, allowance: Option<Allowance>) -> Result<(), String> {
    let name = id::CACHE_ALLOWANCE.name();
    let mut all = allowance::parse(&target.directive(name).await?.unwrap_or_default());
    all.retain(|other| other.name != cache.name);
    all.extend(allowance);
    set(target, name, &allowance::print(&all)).await
}

async fn set(target: &mut Target, name: &str, value: &str) -> Result<(), String> {
    let refusal = target.change(&[b"CONFIG", b"SET", name.as_bytes(), value.as_bytes()]).await?;
    refusal.map_or(Ok(()), |why| {
        Err(format!("{name} must be {value:?} at the target, which refuses that: {why}"))
    })
}

/// Whether this refusal of FUNCTION LOAD means that the target has a library of that name. It has no code of its own.
fn is_library_taken(refusal: &str) -> bool {
    refusal.starts_with("ERR Library") && refusal.ends_with("already exists")
}
