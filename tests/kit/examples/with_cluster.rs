//! Runs a command beside the cluster that tests share: `with_cluster SHOAL COMMAND...`.

use std::path::Path;
use std::process::{Command, ExitCode};

use shoal_testkit::shared::SharedCluster;

fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    let [binary, program, args @ ..] = &args[..] else {
        return Err("usage: with_cluster SHOAL COMMAND...".into());
    };
    // The nodes start in directories of their own.
    let cluster = SharedCluster::start(&Path::new(binary).canonicalize()?)?;
    let mut command = Command::new(program);
    cluster.offer_to(command.args(args));
    Ok(if command.status()?.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
