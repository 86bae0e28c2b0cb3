//! Measures the memory and the time that a run takes, and stops a run that must end.
//!
//! Every machine has one [`Meter`], which is the data of its allocator, so whatever Lua calls can find it. A hook
//! looks at the clock between instructions; functions that may take long without any [`spend`](Meter::spend).
//!
//! A run is stopped with Lua's error for lack of memory, because that is the only one that calls no handler:
//! a handler would run with the hook switched off. The error is raised again at every instruction, so catching
//! it gains nothing. The real reason waits in the meter.
//!
//! Invariant: an allocation fails only where Lua may leave all frames without running destructors. Code that owns
//! something runs [`leniently`](Meter::leniently), and asks for [room](Meter::has_room) itself.

use super::call::Scratch;
use super::host::{self, Verdict};
use super::recycled::Recycled;
use mlua::{Lua, Result, ffi};
use shoal_base::memory::{self, Aside, For, Growth};
use shoal_base::process::uptime_ns;
use std::alloc::Layout;
use std::any::Any;
use std::cell::{Cell, UnsafeCell};
use std::ffi::{CStr, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr::{NonNull, null_mut};

/// Steps of work between two looks at the clock. An instruction is one step.
const LOOK_STEPS: usize = 1000;
/// The host is asked whether to go on after this many looks, or after [`ASK_NS`].
const ASK_LOOKS: u32 = 100;
const ASK_NS: u64 = 5_000_000;
/// The clock is also looked at whenever this much has been allocated, as one instruction may copy gigabytes.
const LOOK_BYTES: usize = 1 << 20;
/// The garbage of a run is collected at its end if it may be more than this.
const MUCH_BYTES: usize = 16 << 20;
/// How exactly the machine's memory is set aside, in bytes.
const ASIDE_STEP: usize = 32 << 10;
/// The default of both settings of Lua's collector, in percent.
const COLLECTOR_PACE: c_int = 200;

/// Why a run was stopped.
pub struct Stop {
    /// The error, beginning with its code.
    pub(crate) text: String,
    /// The source and the line that ran, if known.
    pub(crate) place: Option<(String, c_int)>,
}

/// The state of a machine that is kept outside Lua.
pub(crate) struct Meter {
    main: *mut ffi::lua_State,
    /// The machine's memory, in bytes.
    used: Cell<usize>,
    recycled: Recycled,
    /// How far `used` may grow; `usize::MAX` between runs.
    limit: Cell<usize>,
    /// `used` when the run began.
    used_before: Cell<usize>,
    /// At which `used` all garbage is collected. Lua does not do that when an allocation fails.
    collect_at: Cell<usize>,
    is_lenient: Cell<bool>,
    /// Scripts do not make the node evict keys.
    aside: Aside,
    /// What the commands of the run have added to the node's memory.
    growth: Cell<Growth>,
    /// Steps and allocated bytes since the last look at the clock.
    steps: Cell<usize>,
    allocated: Cell<usize>,
    /// Looks since the host was asked, and the time of the first of them.
    looks: Cell<(u32, u64)>,
    is_stopped: Cell<bool>,
    stop: Cell<Option<Stop>>,
    /// Whether the run may have changed the settings of the collector.
    pub(crate) has_steered_collector: Cell<bool>,
    /// The panic of a function that Lua has called, to be resumed outside Lua.
    pub(crate) panic: Cell<Option<Box<dyn Any + Send>>>,
    /// Buffers of functions that may be left by an error. They call no other function meanwhile.
    pub(crate) scratch: UnsafeCell<Scratch>,
}

/// Owns the meter of a machine.
pub(crate) struct Installed {
    lua: Lua,
    meter: NonNull<Meter>,
    /// The allocator that the machine was created with, and its data.
    original: (ffi::lua_Alloc, *mut c_void),
}

// SAFETY: the meter is only reached through the machine, under the machine's lock.
unsafe impl Send for Installed {}
// SAFETY: as above.
unsafe impl Sync for Installed {}

/// Gives a machine its meter. No script may have run in it.
pub fn install(lua: &Lua) -> Result<Installed> {
    let mut installed = None;
    // SAFETY: both allocators use the global one with the same layouts, so each can free the other's blocks.
    unsafe {
        lua.exec_raw::<()>((), |state| {
            // Lua would otherwise allocate this message after a protected call has ended.
            ffi::lua_pushboolean(state, 1);
            ffi::lua_setfield(state, ffi::LUA_REGISTRYINDEX, c"error in error handling".as_ptr());
            let mut data = null_mut();
            let original = (ffi::lua_getallocf(state, &mut data), data);
            let meter = NonNull::from(Box::leak(Box::new(Meter::new(state))));
            ffi::lua_setallocf(state, allocate, meter.as_ptr().cast());
            hook_after(state, LOOK_STEPS);
            installed = Some((meter, original));
        })?;
    }
    let (meter, original) = installed.expect("the closure has run");
    Ok(Installed { lua: lua.clone(), meter, original })
}

impl Drop for Installed {
    fn drop(&mut self) {
        let (allocator, data) = self.original;
        // SAFETY: once the allocator and the hook are removed, nothing refers to the meter.
        let removed = unsafe {
            self.lua.exec_raw::<()>((), |state| {
                ffi::lua_sethook(state, None, 0, 0);
                ffi::lua_setallocf(state, allocator, data);
            })
        };
        if removed.is_ok() {
            // SAFETY: it was leaked from a box.
            drop(unsafe { Box::from_raw(self.meter.as_ptr()) });
        }
    }
}

impl Meter {
    fn new(main: *mut ffi::lua_State) -> Meter {
        Meter {
            main,
            used: Cell::new(0),
            recycled: Recycled::new(),
            limit: Cell::new(usize::MAX),
            used_before: Cell::new(0),
            collect_at: Cell::new(usize::MAX),
            is_lenient: Cell::new(false),
            aside: Aside::default(),
            growth: Cell::new(Growth::from_now()),
            steps: Cell::new(0),
            allocated: Cell::new(0),
            looks: Cell::new((0, 0)),
            is_stopped: Cell::new(false),
            stop: Cell::new(None),
            has_steered_collector: Cell::new(false),
            panic: Cell::new(None),
            scratch: UnsafeCell::default(),
        }
    }

    /// The meter of the machine that `state` belongs to.
    ///
    /// # Safety
    /// `state` must be valid and its meter [installed](install), as long as the result is used.
    #[inline]
    pub(crate) unsafe fn of<'a>(state: *mut ffi::lua_State) -> &'a Meter {
        let mut data = null_mut();
        // SAFETY: guaranteed by the caller.
        unsafe {
            ffi::lua_getallocf(state, &mut data);
            &*data.cast::<Meter>()
        }
    }

    /// Begins a run, and calls `work` under the limit of memory. `work` must catch all errors.
    pub(crate) fn begin<R>(&self, work: impl FnOnce() -> R) -> R {
        self.used_before.set(self.used.get());
        self.growth.set(Growth::from_now());
        self.looks.set((0, 0));
        self.limit.set(memory::room(For::Request(self.used.get())));
        self.plan_collection();
        let result = work();
        self.limit.set(usize::MAX);
        self.collect_at.set(usize::MAX);
        result
    }

    /// Ends a run, so that nothing of it affects the next; returns why it was stopped, if it was.
    ///
    /// # Safety
    /// `state` must be the machine's main thread, and no function may be running in it.
    pub(crate) unsafe fn end(&self, state: *mut ffi::lua_State) -> Option<Stop> {
        let was_stopped = self.is_stopped.replace(false);
        // SAFETY: guaranteed by the caller.
        unsafe {
            (*self.scratch.get()).release();
            if self.has_steered_collector.replace(false) {
                ffi::lua_gc(state, ffi::LUA_GCSETPAUSE, COLLECTOR_PACE);
                ffi::lua_gc(state, ffi::LUA_GCSETSTEPMUL, COLLECTOR_PACE);
                ffi::lua_gc(state, ffi::LUA_GCRESTART, 0);
            }
            let mut collects = was_stopped || self.used.get() > self.used_before.get() + MUCH_BYTES;
            // Each cycle only halves the stack, the table of strings and the buffer for concatenation.
            while collects {
                let before = self.used.get();
                ffi::lua_gc(state, ffi::LUA_GCCOLLECT, 0);
                collects = self.used.get() + LOOK_BYTES < before && self.used.get() > self.used_before.get();
            }
        }
        self.stop.take()
    }

    fn plan_collection(&self) {
        let (used, limit) = (self.used.get(), self.limit.get());
        // Close to the limit, collecting again and again would only put off the end.
        self.collect_at.set(used + (limit.saturating_sub(used) / 2).max(limit / 8));
    }

    /// Calls `work`, during which no allocation fails for the limit. `work` must not run a script's code.
    #[inline]
    pub(crate) fn leniently<R>(&self, work: impl FnOnce() -> R) -> R {
        let before = self.is_lenient.replace(true);
        let result = work();
        self.is_lenient.set(before);
        result
    }

    /// Runs what Lua has called; `None` if it panics. The panic must not unwind through Lua, and waits in the meter.
    pub(crate) fn contain<R>(&self, run: impl FnOnce() -> R) -> Option<R> {
        catch_unwind(AssertUnwindSafe(run)).map_err(|panic| self.panic.set(Some(panic))).ok()
    }

    /// Whether the run may take `bytes` more. If not, it is stopped.
    #[inline]
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let fits = self.used.get().saturating_add(bytes) <= self.limit.get();
        if !fits {
            self.stop_for_memory("the script needs", self.limit.get());
        }
        fits
    }

    /// Stops the run if its commands have taken too much memory. `maxmemory` does not limit those of a script
    /// that has written.
    #[inline]
    pub(crate) fn check_growth(&self) {
        if let Some(limit) = self.growth.get().exceeded_limit() {
            self.stop_for_memory("the commands of the script have taken", limit);
        }
    }

    #[cold]
    fn stop_for_memory(&self, who: &str, limit: usize) {
        self.stop(|| Stop {
            text: format!("OOM {who} more than the {limit} bytes of memory that a request may take."),
            place: None,
        });
    }

    /// Stops the run, unless it is stopped for another reason.
    fn stop(&self, why: impl FnOnce() -> Stop) {
        if !self.is_stopped.replace(true) {
            self.stop.set(Some(why()));
        }
        // SAFETY: the main thread lives as long as the meter; a hook may be set at any time.
        unsafe { hook_after(self.main, 1) };
    }

    /// Counts `steps` of work; returns whether the run may go on. Raises no error, but others may run meanwhile.
    ///
    /// # Safety
    /// `state` must be the running thread of this machine.
    #[inline]
    pub(crate) unsafe fn spend(&self, state: *mut ffi::lua_State, steps: usize) -> bool {
        self.steps.set(self.steps.get() + steps);
        if self.steps.get() >= LOOK_STEPS {
            // SAFETY: guaranteed by the caller.
            unsafe { self.look(state) };
        }
        !self.is_stopped.get()
    }

    /// # Safety
    /// As for [`Meter::spend`].
    #[cold]
    unsafe fn look(&self, state: *mut ffi::lua_State) {
        self.steps.set(0);
        self.allocated.set(0);
        let now_ns = uptime_ns();
        let (looks, first_ns) = match self.looks.get() {
            (0, _) => (1, now_ns),
            (looks, first_ns) => (looks + 1, first_ns),
        };
        self.looks.set((looks, first_ns));
        // Whether a short library loads must not depend on how busy the machine is.
        if looks >= ASK_LOOKS || now_ns - first_ns >= ASK_NS && host::with_script(|_| ()).is_some() {
            // SAFETY: guaranteed by the caller.
            unsafe { self.ask(state) };
        }
    }

    /// Asks the host whether the run may go on, and stops it if not.
    ///
    /// # Safety
    /// As for [`Meter::spend`].
    pub(crate) unsafe fn ask(&self, state: *mut ffi::lua_State) {
        let text = match self.contain(|| host::with(|host| host.interrupt())) {
            Some(None | Some(Verdict::Continue)) => return self.looks.set((1, uptime_ns())),
            Some(Some(Verdict::Kill(text))) => text,
            None => "The script failed.",
        };
        // SAFETY: guaranteed by the caller.
        self.stop(|| Stop { text: format!("ERR {text}"), place: unsafe { place(state) } });
    }
}

