//! `shoal compare SOURCE TARGET`: checks that two servers or clusters hold the same keys, values, expiries, functions
//! and search indexes.
//!
//! Each side is scanned once. A key that differs is only a suspect, as a change may be on its way: it is read again a
//! few times, and counts as different if it has stayed as it is on both sides.

mod libraries;
mod options;
mod values;

use super::tool;
use crate::client::deployment::{Cursor, Deployment, Dump};
use crate::client::indexes::Described;
use crate::client::{ClientError, mentions, shown};
use crate::ordered::{ColdSort, CollectTree};
use crate::persistence::outline::inert;
use crate::text::error_code::ErrorCode;
use indicatif::ProgressBar;
use options::Options;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The pauses before the suspects are read again.
const RECHECK_DELAYS_MS: [u64; 5] = [50, 100, 200, 400, 800];
/// For so many of the last readings a key must have stayed as it is to count as different.
const STEADY_READINGS: usize = 2;
/// The memory for suspects, and what each takes besides its key.
const MAX_SUSPECT_BYTES: usize = 32 << 20;
const SUSPECT_OVERHEAD: usize = 128;

/// The exit codes besides 0.
const DIFFERENT: u8 = 1;
const FAILED: u8 = 2;
const CHANGING: u8 = 3;

/// Runs the command with the arguments after `compare`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    tool::run("compare", FAILED, tool::parse(args), compare)
}

async fn compare(options: Options) -> Result<u8, String> {
    let (endpoints, dbs) = options.servers()?;
    let failed = |side: usize| {
        let (name, address) = (["source", "target"][side], endpoints[side].address.clone());
        move |error: ClientError| format!("the {name} {address}: {error}")
    };
    let mut source = Deployment::open(endpoints[0].clone()).await.map_err(failed(0))?;
    let mut target = Deployment::open(endpoints[1].clone()).await.map_err(failed(1))?;
    let sizes = [source.databases().await.map_err(failed(0))?, target.databases().await.map_err(failed(1))?];
    let mut pairs: Vec<[usize; 2]> =
        sizes.iter().flat_map(|sizes| sizes.keys()).chain(&[0]).map(|db| [*db; 2]).collect();
    pairs.cold_sort();
    pairs.dedup();
    let pairs = dbs.map_or(pairs, |pair| vec![pair]);
    let total =
        pairs.iter().flat_map(|pair| [sizes[0].get(&pair[0]), sizes[1].get(&pair[1])]).flatten().sum();
    let bar = tool::progress_bar(total);
    let mut comparison = Comparison {
        sides: [source, target],
        options: &options,
        bar,
        dbs: [0; 2],
        suspects: Vec::new(),
        suspect_bytes: 0,
        keys: 0,
        different: 0,
        changing: 0,
    };
    let mut indexes = 0;
    for pair in pairs {
        comparison.database(pair).await.map_err(|(side, error)| failed(side)(error))?;
        indexes += comparison.indexes().await.map_err(|(side, error)| failed(side)(error))?;
    }
    // Libraries belong to no database.
    let libraries = match dbs {
        Some(_) => 0,
        None => comparison.libraries().await.map_err(|(side, error)| failed(side)(error))?,
    };
    let Comparison { bar, keys, different, changing, .. } = comparison;
    drop(bar);
    let unsure = if changing == 0 { String::new() } else { format!(", {changing} kept changing") };
    let _ = writeln!(std::io::stdout(), "{keys} keys compared: {different} differ{unsure}");
    Ok(if different > 0 || libraries > 0 || indexes > 0 {
        DIFFERENT
    } else if changing > 0 {
        CHANGING
    } else {
        0
    })
}

/// An error, with the side that has caused it.
type Failure = (usize, ClientError);

/// A key that differed when it was last read.
struct Suspect {
    key: Vec<u8>,
    difference: String,
    /// The hashes of what the two sides held, and for how many readings that has been so.
    seen: [u64; 2],
    steady: usize,
}

struct Comparison<'o> {
    /// The source and the target.
    sides: [Deployment; 2],
    options: &'o Options,
    bar: ProgressBar,
    /// The databases that are being compared.
    dbs: [usize; 2],
    suspects: Vec<Suspect>,
    suspect_bytes: usize,
    keys: u64,
    different: u64,
    changing: u64,
}

