//! `shoal restore FILE... TARGET`: fills a running node or cluster from snapshots.
//!
//! Each file is read twice. The first time checks it ([`snapshot`]), and tells which of its keys are wanted ([`selection`]).
//! Then the target is prepared ([`settings`]), and gets the keys as from any client ([`transfer`]), so that routing, copies
//! and the log treat them like other writes.
//!
//! Invariant: the exit code is 0 only if the target has acknowledged every key, and shows no sign of having lost one since.

mod options;
mod selection;
mod settings;
mod snapshot;
mod target;
mod transfer;

use super::tool;
use crate::client::Endpoint;
use crate::os::Signal;
use crate::state::keyspace::partition::PARTITIONS;
use crate::state::skipped::Skipped;
use crate::state::unix_ms;
use options::Options;
use parking_lot::Mutex;
use selection::Share;
use settings::Loans;
use snapshot::Snapshot;
use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;
use target::Target;
use transfer::Tally;

const FAILED: u8 = 1;
/// How many connections write. They keep several workers of the target busy, and fill each other's pauses.
const CONNECTIONS: usize = 4;
/// How often all keys are sent at most, if connections keep being lost.
const MAX_PASSES: usize = 3;
/// How many missing partitions are named.
const MAX_NAMED: usize = 8;

/// Runs the command with the arguments after `restore`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    tool::run("restore", FAILED, tool::parse(args), restore)
}

/// A restore whose files have been checked.
struct Restore {
    options: Options,
    endpoint: Endpoint,
    skips_unknown: bool,
    /// The files from which keys are taken.
    shares: Vec<Arc<Share>>,
    skipped: Arc<Mutex<Skipped>>,
}

async fn restore(mut options: Options) -> Result<u8, String> {
    let (began, untouched) = (Instant::now(), |why| format!("{why}. No key has been written"));
    let endpoint = options.take_target()?;
    let mut target = Target::open(&endpoint).await?;
    let skips_unknown = match options.skips_unknown {
        Some(skips) => skips,
        None => target.directive("skip-unknown-types").await?.is_some_and(|value| value == "yes"),
    };
    let (shares, gap) = check(&options, skips_unknown).map_err(untouched)?;
    let unserved_indexes: usize = shares.iter().map(|share| share.file.unserved_indexes).sum();
    settings::check(&mut target, &shares).await.map_err(untouched)?;
    if !options.allows_eviction {
        settings::check_eviction(&mut target, &shares).await.map_err(untouched)?;
    }
    settings::apply(&mut target, &shares, options.keeps_existing).await.map_err(untouched)?;
    let (mut loans, mut tally) = (Loans::default(), Tally::default());
    let evicted_before = target.evictions().await?;
    let lent = loans.take(&mut target, &shares).await.map_err(untouched);
    let shares = shares.into_iter().filter(|share| !share.is_empty()).map(Arc::new).collect();
    let restore = Restore { options, endpoint, skips_unknown, shares, skipped: Arc::default() };
    let written = if lent.is_ok() { unless_interrupted(restore.write(&mut tally)).await } else { lent };
    let settled = loans.settle(&mut target).await;
    restore.report(&tally, began);
    if let (Err(_), Err(why)) = (&written, &settled) {
        say(&format!("settings that were changed for the restore are not put back: {why}"));
    }
    written.and(settled)?;
    // A node that has started since has evicted all that it counts.
    let evictions = target.evictions().await?.into_iter();
    let evicted: u64 = evictions
        .map(|(node, keys)| keys.saturating_sub(evicted_before.get(&node).copied().unwrap_or(0)))
        .sum();
    if evicted > 0 {
        return Err(format!(
            "the target has evicted {evicted} keys meanwhile. Raise maxmemory or the caches' quotas, or add nodes"
        ));
    }
    restore.count(&mut target, &tally).await?;
    let unserved = (unserved_indexes > 0 && !skips_unknown).then(|| {
        format!("all keys are restored, but not {unserved_indexes} of the search indexes. --skip-unknown-types accepts that")
    });
    gap.or(unserved).map_or(Ok(0), Err)
}