/// Counts `steps` of work, and raises an error if the run is stopped.
///
/// # Safety
/// `state` must be a running thread with space for a value, and no frame up to Lua's may own anything.
#[inline]
pub unsafe fn step(state: *mut ffi::lua_State, steps: usize) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if !Meter::of(state).spend(state, steps) {
            raise_stop(state);
        }
    }
}

/// Looks at the clock at once, and raises an error if the run is stopped.
///
/// # Safety
/// As for [`step`].
pub(crate) unsafe fn look(state: *mut ffi::lua_State) {
    // SAFETY: guaranteed by the caller.
    unsafe { step(state, LOOK_STEPS) }
}

/// Raises the error that ends a stopped run.
///
/// # Safety
/// As for [`step`].
#[cold]
pub(crate) unsafe fn raise_stop(state: *mut ffi::lua_State) -> ! {
    // SAFETY: guaranteed by the caller.
    unsafe {
        hook_after(state, 1);
        ffi::lua_newuserdata(state, isize::MAX as usize);
    }
    unreachable!("no allocation is that large")
}

/// The source and the line of the innermost function that a user has written.
///
/// # Safety
/// `state` must be valid.
pub unsafe fn place(state: *mut ffi::lua_State) -> Option<(String, c_int)> {
    // SAFETY: guaranteed by the caller; all zeros is a value of the struct, and Lua sets `source` to a C string.
    unsafe {
        let mut frame: ffi::lua_Debug = std::mem::zeroed();
        let mut level = 0;
        while ffi::lua_getstack(state, level, &mut frame) != 0 {
            ffi::lua_getinfo(state, c"Sl".as_ptr(), &mut frame);
            if frame.currentline >= 0 && *frame.source.cast::<u8>() != b'=' {
                return Some((
                    CStr::from_ptr(frame.source).to_string_lossy().into_owned(),
                    frame.currentline,
                ));
            }
            level += 1;
        }
    }
    None
}

