//! Scripts: which ones are running, and the virtual machines they run in.
//!
//! The main machines know all scripts and functions. Each worker runs copies of them in machines of its own, so scripts
//! run on all workers at once. A script in a distributed transaction waits for other nodes in the middle of its run, so
//! it borrows spare machines.
//!
//! One request at a time has the *script lock*, which nobody waits for: it may wait for partitions while it holds others,
//! and change scripts and functions.

use super::sync::event_count::EventCount;
use super::sync::read_mostly::ReadMostly;
use super::sync::worker::PerWorker;
use super::unix_ms;
use crate::config::features::{Features, Switches};
use crate::script::eval;
use crate::script::library::Libraries;
use crate::store::hasher::hash;
use crossbeam::utils::CachePadded;
use hashbrown::HashMap;
use parking_lot::{Mutex, MutexGuard};
use shoal_protocol::resp::OwnedArgs;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

/// The number of scripts for which it is remembered that they have strayed.
const KNOWN: usize = 10_000;
/// See [`Scripts::note_settling`].
const RUNS_TO_SETTLE: u8 = 8;
/// The number of spare machines that are kept while no script needs them. The workers get equal shares, rounded up.
const OWN_SPARES: usize = 32;
/// The number of further ones that the node keeps, for whichever worker has a burst of scripts.
const COMMON_SPARES: usize = 32;

/// A script that exceeds its time limit.
pub(crate) struct Slow {
    /// Whether it is a function, not a script.
    pub(crate) is_function: bool,
    /// The function's name; empty for a script.
    pub(crate) name: String,
    /// The request that called it.
    pub(crate) request: OwnedArgs,
    /// When it started, as Unix time in ms.
    pub(crate) began_ms: i64,
}

/// Figures about scripts and functions that are available without locking their machines.
#[derive(Default)]
pub(crate) struct Figures {
    /// The number of cached scripts.
    pub(crate) scripts: AtomicUsize,
    /// The memory used by scripts, in bytes.
    pub(crate) scripts_memory: AtomicUsize,
    /// The memory used by the scripts' virtual machine, in bytes.
    pub(crate) scripts_vm: AtomicUsize,
    /// The number of libraries.
    pub(crate) libraries: AtomicUsize,
    /// The number of functions in all libraries.
    pub(crate) functions: AtomicUsize,
    /// The memory used by libraries, in bytes.
    pub(crate) functions_memory: AtomicUsize,
    /// The memory used by the functions' virtual machine, in bytes.
    pub(crate) functions_vm: AtomicUsize,
}

/// The virtual machines for scripts and for functions, each created on first use.
#[derive(Default)]
pub(crate) struct Machines {
    pub(crate) eval: Mutex<Option<eval::Scripts>>,
    pub(crate) functions: Mutex<Option<Libraries>>,
    /// For copies: the [`Scripts::generation`] of their libraries.
    generation: AtomicU64,
}

/// What others may do to a script that has exceeded its time limit.
#[derive(Default)]
struct Control {
    killed: AtomicBool,
    wrote: AtomicBool,
    /// Whether it only waits for the partition of another script.
    waits: AtomicBool,
}

/// The node's scripts.
#[derive(Default)]
pub struct Scripts {
    is_locked: CachePadded<AtomicBool>,
    switches: Switches,
    unrestricted: AtomicBool,
    /// The scripts that have exceeded their time limit, the first one first.
    slow: Mutex<Vec<(Slow, Arc<Control>)>>,
    /// How many of those there are.
    slow_count: EventCount,
    /// The machines that have all scripts and functions.
    main: Machines,
    /// The machines of each worker, and those of all other threads.
    own: Box<[CachePadded<Machines>]>,
    own_spares: PerWorker<Mutex<Vec<Machines>>>,
    /// Each worker's share of [`OWN_SPARES`].
    max_own_spares: usize,
    common_spares: Mutex<Vec<Machines>>,
    /// The scripts that each worker has found in the main machine since that has last changed.
    found: PerWorker<Mutex<HashMap<eval::Digest, Arc<eval::Source>>>>,
    /// Increases when the scripts are flushed or libraries change.
    generation: AtomicU64,
    /// The libraries that clients of other nodes have changed, and clients of this node have not named since.
    pub(crate) adopted: Mutex<BTreeSet<String>>,
    /// For how many runs yet a script is expected to access undeclared keys, by [`Scripts::fingerprint`].
    strays: ReadMostly<HashMap<u64, AtomicU8>>,
    /// Figures for INFO.
    pub(crate) figures: Figures,
}

/// The right to wait for partitions and to change scripts; released when dropped.
pub(crate) struct ScriptLock<'a>(&'a Scripts);

