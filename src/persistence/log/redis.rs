//! Loads the append-only files of Redis and Valkey: the directory of Redis 7 and later, or the single file of earlier ones.
//!
//! A file may begin with a snapshot; then come commands as clients send them, and annotations. Nothing is written to
//! these files: the node's own log begins with what they held.

use super::directory::Directory;
use super::format::Damage;
use super::{BUFFER_BYTES, Progress, may_cut, must_fit};
use crate::command::script::function;
use crate::config::{Config, id};
use crate::engine::client::{Client, Waiting};
use crate::engine::clock::Clock;
use crate::engine::context::RequestContext;
use crate::engine::keys::Routed;
use crate::engine::table;
use crate::engine::table::needs::{self, Needs, needs};
use crate::engine::{parse, run};
use crate::persistence::foreign;
use crate::persistence::load::{self, Source};
use crate::persistence::outline::{self, Outline};
use crate::state::State;
use crate::state::keyspace::events::silently;
use crate::state::keyspace::partition::{SLOTS_PER_PARTITION, slot};
use crate::state::stats::Stats;
use crate::store::hasher::hash;
use crate::store::rdb::file::{SKIP_ADVICE, quoted};
use crate::store::table::Keyed;
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// The longest line that announces a length or is an annotation.
const MAX_LINE_BYTES: u64 = 1024;
/// How many commands that fail are named in the log.
const MAX_WARNINGS: u64 = 10;

/// The file of Redis 6 and earlier.
pub(super) fn plain_path(config: &Config) -> PathBuf {
    Path::new(&*config.text(id::DIR)).join(&*config.text(id::APPENDFILENAME))
}

/// The files of the log of Redis, in the order in which they are loaded.
fn paths(config: &Config) -> Result<Vec<PathBuf>, String> {
    let directory = Directory::of(config);
    let manifest = directory.path.join(format!("{}.manifest", directory.name));
    let failed = |why| format!("cannot load {}: {why}", manifest.display());
    match std::fs::read(&manifest) {
        Ok(text) => Ok(listed(&text).map_err(failed)?.iter().map(|name| directory.path.join(name)).collect()),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Some(plain_path(config)).filter(|path| path.exists()).into_iter().collect())
        }
        Err(error) => Err(failed(error.to_string())),
    }
}

/// Reads the log of Redis, if there is one, but runs none of its commands.
pub(in crate::persistence) fn probe(state: &State) -> Result<bool, String> {
    let (paths, mut runner) = (paths(&state.config)?, Runner { is_dry: true, ..Runner::new(state) });
    for (at, path) in paths.iter().enumerate() {
        runner.load(path, at + 1 == paths.len())?;
    }
    Ok(!paths.is_empty())
}

/// Loads the log of Redis, if there is one.
pub(in crate::persistence) fn load(state: &State) -> Result<bool, String> {
    let (paths, mut runner) = (paths(&state.config)?, Runner::new(state));
    for (at, path) in paths.iter().enumerate() {
        runner.load(path, at + 1 == paths.len())?;
        must_fit(state).map_err(|why| format!("cannot load {}: {why}", path.display()))?;
    }
    if runner.failures > MAX_WARNINGS {
        tracing::warn!("{} commands of the log of Redis have failed, and are passed over", runner.failures);
    }
    if !paths.is_empty() {
        state.report_skipped();
        tracing::info!(
            "DB loaded from append only file of Redis. It stays as it is; new changes go to a log of Shoal"
        );
    }
    Ok(!paths.is_empty())
}

/// The files that a manifest lists, in the order in which they are loaded.
fn listed(manifest: &[u8]) -> Result<Vec<String>, String> {
    let (mut names, mut has_base) = (Vec::new(), false);
    for (number, line) in (1..).zip(manifest.split(|byte| *byte == b'\n')) {
        if line.trim_ascii().is_empty() || line.starts_with(b"#") {
            continue;
        }
        let words = shoal_protocol::resp::words(line).unwrap_or_default();
        let field = |name: &str| {
            let pair =
                words.as_chunks::<2>().0.iter().find(|pair| pair[0].eq_ignore_ascii_case(name.as_bytes()))?;
            std::str::from_utf8(&pair[1]).ok()
        };
        match (field("file").filter(|name| !name.contains('/')), field("type")) {
            (Some(name), Some("b")) if !std::mem::replace(&mut has_base, true) => {
                names.insert(0, name.into())
            }
            (Some(name), Some("i")) => names.push(name.into()),
            // It was about to be removed.
            (Some(_), Some("h")) => {}
            _ => return Err(format!("line {number} names no file of the log")),
        }
    }
    if names.is_empty() { Err("it names no file".into()) } else { Ok(names) }
}