/// # Safety
/// `state` must be valid.
unsafe fn hook_after(state: *mut ffi::lua_State, instructions: usize) {
    // SAFETY: guaranteed by the caller.
    unsafe { ffi::lua_sethook(state, Some(hook), ffi::LUA_MASKCOUNT, instructions as c_int) };
}

unsafe extern "C-unwind" fn hook(state: *mut ffi::lua_State, _: *mut ffi::lua_Debug) {
    // SAFETY: Lua passes the running thread, with stack space. This frame owns nothing.
    unsafe {
        let meter = Meter::of(state);
        // An error may have left a lenient function.
        meter.is_lenient.set(false);
        hook_after(state, LOOK_STEPS);
        look(state);
        if meter.used.get() > meter.collect_at.get() {
            meter.leniently(|| ffi::lua_gc(state, ffi::LUA_GCCOLLECT, 0));
            meter.plan_collection();
        }
    }
}

/// Lua's allocator: resizes `block` from `old` bytes to `new` ones. Null makes Lua raise an error.
unsafe extern "C" fn allocate(data: *mut c_void, block: *mut c_void, old: usize, new: usize) -> *mut c_void {
    // SAFETY: the data is the meter; `block` is null, or was allocated with `old` bytes and Lua's alignment.
    unsafe {
        let meter = &*data.cast::<Meter>();
        match (block.is_null(), new) {
            (true, 0) => null_mut(),
            (true, _) if let Some(recycled) = meter.recycled.take(new) => recycled.cast(),
            (false, 0) if meter.recycled.keep(block.cast(), old) => null_mut(),
            _ => resize(meter, block, old, new),
        }
    }
}

