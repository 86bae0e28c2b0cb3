//! The life of a process: signals, forks, its user and its terminal.

use crate::os;
use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use tokio::signal::unix::{SignalKind, signal};

/// A signal that is caught. Creating one needs a runtime.
pub struct Signal(tokio::signal::unix::Signal);

impl Signal {
    pub fn terminate() -> io::Result<Signal> {
        signal(SignalKind::terminate()).map(Signal)
    }

    pub fn interrupt() -> io::Result<Signal> {
        signal(SignalKind::interrupt()).map(Signal)
    }

    pub fn hangup() -> io::Result<Signal> {
        signal(SignalKind::hangup()).map(Signal)
    }

    /// Waits for the signal; `None` if it can no longer arrive.
    pub async fn recv(&mut self) -> Option<()> {
        self.0.recv().await
    }
}

/// Keeps Ctrl-C and the end of the terminal from reaching this process, unless it leads its process group.
pub fn leave_terminal() {
    // SAFETY: the call has no arguments.
    unsafe { libc::setsid() };
}

/// Lets a child run again if SIGSTOP has suspended it. It must not have been waited for.
pub fn resume(child: &Child) {
    // SAFETY: the call takes only numbers.
    unsafe { libc::kill(child.id() as libc::pid_t, libc::SIGCONT) };
}

/// Lets the child outlive this process. It inherits no descriptors but the standard streams that `command` gives it.
pub fn detached(command: &mut Command) {
    /// The last descriptor to close if the system does not list them.
    const LAST_UNLISTED: i32 = 1 << 16;
    // Rust's own close at `exec`, but those that this process has inherited do not.
    let listed = fs::read_dir("/dev/fd").into_iter().flatten().flatten();
    let last =
        listed.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).max().unwrap_or(LAST_UNLISTED);
    // SAFETY: both calls take only numbers, and are allowed between `fork` and `exec`.
    unsafe {
        command.pre_exec(move || {
            leave_terminal();
            for fd in 3..=last {
                libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC);
            }
            Ok(())
        })
    };
}

/// 0 until forks are counted.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// A number that stays the same in a process, and is higher in a child that it forks after the first call.
#[inline]
pub fn forks() -> u32 {
    match FORKS.load(Relaxed) {
        0 => count_forks(),
        forks => forks,
    }
}

/// Takes no lock, as a child might inherit it locked. If two threads get here, each fork counts twice, which does no harm.
#[cold]
fn count_forks() -> u32 {
    extern "C" fn in_child() {
        FORKS.fetch_add(1, Relaxed);
    }
    // SAFETY: the handler only changes an atomic number.
    let error = unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
    assert_eq!(error, 0, "there is memory for a fork handler");
    FORKS.fetch_max(1, Relaxed).max(1)
}

/// Returns true in the child, and false in the parent.
///
/// # Safety
/// No other thread may run.
pub unsafe fn fork() -> io::Result<bool> {
    // SAFETY: there is one thread, so the child finds no lock taken by another.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        pid => Ok(pid == 0),
    }
}

/// Connects the three standard streams to nothing.
pub fn silence_standard_streams() -> io::Result<()> {
    let nothing = File::options().read(true).write(true).open("/dev/null")?;
    for stream in 0..3 {
        // SAFETY: both are open descriptors of this process.
        if unsafe { libc::dup2(nothing.as_raw_fd(), stream) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Becomes the user with this `name`, with that user's group and no other, if this process is root's. `as_root` runs just before.
/// Call this before starting threads.
pub fn switch_user(name: &[u8], as_root: impl FnOnce()) -> io::Result<()> {
    // SAFETY: the call has no arguments and cannot fail.
    if unsafe { libc::geteuid() } != 0 {
        return Ok(());
    }
    let name = CString::new(name).map_err(io::Error::other)?;
    // SAFETY: `name` ends with a NUL. The result is null or valid until the next such call, which no other
    // thread makes.
    let found = unsafe { libc::getpwnam(name.as_ptr()).as_ref() }.map(|user| (user.pw_uid, user.pw_gid));
    let (user, group) = found.ok_or_else(|| io::Error::other("there is no such user"))?;
    if user == 0 {
        return Ok(());
    }
    as_root();
    // SAFETY: the calls take numbers, and a list of no groups.
    let is_done = unsafe {
        libc::setgroups(0, std::ptr::null()) == 0 && libc::setgid(group) == 0 && libc::setuid(user) == 0
    };
    if is_done { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Whether a process can change what the process list shows of it.
pub const HAS_TITLES: bool = true;

/// The memory that the process list shows: that of `args`, then that of the environment, which is copied away.
///
/// # Safety
/// No other thread may run, and neither this nor [`std::env::args`] may be called afterwards.
pub unsafe fn take_argument_memory(args: &[Vec<u8>]) -> Option<&'static mut [u8]> {
    // SAFETY: the kernel puts the arguments, the environment and the program's path into writable memory one behind
    // the other, each with a NUL. `end` only passes strings that are found there. No other thread uses the environment,
    // a list that ends with null.
    unsafe {
        let (start, mut variable) = os::first_argument_and_environment();
        if start.is_null() || args.is_empty() {
            return None;
        }
        let mut end = start;
        for arg in args {
            if CStr::from_ptr(end).to_bytes() != arg {
                return None;
            }
            end = end.add(arg.len() + 1);
        }
        while !variable.is_null() && *variable == end {
            let copy = CStr::from_ptr(end).to_owned();
            end = end.add(copy.count_bytes() + 1);
            *variable = copy.into_raw();
            variable = variable.add(1);
        }
        Some(std::slice::from_raw_parts_mut(start.cast(), end.offset_from_unsigned(start)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_child_counts_a_fork() {
        let before = forks();
        let check = move || if forks() > before { Ok(()) } else { Err(io::ErrorKind::Other.into()) };
        // SAFETY: the check only reads an atomic number.
        assert!(unsafe { Command::new("true").pre_exec(check).status() }.unwrap().success());
        assert_eq!(forks(), before);
    }

    #[test]
    fn a_detached_child_inherits_no_descriptor() {
        let file = File::open("/dev/null").unwrap();
        // SAFETY: the call takes only numbers.
        unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFD, 0) };
        let mut has_it = Command::new("test");
        has_it.arg("-e").arg(format!("/dev/fd/{}", file.as_raw_fd()));
        assert!(has_it.status().unwrap().success());
        detached(&mut has_it);
        assert!(!has_it.status().unwrap().success());
    }
}