/// Reads the commands of a file.
struct Commands<R> {
    input: R,
    offset: u64,
    bytes: Vec<u8>,
}

impl<R: BufRead> Commands<R> {
    const CUT: Damage = Damage::Torn("the file ends within a command");
    const MALFORMED: Damage = Damage::Corrupt("this is not a command");

    /// The next command; `None` at the end.
    fn read(&mut self) -> Result<Option<OwnedArgs>, Damage> {
        loop {
            match self.input.fill_buf()?.first() {
                None => return Ok(None),
                Some(b'#') => self.read_line()?,
                Some(_) => break,
            }
        }
        let mut args = OwnedArgs::new();
        for _ in 0..Some(self.length(b'*')?).filter(|count| *count > 0).ok_or(Self::MALFORMED)? {
            let len = self.length(b'$')?.saturating_add(2);
            self.bytes.clear();
            self.offset += (&mut self.input).take(len).read_to_end(&mut self.bytes)? as u64;
            if (self.bytes.len() as u64) < len {
                return Err(Self::CUT);
            }
            args.push(self.bytes.strip_suffix(b"\r\n").ok_or(Self::MALFORMED)?);
        }
        Ok(Some(args))
    }

    fn read_line(&mut self) -> Result<(), Damage> {
        self.bytes.clear();
        let len = (&mut self.input).take(MAX_LINE_BYTES).read_until(b'\n', &mut self.bytes)? as u64;
        self.offset += len;
        match self.bytes.last() {
            Some(b'\n') => Ok(()),
            _ if len < MAX_LINE_BYTES => Err(Self::CUT),
            _ => Err(Self::MALFORMED),
        }
    }

    /// The number in a line that begins with `mark`.
    fn length(&mut self, mark: u8) -> Result<u64, Damage> {
        if self.input.fill_buf()?.first().is_some_and(|first| *first != mark) {
            return Err(Self::MALFORMED);
        }
        self.read_line()?;
        let digits = self.bytes[1..].strip_suffix(b"\r\n");
        digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok()).ok_or(Self::MALFORMED)
    }
}

/// Runs the commands of files.
struct Runner<'s> {
    state: &'s State,
    /// Discarded counters.
    stats: Stats,
    client: Client,
    out: Output,
    failures: u64,
    /// What was last said about search, so that a run of like commands takes one line.
    last_warning: String,
    /// Whether the files are only read.
    is_dry: bool,
}