impl Drop for ScriptLock<'_> {
    fn drop(&mut self) {
        self.0.is_locked.store(false, Ordering::Release);
    }
}

/// A running script; the run ends when this is dropped.
pub struct Running<'a> {
    scripts: &'a Scripts,
    wrote: bool,
    waits: bool,
    /// Set once it has exceeded its time limit.
    control: Option<Arc<Control>>,
}

impl Running<'_> {
    /// Records that the script has exceeded its time limit.
    pub(crate) fn overrun(&mut self, slow: Slow) {
        let control = self.control.insert(Arc::new(Control {
            wrote: self.wrote.into(),
            waits: self.waits.into(),
            ..Control::default()
        }));
        let mut all = self.scripts.slow.lock();
        all.push((slow, Arc::clone(control)));
        self.scripts.note_slow(all.len());
    }

    /// Whether the script has exceeded its time limit.
    pub(crate) fn has_overrun(&self) -> bool {
        self.control.is_some()
    }

    /// Records that the script has changed data.
    pub(crate) fn note_write(&mut self) {
        self.wrote = true;
        self.control.iter().for_each(|control| control.wrote.store(true, Ordering::Relaxed));
    }

    /// Records whether the script waits for a partition. It is not killed meanwhile, as another one is to blame.
    pub(crate) fn note_waiting(&mut self, waits: bool) {
        self.waits = waits;
        self.control.iter().for_each(|control| control.waits.store(waits, Ordering::Relaxed));
    }

    /// Whether the script has changed data.
    pub(crate) fn has_written(&self) -> bool {
        self.wrote
    }

    /// Whether the script must end.
    pub(crate) fn is_killed(&self) -> bool {
        self.control.as_ref().is_some_and(|control| control.killed.load(Ordering::Acquire))
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if let Some(control) = &self.control {
            let mut all = self.scripts.slow.lock();
            all.retain(|(_, other)| !Arc::ptr_eq(other, control));
            self.scripts.note_slow(all.len());
        }
    }
}

/// Why a script could not be killed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unkillable {
    /// No script is running, or none has exceeded its time limit.
    NotBusy,
    /// The script has already changed data.
    Wrote,
    /// The script is a function and was to be killed as a script, or vice versa.
    Other,
}

impl Scripts {
    /// A number that changes when the scripts are flushed or libraries change.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// No scripts, on a node with this many workers.
    pub(crate) fn new(workers: usize) -> Scripts {
        Scripts {
            own: (0..=workers).map(|_| CachePadded::default()).collect(),
            own_spares: PerWorker::new(workers),
            max_own_spares: OWN_SPARES.div_ceil(workers.max(1)),
            found: PerWorker::new(workers),
            strays: ReadMostly::new(workers),
            ..Scripts::default()
        }
    }

