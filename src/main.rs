//! The `shoal` binary: turns arguments into a running node, and its end into an exit code.

use shoal::config::{Config, Startup, id};
use shoal::error::Error;
use shoal::node::must_be_reached;
use shoal::node::service::{self, PidFile};
use shoal::{Node, Signals, memory, process};
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: memory::Counting<memory::Mimalloc> = memory::Counting(memory::Mimalloc);

fn main() -> ExitCode {
    if let Some(commit) = shoal_commit::commit!() {
        process::version::set_commit(commit);
    }
    match std::env::args_os().nth(1).as_ref().and_then(|word| word.to_str()) {
        Some("compare") => return shoal::import::compare::run(std::env::args_os().skip(2)),
        Some("restore") => return shoal::import::restore::run(std::env::args_os().skip(2)),
        Some("health") => return shoal::node::health::check(std::env::args_os().skip(2)),
        _ => {}
    }
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let text = shoal::error::chain(&error);
            // Do not print an error twice on a terminal. What ended a running node is already in the log.
            if shoal::node::log::is_in_a_file() && !matches!(error, Error::Failed(_)) {
                tracing::error!("cannot start: {text}");
            }
            eprintln!("shoal: {text}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Error> {
    memory::dedicate();
    // SAFETY: that is the global allocator, no thread has been started, and nothing large is allocated.
    unsafe { memory::Mimalloc::install() };
    let config = match shoal::node::check::parse_command_line(std::env::args_os().skip(1))? {
        Startup::Print(text) => {
            print!("{text}");
            return Ok(());
        }
        Startup::Serve(config) => *config,
    };
    must_be_reached(&config)?;
    if config.flag(id::DISABLE_THP) {
        process::avoid_huge_pages();
    }
    let background = service::detach(&config)?;
    shoal::node::log::start(&config)?;
    introduce(&config);
    service::switch_user(&config)?;
    let mut signals = Signals::catch()?;
    // Init scripts look for the process while it loads its data, too.
    let _early_pid_file = PidFile::write_if_free(&config);
    let Some(node) = Node::start_unless(config, &mut signals)? else {
        tracing::info!("told to stop while loading; Shoal is now ready to exit, bye bye...");
        return Ok(());
    };
    let _pid_file = PidFile::write(&node.state().config);
    service::announce(&node);
    if let Some(background) = background {
        background.ready().map_err(|source| Error::Thread { source })?;
    }
    let state = std::sync::Arc::clone(node.state());
    node.run_until(signals);
    state.failure().map_or(Ok(()), |why| Err(Error::Failed(why.to_string())))
}

/// Logs the version, the memory limit, and the configured directives that have no effect.
fn introduce(config: &Config) {
    let file = config.file().map_or("none".into(), |file| file.display().to_string());
    let (version, pid) = (process::version::line(), std::process::id());
    tracing::info!("{version}, PID: {pid}, configuration file: {file}");
    if let limit @ 1.. = config.size(id::MAXMEMORY) {
        tracing::info!("maxmemory: {limit} bytes, policy: {}", config.choice(id::MAXMEMORY_POLICY));
    }
    config.module_notes().iter().for_each(|note| tracing::warn!("{note}"));
    if let Some(vain) = config.set_in_vain() {
        tracing::warn!("directives that have no effect here: {vain}");
    }
}
