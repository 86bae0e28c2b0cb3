//! The interface through which a running script accesses the node.
//!
//! The functions of `redis.*` outlive a run, because libraries keep them, so they cannot borrow the context
//! of the run. They find it in a thread-local slot that is filled during the run.
//!
//! Invariant: the slot is empty while its content is in use, so there is never a second reference to it.

use shoal_protocol::resp::{Args, Output, Proto};
use std::cell::Cell;
use std::ptr::NonNull;

/// How a function receives its keys and arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Style {
    /// In the global variables KEYS and ARGV.
    Script,
    /// As function arguments.
    Function,
}

/// An error that ended a run.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    /// The error message for the client.
    pub text: Vec<u8>,
    /// Whether the error has already been counted.
    pub counted: bool,
}

/// How to continue after a time check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Continue the script.
    Continue,
    /// Raise an error with this text repeatedly until the script ends.
    Kill(&'static str),
}

/// The access of a run to the node.
pub trait Host {
    /// Whether a script is running. Otherwise a library is being loaded, and only [`Host::interrupt`] may be
    /// called.
    fn is_script(&self) -> bool;
    /// Runs a command and appends its reply to `out`. An error means that the command was rejected; it has
    /// then been counted.
    fn call(&mut self, args: Args<'_>, out: &mut Output) -> Result<(), String>;
    /// Like [`Host::call`] if the script does not look at the reply, so that the command may run later. `raises` says
    /// whether an error would end the script.
    fn call_unread(&mut self, args: Args<'_>, _raises: bool, out: &mut Output) -> Result<(), String> {
        self.call(args, out)
    }
    /// Whether the user may run a command; `None` if the command does not exist.
    fn may_run(&mut self, args: Args<'_>) -> Option<bool>;
    /// The protocol version of the replies that the script receives.
    fn proto(&self) -> Proto;
    /// Sets the protocol version of the replies that the script receives.
    fn set_proto(&mut self, proto: Proto);
    /// Writes a log message; `level` ranges from 0 (debug) to 3 (warning).
    fn log(&mut self, level: i64, text: &str);
    /// Counts an error in a reply.
    fn count_error(&mut self, text: &[u8]);
    /// Checks the time. Called periodically.
    fn interrupt(&mut self) -> Verdict;
    /// Whether [`Host::interrupt`] is due because of the elapsed time. Checked after each command, regardless
    /// of the number of executed instructions.
    fn is_due(&self) -> bool;
}

thread_local! {
    static HOST: Cell<Option<NonNull<dyn Host>>> = const { Cell::new(None) };
}

/// Calls `work` with `host` in the slot.
pub(crate) fn enter<R>(host: &mut dyn Host, work: impl FnOnce() -> R) -> R {
    struct Leave(Option<NonNull<dyn Host>>);
    impl Drop for Leave {
        fn drop(&mut self) {
            HOST.set(self.0);
        }
    }
    let pointer: NonNull<dyn Host + '_> = NonNull::from(host);
    // SAFETY: only the lifetime is erased, and the pointer leaves the slot before `host` can be used again.
    let pointer = unsafe { std::mem::transmute::<NonNull<dyn Host + '_>, NonNull<dyn Host>>(pointer) };
    let _leave = Leave(HOST.replace(Some(pointer)));
    work()
}

/// Calls `work` with the host of the current run; returns `None` if there is none.
pub(crate) fn with<R>(work: impl FnOnce(&mut dyn Host) -> R) -> Option<R> {
    struct PutBack(NonNull<dyn Host>);
    impl Drop for PutBack {
        fn drop(&mut self) {
            HOST.set(Some(self.0));
        }
    }
    let mut taken = PutBack(HOST.take()?);
    // SAFETY: `enter` keeps its exclusive borrow while the pointer is in the slot, and it is not in the slot
    // now.
    Some(work(unsafe { taken.0.as_mut() }))
}

/// Calls `work` with the host of the current script; returns `None` outside a script.
pub(crate) fn with_script<R>(work: impl FnOnce(&mut dyn Host) -> R) -> Option<R> {
    with(|host| host.is_script().then(|| work(host))).flatten()
}