/// [`allocate`] by the global allocator.
///
/// # Safety
/// `block` must be null, or allocated with `old` bytes and Lua's alignment. If it is null, `new` must not be 0.
#[inline(never)]
unsafe fn resize(meter: &Meter, block: *mut c_void, old: usize, new: usize) -> *mut c_void {
    if block.is_null() && meter.recycled.is_full() {
        // Other sizes are needed by now.
        meter.used.set(meter.used.get().saturating_sub(meter.recycled.free()));
    }
    let Ok(layout) = Layout::from_size_align(new, ffi::SYS_MIN_ALIGN) else { return null_mut() };
    // SAFETY: guaranteed by the caller.
    unsafe {
        let (before, after) = (memory::taken(old), memory::taken(new));
        // Blocks from before the meter was installed are not part of `used`.
        let used = (meter.used.get() + after).saturating_sub(before);
        if after > before {
            if !meter.is_lenient.get() && !meter.has_room(after - before) {
                return null_mut();
            }
            if used > meter.aside.bytes() + ASIDE_STEP {
                meter.aside.set(used);
            }
            meter.allocated.set(meter.allocated.get() + after - before);
            if meter.allocated.get() > LOOK_BYTES {
                hook_after(meter.main, 1);
            }
        }
        let had = Layout::from_size_align_unchecked(old, ffi::SYS_MIN_ALIGN);
        let resized = match (block.is_null(), new) {
            (true, _) => std::alloc::alloc(layout),
            (false, 0) => {
                std::alloc::dealloc(block.cast(), had);
                null_mut()
            }
            (false, _) => std::alloc::realloc(block.cast(), had, new),
        };
        if resized.is_null() && new > 0 {
            meter.stop_for_memory("the script needs", meter.used.get());
        } else {
            meter.used.set(used);
        }
        if meter.used.get() + ASIDE_STEP < meter.aside.bytes() {
            meter.aside.set(meter.used.get());
        }
        resized.cast()
    }
}
