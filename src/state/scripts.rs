//! Scripts: which ones are running, and the virtual machines they run in.
//!
//! Only one script runs in place at a time. A thread that wants to run a script, or to change scripts, takes the claim
//! without waiting, before it enters partitions; a thread that holds the claim never waits for the machines'
//! own locks. A script in a distributed transaction waits for other nodes in the middle of its run, so it borrows spare
//! machines instead.

use super::unix_ms;
use crate::script::eval;
use crate::script::library::Libraries;
use crate::store::hasher::hash;
use hashbrown::HashMap;
use parking_lot::{Mutex, MutexGuard};
use shoal_protocol::resp::OwnedArgs;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// The number of scripts for which it is remembered whether they access undeclared keys.
const KNOWN: usize = 10_000;
/// The number of spare machines that are kept while no script needs them.
const SPARES: usize = 64;

/// A script that exceeds its time limit.
pub struct Slow {
    /// Whether it is a function, not a script.
    pub is_function: bool,
    /// The function's name; empty for a script.
    pub name: String,
    /// The request that called it.
    pub request: OwnedArgs,
    /// When it started, as Unix time in ms.
    pub began_ms: i64,
}

/// Figures about scripts and functions that are available without locking their machines.
#[derive(Default)]
pub struct Figures {
    /// The number of cached scripts.
    pub scripts: AtomicUsize,
    /// The memory used by scripts, in bytes.
    pub scripts_memory: AtomicUsize,
    /// The memory used by the scripts' virtual machine, in bytes.
    pub scripts_vm: AtomicUsize,
    /// The number of libraries.
    pub libraries: AtomicUsize,
    /// The number of functions in all libraries.
    pub functions: AtomicUsize,
    /// The memory used by libraries, in bytes.
    pub functions_memory: AtomicUsize,
    /// The memory used by the functions' virtual machine, in bytes.
    pub functions_vm: AtomicUsize,
}

/// The virtual machines for scripts and for functions, each created on first use.
#[derive(Default)]
pub(crate) struct Machines {
    pub(crate) eval: Mutex<Option<eval::Scripts>>,
    pub(crate) functions: Mutex<Option<Libraries>>,
    /// For spare ones: the [`Scripts::generation`] in which they were made.
    generation: u64,
}

/// What others may do to a script that has exceeded its time limit.
#[derive(Default)]
struct Control {
    killed: AtomicBool,
    wrote: AtomicBool,
}

/// The node's scripts.
#[derive(Default)]
pub struct Scripts {
    claimed: AtomicBool,
    running: AtomicBool,
    busy: AtomicBool,
    unrestricted: AtomicBool,
    /// The scripts that have exceeded their time limit, the first one first.
    slow: Mutex<Vec<(Slow, Arc<Control>)>>,
    /// The machines that have all scripts and functions.
    main: Machines,
    spares: Mutex<Vec<Machines>>,
    /// Increases when the scripts are flushed or libraries change.
    generation: AtomicU64,
    /// The libraries that clients of other nodes have changed, and clients of this node have not named since.
    pub adopted: Mutex<BTreeSet<String>>,
    /// Whether scripts that ran in a cluster access undeclared keys, by [`Scripts::fingerprint`].
    wander: Mutex<HashMap<u64, bool>>,
    /// Figures for INFO.
    pub figures: Figures,
}

/// The right to run and change scripts; released when dropped.
pub struct Claim<'a>(&'a Scripts);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.claimed.store(false, Ordering::Release);
    }
}

/// A running script; the run ends when this is dropped.
pub struct Running<'a> {
    scripts: &'a Scripts,
    is_in_place: bool,
    wrote: bool,
    /// Set once it has exceeded its time limit.
    control: Option<Arc<Control>>,
}

