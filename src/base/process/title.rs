//! What `ps` shows of this process. Every user of the machine can read its arguments, which may have passwords.
//!
//! The kernel shows the memory in which it has passed the arguments, so that is overwritten. A longer title goes on
//! into the environment, which follows it and is copied away first. A program that embeds a node keeps its title.

use crate::config::{Config, id, to_bytes};
use crate::os;
use parking_lot::Mutex;
use std::ffi::OsString;

static AREA: Mutex<Option<Area>> = Mutex::new(None);

/// The memory that the kernel shows.
struct Area {
    /// The arguments, then the environment.
    bytes: &'static mut [u8],
    /// How many of them the arguments or a title have taken.
    used: usize,
    args: Vec<Vec<u8>>,
}

/// Returns the arguments after the program's name, and removes them from the process list.
///
/// # Safety
/// No other thread may run, and neither this nor [`std::env::args`] may be called afterwards.
pub unsafe fn take_arguments() -> Vec<OsString> {
    let args: Vec<OsString> = std::env::args_os().collect();
    // SAFETY: the caller's promises are the same.
    *AREA.lock() = unsafe { Area::claim(args.iter().map(|arg| arg.as_encoded_bytes().to_vec()).collect()) };
    show_subcommand("");
    args.into_iter().skip(1).collect()
}

/// Shows the program, and the `name` of what it does.
pub fn show_subcommand(name: &str) {
    if let Some(area) = &mut *AREA.lock() {
        area.write([&area.args[0][..], b" ", name.as_bytes()].concat().trim_ascii());
    }
}

/// Shows what `proc-title-template` says, or with `set-proc-title no` the arguments.
pub fn show(config: &Config) {
    let Some(area) = &mut *AREA.lock() else { return };
    if config.flag(id::SET_PROC_TITLE) {
        area.write(to_bytes(&expand(config, &String::from_utf8_lossy(&area.args[0]))).trim_ascii());
    } else {
        area.write(&area.args.join(&0));
    }
}

impl Area {
    /// # Safety
    /// As for [`take_arguments`].
    unsafe fn claim(args: Vec<Vec<u8>>) -> Option<Area> {
        // SAFETY: the caller's promises are the same.
        let bytes = unsafe { os::take_argument_memory(&args) }?;
        let used = args.iter().map(|arg| arg.len() + 1).sum();
        Some(Area { bytes, used, args })
    }

    fn write(&mut self, title: &[u8]) {
        let len = title.len().min(self.bytes.len() - 1);
        self.used = self.used.max(len + 1);
        self.bytes[..len].copy_from_slice(&title[..len]);
        self.bytes[len..self.used].fill(0);
    }
}

fn expand(config: &Config, program: &str) -> String {
    let variables = [
        ("{title}", program.into()),
        ("{listen-addr}", listen_address(config)),
        ("{server-mode}", if config.flag(id::CLUSTER_ENABLED) { "[cluster]" } else { "" }.into()),
        ("{port}", config.print(id::PORT)),
        ("{tls-port}", config.print(id::TLS_PORT)),
        ("{unixsocket}", config.print(id::UNIXSOCKET)),
        ("{config-file}", config.file().map_or("-".into(), |file| file.display().to_string())),
    ];
    let fill =
        |part: &str| variables.iter().fold(part.to_string(), |text, (name, value)| text.replace(name, value));
    config.text(id::PROC_TITLE_TEMPLATE).split("{{").map(fill).collect::<Vec<_>>().join("{")
}

fn listen_address(config: &Config) -> String {
    let ports =
        [id::PORT, id::TLS_PORT, id::MEMCACHED_PORT, id::MEMCACHED_TLS_PORT].map(|port| config.int(port));
    if let Some(port) = ports.into_iter().find(|port| *port != 0) {
        return format!("{}:{port}", config.bind_addresses().first().map_or("*", |first| &first.address));
    }
    let socket = config.path(id::UNIXSOCKET).or_else(|| config.path(id::MEMCACHED_UNIXSOCKET));
    socket.map_or_else(String::new, |path| format!("unixsocket:{}", path.display()))
}