impl Comparison<'_> {
    async fn database(&mut self, dbs: [usize; 2]) -> Result<(), Failure> {
        self.dbs = dbs;
        for side in [0, 1] {
            let mut cursor = Cursor::default();
            while let Some(mut keys) =
                self.sides[side].scan(dbs[side], &mut cursor).await.map_err(|error| (side, error))?
            {
                self.bar.inc(keys.len() as u64);
                if side == 1 {
                    // The others have been compared.
                    keys = self.sides[0].lacking(dbs[0], keys).await.map_err(|error| (0, error))?;
                }
                self.keys += keys.len() as u64;
                let unread = |key| Suspect { key, difference: String::new(), seen: [0; 2], steady: 0 };
                self.read(keys.into_iter().map(unread).collect()).await?;
                if self.suspect_bytes > MAX_SUSPECT_BYTES {
                    self.judge().await?;
                }
            }
        }
        self.judge().await
    }

    /// Compares the function libraries, reports the result, and returns how many differ.
    async fn libraries(&mut self) -> Result<usize, Failure> {
        let mut delays_ms = RECHECK_DELAYS_MS.into_iter();
        let (count, lines) = loop {
            let mut both = <[libraries::Libraries; 2]>::default();
            for (side, name) in ["source", "target"].into_iter().enumerate() {
                both[side] = match libraries::read(&mut self.sides[side]).await {
                    Ok(libraries) => libraries,
                    // A target without the command, such as Redis 6, has none that clients could call.
                    Err(ClientError::Refused(text)) if side == 1 && mentions(&text, "unknown command") => {
                        continue;
                    }
                    Err(ClientError::Refused(text))
                        if both[0].is_empty()
                            && matches!(ErrorCode::of(&text), ErrorCode::Generic | ErrorCode::NoPerm) =>
                    {
                        self.print(&format!(
                            "functions are not compared, as the {name} says: {}",
                            shown(&text)
                        ));
                        return Ok(0);
                    }
                    Err(error) => return Err((side, error)),
                };
            }
            let (count, lines) = differences(&both, "library", "code");
            match delays_ms.next().filter(|_| !lines.is_empty()) {
                Some(delay_ms) => tokio::time::sleep(Duration::from_millis(delay_ms)).await,
                None => break (count, lines),
            }
        };
        Ok(self.report("libraries", count, lines))
    }

    /// The same for the definitions of the search indexes in the present databases.
    async fn indexes(&mut self) -> Result<usize, Failure> {
        let (mut delays_ms, db) = (RECHECK_DELAYS_MS.into_iter(), self.dbs[0]);
        loop {
            let mut both = <[Described; 2]>::default();
            for (side, name) in ["source", "target"].into_iter().enumerate() {
                both[side] = match self.sides[side].indexes(self.dbs[side]).await {
                    Ok(indexes) => indexes.unwrap_or_default(),
                    Err(ClientError::Refused(text))
                        if both[0].is_empty()
                            && matches!(ErrorCode::of(&text), ErrorCode::Generic | ErrorCode::NoPerm) =>
                    {
                        self.print(&format!(
                            "indexes of db {db} are not compared, as the {name} says: {}",
                            shown(&text)
                        ));
                        return Ok(0);
                    }
                    Err(error) => return Err((side, error)),
                };
            }
            let remarks = excuse_inert_options(&mut both, db);
            let (count, lines) = differences(&both, &format!("db {db} index"), "definition");
            match delays_ms.next().filter(|_| !lines.is_empty()) {
                Some(delay_ms) => tokio::time::sleep(Duration::from_millis(delay_ms)).await,
                None => {
                    remarks
                        .iter()
                        .take(self.options.max_lines as usize)
                        .for_each(|remark| self.print(remark));
                    return Ok(self.report(&format!("indexes of db {db}"), count, lines));
                }
            }
        }
    }

    /// Prints the `lines` about those of `count` `things` that differ, and returns their number.
    fn report(&self, things: &str, count: usize, mut lines: Vec<String>) -> usize {
        let different = lines.len();
        lines.truncate(self.options.max_lines as usize);
        lines.extend((count > 0).then(|| format!("{count} {things} compared: {different} differ")));
        lines.iter().for_each(|line| self.print(line));
        different
    }

    fn print(&self, line: &str) {
        // The exit code tells the result to a reader that has gone.
        let _ = self.bar.suspend(|| writeln!(std::io::stdout(), "{line}"));
    }

    /// Reads `keys` on both sides, and adds those that differ to the suspects.
    async fn read(&mut self, keys: Vec<Suspect>) -> Result<(), Failure> {
        let (mut left, [source, target]) = (keys.into_iter(), &mut self.sides);
        while left.len() > 0 {
            let batch: Vec<Suspect> =
                left.by_ref().take(source.batch_keys().min(target.batch_keys())).collect();
            let keys: Vec<Vec<u8>> = batch.iter().map(|suspect| suspect.key.clone()).collect();
            let (theirs, ours) =
                tokio::join!(source.dump(self.dbs[0], &keys), target.dump(self.dbs[1], &keys));
            let pairs =
                theirs.map_err(|error| (0, error))?.into_iter().zip(ours.map_err(|error| (1, error))?);
            for (suspect, (theirs, ours)) in batch.into_iter().zip(pairs) {
                let dumps = [theirs.as_ref(), ours.as_ref()];
                let Some(difference) = values::difference(dumps, self.options.tolerance_ms) else { continue };
                // An expiry that is computed from PTTL is never quite the same.
                let hash = |dump: &Dump| xxh3_64_with_seed(&dump.payload, dump.expires_at.is_some().into());
                let seen = dumps.map(|dump| dump.map_or(0, hash));
                let steady = if seen == suspect.seen { suspect.steady + 1 } else { 0 };
                self.suspect_bytes += suspect.key.len() + SUSPECT_OVERHEAD;
                self.suspects.push(Suspect { key: suspect.key, difference, seen, steady });
            }
        }
        Ok(())
    }

    /// Reads the suspects again, and reports those that remain.
    async fn judge(&mut self) -> Result<(), Failure> {
        self.suspects.cold_sort_by(|a, b| a.key.cmp(&b.key));
        self.suspects.dedup_by(|a, b| a.key == b.key);
        for delay_ms in RECHECK_DELAYS_MS {
            if !self.suspects.is_empty() {
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                let suspects = std::mem::take(&mut self.suspects);
                self.read(suspects).await?;
            }
        }
        self.suspect_bytes = 0;
        for Suspect { key, difference, steady, .. } in std::mem::take(&mut self.suspects) {
            let is_steady = steady >= STEADY_READINGS;
            *(if is_steady { &mut self.different } else { &mut self.changing }) += 1;
            if self.different + self.changing <= self.options.max_lines {
                let what = if is_steady { &difference } else { "keeps changing" };
                self.print(&format!("db {} \"{}\": {what}", self.dbs[0], shown(&key)));
            }
        }
        Ok(())
    }
}

