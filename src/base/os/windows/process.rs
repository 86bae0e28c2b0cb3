//! The life of a process. Events of the console stand for signals, and nothing forks.

use crate::os::fallback::unsupported;
use std::io;
use std::os::windows::process::CommandExt;
use std::process::{Child, Command};
use tokio::signal::windows::{CtrlBreak, CtrlC, CtrlClose, ctrl_break, ctrl_c, ctrl_close};
use windows_sys::Win32::Foundation::{HANDLE_FLAG_INHERIT, SetHandleInformation, TRUE};
use windows_sys::Win32::System::Console::SetConsoleCtrlHandler;
use windows_sys::Win32::System::Threading::{CREATE_NEW_PROCESS_GROUP, CREATE_NO_WINDOW};

pub enum Signal {
    Terminate(CtrlBreak, CtrlClose),
    Interrupt(CtrlC),
    Hangup,
}

impl Signal {
    pub fn terminate() -> io::Result<Signal> {
        Ok(Signal::Terminate(ctrl_break()?, ctrl_close()?))
    }

    pub fn interrupt() -> io::Result<Signal> {
        ctrl_c().map(Signal::Interrupt)
    }

    pub fn hangup() -> io::Result<Signal> {
        Ok(Signal::Hangup)
    }

    pub async fn recv(&mut self) -> Option<()> {
        match self {
            Signal::Terminate(key, window) => tokio::select! {
                event = key.recv() => event,
                event = window.recv() => event,
            },
            Signal::Interrupt(key) => key.recv().await,
            Signal::Hangup => None,
        }
    }
}

/// Only ignores Ctrl-C, so that warnings still reach the console.
pub fn leave_terminal() {
    // SAFETY: without a handler, the call only sets a flag of the process.
    unsafe { SetConsoleCtrlHandler(None, TRUE) };
}

pub fn resume(_: &Child) {}

/// No other thread may be starting a process, as that could lose its standard streams.
pub fn detached(command: &mut Command) {
    /// Handles are multiples of 4, and free ones are used again. This covers a parent that had 16,384.
    const LAST_HANDLE: usize = 1 << 16;
    // `Command` passes on every inheritable handle, and makes such copies of the child's streams by itself.
    for handle in (4..=LAST_HANDLE).step_by(4) {
        // SAFETY: the call fails for a number that is no handle, and otherwise changes only this flag.
        unsafe { SetHandleInformation(handle as _, HANDLE_FLAG_INHERIT, 0) };
    }
    // With no console at all, each of its own children would open a window.
    command.creation_flags(CREATE_NO_WINDOW | CREATE_NEW_PROCESS_GROUP);
}

#[inline]
pub fn forks() -> u32 {
    1
}

/// # Safety
/// As on Linux.
pub unsafe fn fork() -> io::Result<bool> {
    Err(unsupported())
}

pub fn silence_standard_streams() -> io::Result<()> {
    Err(unsupported())
}

pub fn switch_user(_: &[u8], _: impl FnOnce()) -> io::Result<()> {
    Err(unsupported())
}

pub const HAS_TITLES: bool = false;

/// # Safety
/// As on Linux.
pub unsafe fn take_argument_memory(_: &[Vec<u8>]) -> Option<&'static mut [u8]> {
    None
}
