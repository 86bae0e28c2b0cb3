//! Libraries whose functions may keep something between calls. A node has one copy of each that runs, in a machine of its
//! own, which one request at a time borrows.
//!
//! In a cluster, a run may be undone and begin again. So its loan saves the library's state (`checkpoint.lua`), and
//! restores that unless the run is kept.
//!
//! Invariant: only the holder of the loan locks the machine, so nobody waits for that lock while a run is suspended.
//!
//! A call normally runs at its keys' node. Once the function has used several partitions, it runs at the client's node,
//! and sees that node's state.

use super::Vm;
use super::library::Libraries;
use mlua::{Function, Lua, Result, Table, ffi};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The name of `checkpoint.lua`'s function in a machine's registry.
const CHECKPOINT: &str = "checkpoint";

/// The copy of a library that runs.
#[derive(Default)]
pub struct Stateful {
    is_lent: AtomicBool,
    /// `None` until the first call.
    machine: Mutex<Option<Libraries>>,
}

impl Stateful {
    /// Its machine, for the request that has borrowed it.
    pub fn machine(&self) -> MutexGuard<'_, Option<Libraries>> {
        debug_assert!(self.is_lent.load(Ordering::Relaxed));
        self.machine.lock()
    }
}

struct Loan {
    library: Arc<Stateful>,
    /// Restores the state that the library had when it was borrowed.
    restore: Option<Function>,
}

impl Drop for Loan {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.restore.take().map(|restore| restore.call::<()>(())) {
            tracing::error!(
                "the state of a function cannot be restored after a run that was undone: {error}"
            );
        }
        self.library.is_lent.store(false, Ordering::Release);
    }
}

/// The libraries that a request has borrowed. When this is dropped they are returned, with the state that was saved.
#[derive(Default)]
pub struct Loans(Vec<Loan>);

impl Loans {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `library` is among them.
    pub fn contains(&self, library: &Arc<Stateful>) -> bool {
        self.0.iter().any(|loan| Arc::ptr_eq(&loan.library, library))
    }

    /// Borrows `library`; false if another request has it.
    pub fn borrow(&mut self, library: &Arc<Stateful>) -> bool {
        let is_free = !library.is_lent.swap(true, Ordering::Acquire);
        if is_free {
            self.0.push(Loan { library: Arc::clone(library), restore: None });
        }
        is_free
    }

    /// Saves the state of the library that was borrowed last; false if some of it cannot be restored.
    pub fn save_last(&mut self) -> bool {
        let Some(Loan { library, restore }) = self.0.last_mut() else { return true };
        let Some(saved) = library.machine().as_ref().map(Libraries::checkpoint) else { return true };
        saved.is_ok_and(|(function, is_complete)| {
            *restore = Some(function);
            is_complete
        })
    }

    /// Returns the libraries with the state that the request has left in them.
    pub fn keep(&mut self) {
        self.0.drain(..).for_each(|mut loan| loan.restore = None);
    }
}

/// Enables checkpoints in a machine whose prelude has yet to run.
pub(super) fn prepare(lua: &Lua) -> Result<()> {
    // SAFETY: it is a function of Lua's own. Scripts cannot reach what it opens, as the prelude removes that global.
    unsafe { lua.create_c_function(ffi::luaopen_debug) }?.call::<()>(())?;
    let checkpoint: Function = lua.load(include_str!("checkpoint.lua")).set_name("=checkpoint").call(())?;
    lua.set_named_registry_value(CHECKPOINT, checkpoint)
}

/// The function that restores the present state of `functions`, and whether it restores all of that.
pub(super) fn checkpoint(vm: &Vm, functions: Table) -> Result<(Function, bool)> {
    let checkpoint: Function = vm.lua.named_registry_value(CHECKPOINT)?;
    checkpoint.call((functions, vm.lua.globals(), &vm.load_only))
}