impl Running<'_> {
    /// Records that the script has exceeded its time limit.
    pub(crate) fn overrun(&mut self, slow: Slow) {
        let control =
            self.control.insert(Arc::new(Control { wrote: self.wrote.into(), ..Control::default() }));
        let mut all = self.scripts.slow.lock();
        all.push((slow, Arc::clone(control)));
        self.scripts.busy.store(true, Ordering::Release);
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
        if self.is_in_place {
            self.scripts.running.store(false, Ordering::Relaxed);
        }
        if let Some(control) = &self.control {
            let mut all = self.scripts.slow.lock();
            all.retain(|(_, other)| !Arc::ptr_eq(other, control));
            self.scripts.busy.store(!all.is_empty(), Ordering::Release);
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
    /// Claims the right to run scripts, if it is free.
    pub fn try_claim(&self) -> Option<Claim<'_>> {
        (!self.claimed.swap(true, Ordering::Acquire)).then(|| Claim(self))
    }

    /// Identifies a script on this node, given the source, digest or name that it is called by.
    pub fn fingerprint(called: &[u8]) -> u64 {
        u64::from(hash(called)) << 32 | called.len() as u64
    }

    /// Whether a script accessed undeclared keys when it ran in a cluster; `None` if that is not known.
    pub fn wanders(&self, fingerprint: u64) -> Option<bool> {
        self.wander.lock().get(&fingerprint).copied()
    }

    /// Records whether a run accessed undeclared keys: a script that did so once may do so again.
    pub fn note_wandering(&self, fingerprint: u64, wanders: bool) {
        let mut known = self.wander.lock();
        if known.len() >= KNOWN {
            known.clear();
        }
        *known.entry(fingerprint).or_default() |= wanders;
    }

    /// The machines that have all scripts and functions. Only for the holder of the claim.
    pub(crate) fn main(&self) -> &Machines {
        &self.main
    }

    /// The scripts of EVAL. Only for the holder of the claim.
    pub fn eval(&self) -> MutexGuard<'_, Option<eval::Scripts>> {
        self.main.eval.lock()
    }

    /// The libraries of functions. Only for the holder of the claim.
    pub fn functions(&self) -> MutexGuard<'_, Option<Libraries>> {
        self.main.functions.lock()
    }

    /// Spare machines, which may lack any script or library, but have none that was removed.
    pub(crate) fn borrow_spare(&self) -> Machines {
        let generation = self.generation.load(Ordering::Acquire);
        let spare = self.spares.lock().pop().filter(|spare| spare.generation == generation);
        spare.unwrap_or_else(|| Machines { generation, ..Machines::default() })
    }

    /// Keeps spare machines for the next script.
    pub(crate) fn return_spare(&self, spare: Machines) {
        let mut spares = self.spares.lock();
        if spares.len() < SPARES {
            spares.push(spare);
        }
    }

    /// Drops the spare machines, also those that are in use, once they are returned.
    fn drop_spares(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
        self.spares.lock().clear();
    }

    /// Allows scripts to run commands that are normally denied to them (DEBUG SET-DISABLE-DENY-SCRIPTS).
    pub fn allow_all(&self, allow: bool) {
        self.unrestricted.store(allow, Ordering::Relaxed);
    }

    /// Whether scripts may run commands that are normally denied to them.
    pub fn may_run_all(&self) -> bool {
        self.unrestricted.load(Ordering::Relaxed)
    }

    /// Begins the run of a script in place.
    pub fn begin(&self) -> Running<'_> {
        self.running.store(true, Ordering::Relaxed);
        Running { scripts: self, is_in_place: true, wrote: false, control: None }
    }

    /// Begins the run of a script in a distributed transaction.
    pub(crate) fn begin_distributed(&self) -> Running<'_> {
        Running { scripts: self, is_in_place: false, wrote: false, control: None }
    }

    /// Whether a script has exceeded its time limit.
    #[inline]
    pub fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Acquire)
    }

    /// Whether a script is running in place.
    pub fn is_running(&self) -> bool {
        self.running.load(Ordering::Relaxed)
    }

    /// Kills the scripts that have exceeded their time limit; an error says why none could be.
    pub fn kill(&self, function: bool) -> Result<(), Unkillable> {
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
        self.slow.lock().iter().map(kill).reduce(Result::or).unwrap_or(Err(Unkillable::NotBusy))
    }

    /// Calls `tell` with the script that has exceeded its time limit, if there is one, and its running time
    /// in ms.
    pub fn slow<R>(&self, tell: impl FnOnce(Option<(&Slow, i64)>) -> R) -> R {
        let slow = self.slow.lock();
        tell(slow.first().map(|(slow, _)| (slow, unix_ms() - slow.began_ms)))
    }

    /// Updates the figures about scripts for INFO.
    pub fn note_scripts(&self, scripts: Option<&eval::Scripts>) {
        if scripts.is_none() {
            self.drop_spares();
        }
        let figures = &self.figures;
        figures.scripts.store(scripts.map_or(0, eval::Scripts::len), Ordering::Relaxed);
        figures.scripts_memory.store(scripts.map_or(0, eval::Scripts::memory), Ordering::Relaxed);
        figures.scripts_vm.store(scripts.map_or(0, |scripts| scripts.vm().memory()), Ordering::Relaxed);
    }

    /// Records that libraries have changed: updates the figures for INFO, and forgets which keys functions
    /// access, as a name may now stand for another function.
    pub fn note_functions(&self, libraries: Option<&Libraries>) {
        self.wander.lock().clear();
        self.drop_spares();
        let figures = &self.figures;
        figures.libraries.store(libraries.map_or(0, |libraries| libraries.all().len()), Ordering::Relaxed);
        figures.functions.store(libraries.map_or(0, Libraries::functions), Ordering::Relaxed);
        figures.functions_memory.store(libraries.map_or(0, Libraries::memory), Ordering::Relaxed);
        figures.functions_vm.store(libraries.map_or(0, |all| all.vm().memory()), Ordering::Relaxed);
    }
}
