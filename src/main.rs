//! The `shoal` binary: turns arguments into a running node, and its end into an exit code.

use shoal::config::{Config, Startup, id};
use shoal::error::Error;
use shoal::internals::node::must_be_reached;
use shoal::internals::node::service::{self, PidFile};
use shoal::internals::{memory, process};
use shoal::{Node, Signals};
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::vec::IntoIter;

/// Runs a subcommand with the arguments after its name.
type Subcommand = fn(IntoIter<OsString>) -> ExitCode;

const SUBCOMMANDS: [(&str, Subcommand); 6] = [
    ("compare", shoal::internals::import::compare::run),
    ("health", shoal::internals::node::health::check),
    ("init", shoal::internals::tools::init::run),
    ("local", run_local),
    ("restore", shoal::internals::import::restore::run),
    ("status", shoal::internals::tools::status::run),
];
/// The image's entry point puts this file before a container's command.
const FILE_OF_IMAGE: &str = "/etc/shoal.conf";

#[global_allocator]
static ALLOCATOR: memory::Counting<memory::Mimalloc> = memory::Counting(memory::Mimalloc);

fn main() -> ExitCode {
    if let Some(commit) = shoal_commit::commit!() {
        process::version::set_commit(commit);
    }
    // SAFETY: no thread has been started, and nothing else reads the arguments.
    let mut args = unsafe { process::title::take_arguments() };
    skip_entry_point(&mut args);
    spell_out(&mut args);
    if let Some((name, run)) = args.first().and_then(subcommand) {
        process::title::show_subcommand(name);
        return run(args.split_off(1).into_iter());
    }
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let text = shoal::error::chain(&error);
            // Do not print an error twice on a terminal. What ended a running node is already in the log.
            if shoal::internals::node::log::is_in_a_file() && !matches!(error, Error::Failed(_)) {
                tracing::error!("cannot start: {text}");
            }
            eprintln!("shoal: {text}");
            ExitCode::FAILURE
        }
    }
}

fn subcommand(word: &OsString) -> Option<(&'static str, Subcommand)> {
    SUBCOMMANDS.into_iter().find(|(name, _)| word == name)
}

/// Drops the image's file if the container's command runs no node.
fn skip_entry_point(args: &mut Vec<OsString>) {
    let start = 1 + usize::from(args.get(1).is_some_and(|word| word == "shoal"));
    let is_command = |word: &OsString| {
        (subcommand(word).is_some() || word == "help" || word == "version") && !Path::new(word).is_file()
    };
    if args.get(start).is_some_and(is_command) && args[0] == FILE_OF_IMAGE {
        args.drain(..start);
    }
}

/// Turns `help`, `help SUBCOMMAND` and `version` into the options that they stand for, unless a file has that name.
fn spell_out(args: &mut [OsString]) {
    let is = |word: &str| args.first().is_some_and(|first| first == word && !Path::new(first).is_file());
    if is("version") {
        args[0] = "--version".into();
    } else if is("help") {
        args[0] = "--help".into();
        if let [help, word] = args
            && subcommand(word).is_some()
        {
            std::mem::swap(help, word);
        }
    }
}

/// Has the allocator serve a node. This comes first.
fn take_the_heap() {
    memory::dedicate();
    // SAFETY: that is the global allocator, no thread has been started, and nothing large is allocated.
    unsafe { memory::Mimalloc::install() };
}

fn run_local(args: IntoIter<OsString>) -> ExitCode {
    take_the_heap();
    shoal::internals::local::run(args)
}

fn run(args: Vec<OsString>) -> Result<(), Error> {
    take_the_heap();
    let config = match shoal::internals::node::check::parse_command_line(args)? {
        Startup::Print(text) => {
            print!("{text}");
            return Ok(());
        }
        Startup::Serve(config) => *config,
    };
    process::title::show(&config);
    must_be_reached(&config)?;
    if config.flag(id::DISABLE_THP) {
        process::avoid_huge_pages();
    }
    let background = service::detach(&config)?;
    shoal::internals::node::log::start(&config)?;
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