/// Takes the indexes for equal that the target has as an import makes them, and returns a line for each that lacks options.
fn excuse_inert_options([source, target]: &mut [Described; 2], db: usize) -> Vec<String> {
    let mut remarks = Vec::new();
    for (name, words) in source {
        if let (stripped, Some(options)) = inert::strip(words)
            && target.get(name) == Some(&stripped)
        {
            *words = stripped;
            remarks.push(format!(
                "db {db} index \"{}\": the same but for {options}, which Shoal lacks",
                shown(name)
            ));
        }
    }
    remarks
}

/// How many things of a `kind` the two sides have, and a line for each that is missing or differs in its `content`.
fn differences<T: PartialEq>(
    [source, target]: &[BTreeMap<Vec<u8>, T>; 2],
    kind: &str,
    content: &str,
) -> (usize, Vec<String>) {
    let names: BTreeSet<&Vec<u8>> = source.keys().chain(target.keys()).collect_tree();
    let lines = names.iter().filter_map(|name| {
        let what = match (source.get(*name), target.get(*name)) {
            (theirs, ours) if theirs == ours => return None,
            (_, None) => "missing in the target",
            (None, _) => "only in the target",
            _ => &format!("the {content} differs"),
        };
        Some(format!("{kind} \"{}\": {what}", shown(name)))
    });
    (names.len(), lines.collect())
}
