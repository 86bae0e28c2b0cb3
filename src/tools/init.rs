//! `shoal init`: writes the configuration files of a new cluster and its gateways, with new secrets.

mod files;
mod plan;
mod steps;

use crate::import::tool;
use crate::os;
use crate::text::secret;
use files::Secrets;
use plan::Plan;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const FAILED: u8 = 1;
const SECRET_DIGITS: usize = 48;

/// Runs the command with the arguments after `init`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    tool::run("init", FAILED, Plan::parse(args), async |mut plan| {
        plan.avoid_ports(is_in_use)?;
        let secrets = Secrets { cluster: new_secret()?, password: new_secret()? };
        let mut made = Vec::new();
        if let Err(why) = write_all(&plan, &secrets, &mut made) {
            // Some files would not fit the others of a second attempt.
            made.iter().for_each(|path| _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path)));
            return Err(why);
        }
        io::stdout().write_all(steps::of(&plan).as_bytes()).map(|()| 0).map_err(|error| error.to_string())
    })
}

fn is_in_use(host: &str, port: u16) -> bool {
    TcpListener::bind((host, port)).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

fn new_secret() -> Result<String, String> {
    secret::new(SECRET_DIGITS).map_err(|error| format!("the system gives no random numbers: {error}"))
}

/// Creates the files and directories of the `plan`, and adds each to those that were `made`.
fn write_all(plan: &Plan, secrets: &Secrets, made: &mut Vec<PathBuf>) -> Result<(), String> {
    os::create_private_dir(&plan.dir)
        .map_err(|error| format!("cannot create {}: {error}", plan.dir.display()))?;
    for (name, text) in files::all(plan, secrets) {
        let path = plan.dir.join(name);
        let mut file = os::private_file().write(true).create_new(true).open(&path).map_err(refusal(&path))?;
        made.push(path.clone());
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(refusal(&path))?;
    }
    for path in plan.nodes.iter().filter_map(|node| plan.trial_dir(node)) {
        fs::create_dir(&path).map_err(refusal(&path))?;
        made.push(path);
    }
    os::sync_path(&plan.dir).map_err(refusal(&plan.dir))
}

fn refusal(path: &Path) -> impl Fn(io::Error) -> String {
    move |error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            format!("{} exists, so nothing was written: name another directory with --dir", path.display())
        }
        _ => format!("cannot write {}: {error}", path.display()),
    }
}