/// Does the `work` until SIGINT or SIGTERM, which must not end the process while settings of the target are raised.
async fn unless_interrupted(work: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let uncaught = |error| format!("cannot catch signals: {error}");
    let mut interrupt = Signal::interrupt().map_err(uncaught)?;
    let mut terminate = Signal::terminate().map_err(uncaught)?;
    tokio::select! {
        done = work => return done,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Err("it was interrupted, and only a part of the keys is restored".into())
}

/// Checks the files. Returns what is taken from them, and what they lack if that is allowed.
fn check(options: &Options, skips_unknown: bool) -> Result<(Vec<Share>, Option<String>), String> {
    let is_of_log = |path: &&_| {
        [".shoal.rdb", ".shoal.log"].iter().any(|end| Path::new(path).to_string_lossy().ends_with(end))
    };
    if let Some(path) = options.files.iter().find(is_of_log) {
        return Err(format!(
            "{:?} is only a part of an append-only log: start a node from that log",
            Path::new(path)
        ));
    }
    let mut files = options.files.iter().map(|path| Snapshot::open(path)).collect::<Result<Vec<_>, _>>()?;
    let bar = tool::progress_bar(files.iter().map(|file| file.bytes).sum()).with_message("checking ");
    files.iter_mut().try_for_each(|file| file.check(skips_unknown, &bar))?;
    drop(bar);
    for file in &mut files {
        file.warnings.iter().for_each(|warning| say(&format!("{}: {warning}", file.name)));
        file.modules.dedup();
        for module in &file.modules {
            say(&format!(
                "{} has settings or indexes of the module type {module}, which are left out",
                file.name
            ));
        }
    }
    let (shares, missing) = selection::select(files, options.keeps_existing)?;
    if shares.iter().any(|share| share.file.member.is_some()) {
        for share in shares.iter().filter(|share| share.file.member.is_none()) {
            let fate = if share.is_empty() {
                "is not used, as theirs have all partitions. To restore it, name it without them"
            } else {
                "stands in for the partitions that theirs lack"
            };
            say(&format!("{} is not a member's file, and {fate}", share.file.name));
        }
        if shares.iter().any(|share| share.has_settings && share.file.caches.unreplicated() != 0) {
            say(
                "each key of a cache with replicated=no is in one member's file only. It is left out unless that file is \
                 named, and is of the latest save",
            );
        }
    }
    match gap(&shares, &missing) {
        Some(gap) if !options.is_partial => {
            Err(format!("{gap}: name the files of all members, or restore the rest with --partial"))
        }
        gap => Ok((shares, gap)),
    }
}

/// Why the `shares` may lack keys, if they may. No file has the `missing` partitions.
fn gap(shares: &[Share], missing: &[u8]) -> Option<String> {
    if missing.is_empty() {
        let [older, newer] = selection::across_move(shares)?.map(|file| &file.name);
        return Some(format!(
            "{older} and {newer} do not have the same regions, so keys that these have moved may be in neither"
        ));
    }
    let named: Vec<String> = missing.iter().take(MAX_NAMED).map(u8::to_string).collect();
    let (count, more) = (missing.len(), if missing.len() > MAX_NAMED { ", ..." } else { "" });
    Some(format!("{count} of {PARTITIONS} partitions are in none of the files ({}{more})", named.join(", ")))
}

impl Restore {
    /// Writes all keys. After a lost connection it starts over: the node may have restarted without the earlier ones.
    async fn write(&self, tally: &mut Tally) -> Result<(), String> {
        let mut targets = Vec::new();
        for _ in 0..CONNECTIONS {
            targets.push(Target::open(&self.endpoint).await?);
        }
        let losses =
            |targets: &[Target]| targets.iter().map(|one| one.deployment.reconnections).sum::<usize>();
        let bytes = self.shares.iter().map(|share| share.file.bytes).sum();
        for pass in 0..MAX_PASSES {
            if pass > 0 {
                say("a connection was lost, so all keys are sent again");
            }
            let (bar, lost_before) = (tool::progress_bar(bytes).with_message("restoring "), losses(&targets));
            *tally = Tally::default();
            for share in &self.shares {
                transfer::send(self, share, &mut targets, tally, &bar).await?;
            }
            if losses(&targets) == lost_before {
                return Ok(());
            }
        }
        Err("connections to the target keep being lost, so it may lack keys".into())
    }

    /// Fails if a database has fewer keys than it was given, as after the loss of a node whose keys had no copies.
    async fn count(&self, target: &mut Target, tally: &Tally) -> Result<(), String> {
        let sizes = loop {
            match target.deployment.databases().await {
                Ok(sizes) => break sizes,
                Err(error) => target.bear(error).await?,
            }
        };
        let are_members = self.shares.iter().any(|share| share.file.member.is_some());
        for (db, expected) in tally.expected(unix_ms(), are_members) {
            let found = sizes.get(&db).copied().unwrap_or(0);
            if found < expected {
                return Err(format!(
                    "database {db} was given {expected} keys, and has only {found}: the target has lost keys meanwhile, or \
                     clients have deleted them"
                ));
            }
        }
        Ok(())
    }

    /// Prints what has become of the keys.
    fn report(&self, tally: &Tally, began: Instant) {
        let skipped = self.skipped.lock();
        let counted = |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let mut line =
            format!("{} restored in {:.1} s", counted(tally.keys, "key"), began.elapsed().as_secs_f64());
        for (count, noun, what) in [
            (tally.tombstones, "tombstone", "restored"),
            (tally.kept, "key", "kept as on the target"),
            (tally.deleted, "key", "left deleted, as the target has a tombstone"),
            (tally.expired, "key", "had expired"),
            (skipped.keys(), "key", &format!("of unknown types left out ({})", skipped.kinds())),
        ] {
            if count > 0 {
                line += &format!("; {} {what}", counted(count, noun));
            }
        }
        say(&line);
    }
}

fn say(line: &str) {
    // The exit code tells the result to a reader that has gone.
    let _ = writeln!(std::io::stdout(), "{line}");
}