    /// Takes the script lock, if it is free.
    #[inline]
    pub(crate) fn try_lock(&self) -> Option<ScriptLock<'_>> {
        let is_taken = self.is_locked.load(Ordering::Relaxed) || self.is_locked.swap(true, Ordering::Acquire);
        (!is_taken).then(|| ScriptLock(self))
    }

    /// Identifies a script on this node, given the source, digest or name that it is called by.
    pub(crate) fn fingerprint(called: &[u8]) -> u64 {
        u64::from(hash(called)) << 32 | called.len() as u64
    }

    /// Whether a script has strayed lately. That only predicts which way is faster: any script may stray in its next run.
    pub(crate) fn has_strayed(&self, fingerprint: u64) -> bool {
        self.strays.read().get(&fingerprint).is_some_and(|runs| runs.load(Ordering::Relaxed) > 0)
    }

    /// Records that a script has used a key beyond the partitions of its declared ones.
    pub(crate) fn note_stray(&self, fingerprint: u64) {
        if self.update_runs(fingerprint, |_| RUNS_TO_SETTLE) {
            return;
        }
        let mut known = self.strays.write();
        if known.len() >= KNOWN {
            known.clear();
        }
        known.insert(fingerprint, RUNS_TO_SETTLE.into());
    }

    /// Records that a script has kept to the partitions of its keys in a database with regions. Its other keys may have joined
    /// them there, so after some such runs in a row it counts as one that has not strayed.
    pub(crate) fn note_settling(&self, fingerprint: u64) {
        self.update_runs(fingerprint, |runs| runs.saturating_sub(1));
    }

    /// Changes for how many runs a script is expected to stray; false if it is not known to have strayed.
    fn update_runs(&self, fingerprint: u64, next: fn(u8) -> u8) -> bool {
        let strays = self.strays.read();
        let Some(runs) = strays.get(&fingerprint) else { return false };
        // Most runs change nothing, and then they must not write what all workers read.
        let before = runs.load(Ordering::Relaxed);
        if next(before) != before {
            runs.store(next(before), Ordering::Relaxed);
        }
        true
    }

    /// Whether this node knows the script with this `digest`.
    pub(crate) fn knows(&self, digest: &[u8]) -> bool {
        self.inspect(digest, |_| ()).is_some()
    }

    /// Calls `look` with the script that has this `digest`, if there is one. A worker locks the main machine only the first time.
    pub(crate) fn inspect<R>(&self, digest: &[u8], look: impl FnOnce(&eval::Source) -> R) -> Option<R> {
        let digest = eval::parse_digest(digest)?;
        if let Some(source) = self.found.own().lock().get(&digest)
            && source.note_use()
        {
            return Some(look(source));
        }
        let scripts = self.eval();
        let source = scripts.as_ref()?.find(&digest)?.1.original();
        self.found.own().lock().insert(digest, Arc::clone(&source));
        Some(look(&source))
    }

    /// The machines that have all scripts and functions.
    pub(crate) fn main(&self) -> &Machines {
        &self.main
    }

    /// The machines of the worker with this number.
    #[inline]
    pub(crate) fn of_worker(&self, index: usize) -> &Machines {
        &self.own[index]
    }

    /// The scripts of EVAL. They are locked only briefly, as only copies of them run.
    pub(crate) fn eval(&self) -> MutexGuard<'_, Option<eval::Scripts>> {
        self.main.eval.lock()
    }

    /// The libraries that `machines` have copied, unless any library has changed since.
    pub(crate) fn copied_functions<'m>(&self, machines: &'m Machines) -> MutexGuard<'m, Option<Libraries>> {
        let (mut libraries, generation) =
            (machines.functions.lock(), self.generation.load(Ordering::Acquire));
        if machines.generation.load(Ordering::Relaxed) != generation {
            machines.generation.store(generation, Ordering::Relaxed);
            *libraries = None;
        }
        libraries
    }

    /// The libraries of functions. Only copies of them run, and only the holder of the script lock changes them.
    pub(crate) fn functions(&self) -> MutexGuard<'_, Option<Libraries>> {
        self.main.functions.lock()
    }

    /// Spare machines, which may lack any script or library.
    pub(crate) fn borrow_spare(&self) -> Machines {
        let own = self.own_spares.own().lock().pop();
        own.or_else(|| self.common_spares.lock().pop()).unwrap_or_default()
    }

    /// Keeps spare machines for the next script.
    pub(crate) fn return_spare(&self, spare: Machines) {
        let own = (self.own_spares.own(), self.max_own_spares);
        for (spares, limit) in [own, (&self.common_spares, COMMON_SPARES)] {
            let mut spares = spares.lock();
            if spares.len() < limit {
                spares.push(spare);
                return;
            }
        }
    }

    /// Frees the copies of scripts and libraries. Those in use are replaced when they are next needed.
    fn drop_copies(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
        for spares in self.own_spares.iter().chain([&self.common_spares]) {
            spares.lock().clear();
        }
        for machines in &self.own {
            drop(machines.eval.try_lock().and_then(|mut scripts| scripts.take()));
            drop(machines.functions.try_lock().and_then(|mut libraries| libraries.take()));
        }
    }

    /// Allows scripts to run commands that are normally denied to them (DEBUG SET-DISABLE-DENY-SCRIPTS).
    pub(crate) fn allow_all(&self, allow: bool) {
        self.unrestricted.store(allow, Ordering::Relaxed);
    }

    /// Whether scripts may run commands that are normally denied to them.
    pub(crate) fn may_run_all(&self) -> bool {
        self.unrestricted.load(Ordering::Relaxed)
    }

    /// Begins the run of a script.
    #[inline]
    pub(crate) fn begin(&self) -> Running<'_> {
        Running { scripts: self, wrote: false, waits: false, control: None }
    }

    /// These scripts, which say in `switches` whether one is slow.
    pub(crate) fn switching(self, switches: Switches) -> Scripts {
        Scripts { switches, ..self }
    }

    /// Whether a script has exceeded its time limit.
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.switches.on().any(Features::SLOW_SCRIPT)
    }

    /// Ready once none [is busy](Scripts::is_busy).
    pub(crate) async fn end_of_busy(&self) {
        self.slow_count.wait_for(|count| count == 0).await;
    }

    fn note_slow(&self, count: usize) {
        self.switches.set(Features::SLOW_SCRIPT, count > 0);
        self.slow_count.set(count as u64);
    }

    /// Whether a script is running in place.
    pub(crate) fn is_running(&self) -> bool {
        let is_in_use =
            |machines: &CachePadded<Machines>| machines.eval.is_locked() || machines.functions.is_locked();
        self.main.functions.is_locked() || self.own.iter().any(is_in_use)
    }

    /// Kills the scripts that have exceeded their time limit; an error says why none could be.
    pub(crate) fn kill(&self, function: bool) -> Result<(), Unkillable> {
        let kill = |(slow, control): &(Slow, Arc<Control>)| {
            if control.wrote.load(Ordering::Relaxed) {
                return Err(Unkillable::Wrote);
            }
            if slow.is_function != function {
                return Err(Unkillable::Other);
            }
            control.killed.store(true, Ordering::Release);
            Ok(())
        };
        let slow = self.slow.lock();
        let running = slow.iter().filter(|(_, control)| !control.waits.load(Ordering::Relaxed));
        running.map(kill).reduce(Result::or).unwrap_or(Err(Unkillable::NotBusy))
    }

    /// Calls `tell` with the script that has exceeded its time limit, if there is one, and its running time
    /// in ms.
    pub(crate) fn slow<R>(&self, tell: impl FnOnce(Option<(&Slow, i64)>) -> R) -> R {
        let slow = self.slow.lock();
        tell(slow.first().map(|(slow, _)| (slow, unix_ms() - slow.began_ms)))
    }

    /// Records that the scripts have changed, and updates the figures for INFO.
    pub(crate) fn note_scripts(&self, scripts: Option<&eval::Scripts>) {
        // The workers must not keep the sources of dropped scripts in memory.
        for found in self.found.iter() {
            found.lock().clear();
        }
        if scripts.is_none() {
            self.drop_copies();
        }
        let figures = &self.figures;
        figures.scripts.store(scripts.map_or(0, eval::Scripts::len), Ordering::Relaxed);
        figures.scripts_memory.store(scripts.map_or(0, eval::Scripts::memory), Ordering::Relaxed);
        figures.scripts_vm.store(scripts.map_or(0, |scripts| scripts.vm().memory()), Ordering::Relaxed);
    }

    /// Records that libraries have changed: updates the figures for INFO, and forgets which keys functions
    /// access, as a name may now stand for another function.
    pub(crate) fn note_functions(&self, libraries: Option<&Libraries>) {
        self.strays.write().clear();
        self.drop_copies();
        let figures = &self.figures;
        figures.libraries.store(libraries.map_or(0, |libraries| libraries.all().len()), Ordering::Relaxed);
        figures.functions.store(libraries.map_or(0, Libraries::functions), Ordering::Relaxed);
        figures.functions_memory.store(libraries.map_or(0, Libraries::memory), Ordering::Relaxed);
        figures.functions_vm.store(libraries.map_or(0, |all| all.vm().memory()), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::sync::worker::run_beside;

    #[test]
    fn a_script_that_strays_again_or_settles_waits_for_no_other_worker() {
        let scripts = Scripts::new(2);
        scripts.note_stray(7);
        run_beside((), 1, || scripts.return_spare(Machines::default()));
        run_beside((scripts.strays.read(), scripts.common_spares.lock()), 1, || {
            scripts.return_spare(scripts.borrow_spare());
            scripts.note_settling(7);
            scripts.note_stray(7);
            for _ in 0..RUNS_TO_SETTLE {
                assert!(scripts.has_strayed(7));
                scripts.note_settling(7);
            }
        });
        assert!(!scripts.has_strayed(7));
    }

    #[test]
    fn many_workers_keep_few_spare_machines() {
        let scripts = Scripts::new(64);
        for worker in 0..64 {
            run_beside((), worker, || (0..20).for_each(|_| scripts.return_spare(Machines::default())));
        }
        assert!(scripts.own_spares.iter().all(|spares| spares.lock().len() == 1));
        assert_eq!(scripts.common_spares.lock().len(), COMMON_SPARES);
    }

    #[cfg(feature = "lua")]
    #[test]
    fn a_worker_knows_a_script_without_the_main_machine_until_it_is_dropped() {
        let scripts = Scripts::new(2);
        let digest = scripts.eval().get_or_insert_default().add(b"return 1", true).unwrap();
        assert!(run_beside((), 1, || scripts.knows(&digest)));
        assert!(run_beside(scripts.eval(), 1, || scripts.knows(&digest)));
        *scripts.eval() = None;
        assert!(!run_beside((), 1, || scripts.knows(&digest)));
        scripts.note_scripts(None);
        assert!(scripts.found.iter().all(|found| found.lock().is_empty()));
    }
}
