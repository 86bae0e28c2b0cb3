//! Runs a command whose tests share a cluster: `with_cluster SHOAL COMMAND...`.

use std::path::Path;
use std::process::{Command, ExitCode};

fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    let [binary, program, args @ ..] = &args[..] else {
        return Err("usage: with_cluster SHOAL COMMAND...".into());
    };
    let mut command = Command::new(program);
    command.args(args);
    // The nodes start in directories of their own.
    let status = shoal_testkit::shared::lend_to(command, &Path::new(binary).canonicalize()?)?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