impl<'s> Runner<'s> {
    fn new(state: &'s State) -> Runner<'s> {
        let (stats, client) = (Stats::new(0, table::len()), Client::detached(state));
        Runner {
            state,
            stats,
            client,
            out: Output::new(Proto::Resp2),
            failures: 0,
            last_warning: String::new(),
            is_dry: false,
        }
    }

    fn load(&mut self, path: &Path, is_last: bool) -> Result<(), String> {
        let name = &path.display().to_string();
        let failed = |why: &dyn std::fmt::Display| format!("cannot load {name}: {why}");
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = opened.map_err(|error| failed(&error))?;
        let mut input = BufReader::with_capacity(BUFFER_BYTES, file);
        let start = input.fill_buf().map_err(|error| failed(&error))?;
        let has_snapshot = start.starts_with(b"REDIS") || start.starts_with(b"VALKEY");
        if has_snapshot && self.is_dry {
            load::probe(self.state, &mut input).map_err(|why| failed(&why))?;
        } else if has_snapshot {
            let source = Source { name, bytes, keeps_expired: true, replaces: false, ..Source::default() };
            load::read(self.state, &mut input, source, &mut |_, _| Ok(()))?;
        }
        let offset = input.stream_position().map_err(|error| failed(&error))?;
        let commands = Commands { input, offset, bytes: Vec::new() };
        self.run_all(commands, path, bytes, is_last).map_err(|why| failed(&why))
    }

    fn run_all(
        &mut self,
        mut commands: Commands<impl BufRead>,
        path: &Path,
        len: u64,
        is_last: bool,
    ) -> Result<(), String> {
        let mut progress = Progress::new(self.state, path, len);
        // Where the present transaction began, and its commands with their offsets.
        let (mut multi, mut queued) = (None, Vec::new());
        self.client.db = 0;
        let (offset, damage) = loop {
            let offset = commands.offset;
            let command = match commands.read() {
                Ok(Some(command)) => command,
                Ok(None) if multi.is_none() => return Ok(()),
                Ok(None) => break (offset, Damage::Torn("the file ends within a transaction")),
                Err(damage) => break (offset, damage),
            };
            match &command.as_args()[0] {
                name if parse::is(name, "multi") => multi = Some(offset),
                name if parse::is(name, "exec") => multi = None,
                _ if self.is_dry => {}
                _ => queued.push((offset, command)),
            }
            if multi.is_none() {
                for (offset, command) in queued.drain(..) {
                    self.follow(command.as_args(), path, offset)
                        .map_err(|why| format!("at offset {offset}: {why}"))?;
                }
            }
            progress.note(offset)?;
        };
        may_cut(&self.state.config, path, &damage, multi.unwrap_or(offset)..len, is_last)
    }

    /// Follows a command of the log.
    fn follow(&mut self, args: Args, path: &Path, offset: u64) -> Result<(), String> {
        let (state, db) = (self.state, self.client.db);
        if let Some(slots) = foreign::dropped_slots(args) {
            drop_slots(state, &slots);
            return Ok(());
        }
        if outline::is_of_search(args) {
            let mut indexes = Outline::of(state);
            if let Some(warning) = indexes.follow(db, args).filter(|warning| *warning != self.last_warning) {
                tracing::warn!("{} at offset {offset}: {warning}", path.display());
                self.last_warning = warning;
            }
            replace_indexes(state, &indexes);
            return Ok(());
        }
        // Redis drops its indexes with the keys of any database.
        if foreign::is_flush(args) {
            replace_indexes(state, &Outline::default());
        }
        let unknown = foreign::unknown_value(state, true, db, args);
        match &unknown {
            None => {}
            Some(unknown) if state.config.flag(id::SKIP_UNKNOWN_TYPES) => state.note_skipped(unknown),
            Some(unknown) if table::by_name(&args[0]).is_some() => {
                return Err(format!("{unknown}; {SKIP_ADVICE}"));
            }
            Some(_) => {
                let name = quoted(&args[0]);
                return Err(format!(
                    "{name} is an unknown command. If it is a module's or an array's, {SKIP_ADVICE}"
                ));
            }
        }
        if let Some((db, key)) = foreign::replaced_key(db, args)
            && db < state.keyspace.databases()
            && state.skipped.lock().keys() > 0
        {
            state.keyspace.enter(state.keyspace.partition_of(db, key)).dbs[db].remove(hash(key), key);
        }
        match foreign::without_limit(args) {
            _ if unknown.is_some() => Ok(()),
            Some(exact) => self.run(exact.as_args(), path, offset),
            None => self.run(args, path, offset),
        }
    }

    /// Runs a command. As in Redis, one that fails is passed over, and one that is unknown is not.
    fn run(&mut self, args: Args, path: &Path, offset: u64) -> Result<(), String> {
        let state = self.state;
        let row = table::find(args)
            .map_err(|_| format!("{} is an unknown command, or lacks arguments", quoted(&args[0])))?;
        match row.command.name {
            "select" => {
                let db = needs::selected(state, row.command, args);
                self.client.db =
                    db.ok_or_else(|| format!("`databases` is too low for database {}", quoted(&args[1])))?;
                return Ok(());
            }
            "function|load" => return function::load_saved(state, &args[args.len() - 1], true),
            _ => {}
        }
        let mut needs = needs(&state.keyspace.sharding(), self.client.db, row.command, args, None);
        let (_script_lock, held) = loop {
            match state
                .scripts
                .try_lock()
                .and_then(|script_lock| Some((script_lock, run::enter(state, &mut needs)?)))
            {
                Some(entered) => break entered,
                None => std::thread::yield_now(),
            }
        };
        self.client.request.waiting = Waiting::Denied;
        let (stats, client, out, clock) =
            (self.stats.worker(0), &mut self.client, &mut self.out, &mut Clock::new());
        let mut context = RequestContext { state, stats, client, out, clock, pause: None };
        let mut keys =
            context.keys(held, if let Needs::Keys(routed) = needs { routed } else { Routed::new() });
        // A later command may prolong a key that has expired by now.
        keys.see_expired();
        let result = silently(|| run::execute(&mut context, row, args, &mut keys));
        drop(keys);
        self.out.clear();
        if let Err(error) = result
            && !foreign::is_refused_item(error.text())
        {
            let (name, why) = (row.command.name, error.text().escape_ascii());
            if state.config.choice(id::PROPAGATION_ERROR_BEHAVIOR) == "panic" {
                return Err(format!("propagation-error-behavior is panic, and {name} fails here: {why}"));
            }
            self.failures += 1;
            if self.failures <= MAX_WARNINGS {
                let what = state.config.for_log(&format!("{name} is passed over: {why}"));
                tracing::warn!("{} at offset {offset}: {what}", path.display());
            }
        }
        Ok(())
    }
}

fn replace_indexes(state: &State, outline: &Outline) {
    state.search.clear();
    state.search.load(&outline.definitions().map(|definition| definition.made()).collect());
}

/// Removes the keys of these `slots` from all databases.
fn drop_slots(state: &State, slots: &[RangeInclusive<u16>]) {
    let sharding = state.keyspace.sharding();
    state.keyspace.each(|number, partition| {
        let holds = |range: &RangeInclusive<u16>| {
            (range.start() / SLOTS_PER_PARTITION..=range.end() / SLOTS_PER_PARTITION).contains(&number.into())
        };
        let has_any = slots.iter().any(holds);
        for db in (0..state.keyspace.databases()).filter(|db| has_any || sharding.home(*db).is_some()) {
            let keys = partition.dbs[db].iter().map(Keyed::key);
            let dropped: Vec<Box<[u8]>> = keys
                .filter(|key| slots.iter().any(|range| range.contains(&slot(key))))
                .map(Box::from)
                .collect();
            dropped.iter().for_each(|key| drop(partition.dbs[db].remove(hash(key), key)));
        }
    });
}

/// For the fuzzer: any bytes are read to an end, as a manifest and as commands, which are read again as they are written.
pub fn check(bytes: &[u8]) {
    let _ = listed(bytes);
    let mut commands = Commands { input: bytes, offset: 0, bytes: Vec::new() };
    while let Ok(Some(command)) = commands.read() {
        let mut written = Vec::new();
        command.as_args().write_request(&mut written);
        let again = Commands { input: &written[..], offset: 0, bytes: Vec::new() }.read();
        assert!(again.expect("a command").expect("a command").as_args().iter().eq(command.as_args().iter()));
        assert_eq!(commands.offset as usize + commands.input.len(), bytes.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &[u8] =
        b"#TS:1700000000\r\n*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n*3\r\n$3\r\nset\r\n$1\r\nk\r\n$4\r\n\r\n*1\r\n";

    #[test]
    fn a_file_that_is_cut_anywhere_is_torn_or_whole() {
        for len in 0..=FILE.len() {
            let mut commands = Commands { input: &FILE[..len], offset: 0, bytes: Vec::new() };
            let end = std::iter::repeat_with(|| commands.read()).find(|read| !matches!(read, Ok(Some(_))));
            let is_whole = [0, 16, 39, FILE.len()].contains(&len);
            assert!(
                matches!((is_whole, end), (true, Some(Ok(None))) | (false, Some(Err(Damage::Torn(_))))),
                "{len}"
            );
        }
    }

    #[test]
    fn changed_files_pass_the_check_of_the_fuzzer() {
        let rng = &mut fastrand::Rng::with_seed(1);
        for _ in 0..5000 {
            let mut file = FILE.to_vec();
            for _ in 0..rng.usize(1..4) {
                file.insert(rng.usize(..file.len()), *rng.choice(b"*$#\r\n-0199 \"").expect("some"));
            }
            check(&file);
        }
    }

    #[test]
    fn a_manifest_lists_the_base_first_and_no_history() {
        let manifest = b"# note\nfile a.1 seq 1 type i startoffset 7\nfile old seq 1 type h\nfile \"b 2\" seq 2 type b\n";
        assert_eq!(listed(manifest), Ok(vec!["b 2".to_string(), "a.1".to_string()]));
        for wrong in
            ["", "file ../x seq 1 type b", "file a seq 1 type b\nfile b seq 2 type b", "file a seq 1"]
        {
            assert!(listed(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
