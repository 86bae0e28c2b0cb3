//! Parses the command line: the configuration files to read, and directives that override them.
//!
//! `--name word...` has the same effect as a line `name word...` in a file that is read last. Every directive
//! therefore works in both places, and the command line takes precedence. Options of memcached may stand among
//! the directives.

use std::ffi::OsString;
use std::io::Read;

use super::complaint::name_in;
use super::encoding::{decode, to_bytes, to_path, to_text};
use super::table::Id;
use super::{Config, PORTS, file, id, memcached, secrets, twemproxy};
use crate::error::{Error, Place};

const USAGE: &str = "\
Usage: shoal [FILE]... [-] [--DIRECTIVE VALUE... | -OPTION [VALUE]]...
       shoal SUBCOMMAND [ARGUMENT]...

Runs a node of Shoal, a distributed in-memory cache for the clients of Redis and memcached.

Subcommands, each with its own --help:
  init ADDRESS...         write the files of a new cluster and its gateways
  status [ADDRESS]        say whether a cluster is healthy, and what to do if not
  local [--nodes N]       run a server as the child of a program or test
  compare SOURCE TARGET   check that two servers hold the same data
  restore FILE... TARGET  fill a running node or cluster from snapshots
  health [--safe]         ask a node whether it serves, or may stop

Arguments of a node:
  FILE                  read this configuration file: Shoal's, a redis.conf, memcached.conf or nutcracker.yml
                        (conf/shoal.conf lists all directives)
  -                     read more lines from the standard input
  --DIRECTIVE VALUE...  set a directive, over what the file says; or --DIRECTIVE=VALUE
  -OPTION [VALUE]       an option of memcached, such as -m -p -l -c -I -t -M -u -d -P. Without a file of
                        directives, the node evicts when it is full, and serves Redis clients only with --port
  --check-config        as the first or last argument: check the configuration and exit
  -V, --version         print the version and the commit, and exit; so does -v on its own
  -h, --help            print this and exit

Examples:
  shoal                                     a node on 127.0.0.1, ports 6379 and 11211
  shoal /etc/shoal.conf --port 7000
  shoal --bind '* -::*' --maxmemory 4gb --maxmemory-policy allkeys-adaptive
  shoal --port 7001 --memcached-port 0 --join 10.0.0.1:6379
  shoal --gateway yes --join 10.0.0.1:6379 --cluster-secret-file /etc/shoal/secret
  shoal -m 1024 -p 11211 -l 127.0.0.1
";

/// Servers whose name may precede the arguments, as in the command of a container. It is skipped.
const PROGRAMS: [&str; 4] = ["shoal", "redis-server", "valkey-server", "memcached"];

/// The action that the command line requests.
#[derive(Debug)]
pub enum Startup {
    /// Start the server with this configuration.
    Serve(Box<Config>),
    /// Print this text to the standard output and exit with code 0.
    Print(String),
}

/// An item of the command line.
enum Item {
    /// The name of a directive without its dashes, then its words.
    Directive(Vec<String>),
    /// An option of memcached.
    Option(memcached::Given),
}

/// Parses the arguments after the program's name, and reads the files or standard input they refer to.
pub fn parse_command_line(args: impl IntoIterator<Item = OsString>) -> Result<Startup, Error> {
    parse_and_check(args, |_| Ok(String::new()))
}

/// [`parse_command_line`] with a further `check` for `--check-config`, which returns its remarks.
pub fn parse_and_check(
    args: impl IntoIterator<Item = OsString>,
    check: fn(Config) -> Result<String, Error>,
) -> Result<Startup, Error> {
    let args: Vec<String> = args.into_iter().map(|arg| to_text(arg.as_encoded_bytes())).collect();
    let mut args = args.as_slice();
    let mut only_check = skip(&mut args, |arg| arg == "--check-config").is_some();
    if let [others @ .., last] = args
        && last == "--check-config"
    {
        (args, only_check) = (others, true);
    }
    let mut config = Config::default();
    let (mut is_memcached, mut is_other_server) = (false, false);
    let mut files_of_pools = Vec::new();
    while let Some(arg) = skip(&mut args, |arg| is_file_or_program(arg, config.file.is_none())) {
        match program(arg) {
            Some(name) => {
                is_memcached |= name == "memcached";
                is_other_server |= name != "shoal";
                config.origins.note_program(name);
            }
            None if twemproxy::is_its_file(&to_path(arg)) => files_of_pools.push(to_path(arg)),
            None if is_mistaken_subcommand(arg) => {
                return Err(Error::CommandLine(format!(
                    "{arg} is neither a file nor a subcommand: see 'shoal --help'"
                )));
            }
            None => file::load(&mut config, &to_path(arg))?,
        }
    }
    if is_memcached {
        config.memcached.get_or_insert_default();
    }
    match args.first().map(String::as_str) {
        Some("-v") if args.len() == 1 && config.memcached.is_none() => return Ok(Startup::Print(version())),
        Some("-V" | "--version") => return Ok(Startup::Print(version())),
        Some("-h" | "--help") => return Ok(Startup::Print(USAGE.into())),
        _ => {}
    }
    if skip(&mut args, |arg| arg == "-").is_some() {
        let mut text = Vec::new();
        let read = std::io::stdin().read_to_end(&mut text).and_then(|_| decode(&text));
        let text = read.map_err(|source| Error::Read { path: "the standard input".into(), source })?;
        file::load_standard_input(&mut config, &text)?;
    }
    secrets::take_from_environment(&mut config)?;
    apply(&mut config, args, is_memcached)?;
    memcached::finish(&mut config)?;
    twemproxy::load(&mut config, &files_of_pools)?;
    if !is_other_server {
        preset_admin_port(&config)?;
    }
    config.check()?;
    if !only_check {
        return Ok(Startup::Serve(Box::new(config)));
    }
    config.check_listeners()?;
    let vain = config.set_in_vain().map(|vain| format!("Directives that have no effect here: {vain}\n"));
    let memory = config.maxmemory_warning().map(|warning| format!("Warning: {warning}\n"));
    let modules = config.module_notes().iter().map(|note| format!("{note}\n")).collect();
    let remarks: String = [Some(modules), vain, memory, Some(check(config)?)].into_iter().flatten().collect();
    Ok(Startup::Print(format!("The configuration is correct.\n{remarks}")))
}

/// Gives `admin-port` the default that the environment names, as the container image does.
///
/// Nobody has asked for this port, so it must not open a node whose plain port is closed, nor keep one from starting.
/// The command line of another server does not get it: the number may be that of its exporter.
fn preset_admin_port(config: &Config) -> Result<(), Error> {
    const VARIABLE: &str = "SHOAL_ADMIN_PORT";
    let Some(text) = std::env::var_os(VARIABLE).filter(|text| !text.is_empty()) else { return Ok(()) };
    let port = text.to_str().and_then(|text| text.parse::<u16>().ok());
    let port = port.ok_or_else(|| Error::Conflict(format!("{VARIABLE} must be a port, not {text:?}")))?;
    let is_own = PORTS.iter().any(|&other| config.int(other) == i64::from(port));
    if config.int(id::PORT) != 0 && !is_own && crate::process::listening(port).is_empty() {
        config.preset(id::ADMIN_PORT, &port.to_string());
    }
    Ok(())
}

/// Whether an argument before the first dash names a file or a program, and is no directive without its dashes.
fn is_file_or_program(arg: &str, is_first: bool) -> bool {
    let is_line = arg.split_once(['=', ' ']).is_some_and(|(name, _)| {
        // Word processors make a longer dash of two.
        file::is_directive(name.trim_start_matches(|char: char| !char.is_ascii()))
    });
    !arg.starts_with('-') && !is_line && (is_first || !file::is_directive(arg))
}

/// Whether `arg` is a plain word such as `start`, and no file has that name.
fn is_mistaken_subcommand(arg: &str) -> bool {
    !arg.is_empty() && arg.bytes().all(|byte| byte.is_ascii_lowercase()) && !to_path(arg).exists()
}

/// The name of the server that `arg` would start.
fn program(arg: &str) -> Option<&str> {
    let name = arg.rsplit_once("bin/").map_or(arg, |(_, name)| name);
    PROGRAMS.contains(&name).then_some(name)
}

/// Applies the directives and options in `args`. `is_memcached`: whether they follow that program's name.
fn apply(config: &mut Config, args: &[String], is_memcached: bool) -> Result<(), Error> {
    let items = items(args)?;
    let has_options =
        is_memcached || items.iter().any(|item| matches!(item, Item::Option((letter, _)) if *letter != 'v'));
    // memcached has `--port` and `--user`, too. The first is its own among its long options.
    let is_long =
        |arg: &String| arg.strip_prefix("--").is_some_and(|name| memcached::is_long_option(name_in(name)));
    let names_port = |item: &Item| match item {
        Item::Directive(words) => Id::find(&words[0]) == Some(id::MEMCACHED_PORT),
        Item::Option((letter, _)) => *letter == 'p',
    };
    let takes_port = has_options
        && !config.origins.excludes_memcached()
        && (is_memcached || args.iter().any(is_long))
        && !items.iter().any(names_port);
    for item in items {
        let option = match item {
            Item::Option(given) => given,
            Item::Directive(words) => match words.as_slice() {
                [name, port] if takes_port && name == "port" => ('p', port.clone()),
                [name, user] if has_options && name == "user" => ('u', user.clone()),
                _ => {
                    file::apply(config, &Place::CommandLine, &words, 0)?;
                    continue;
                }
            },
        };
        memcached::apply(config, &Place::CommandLine, &option)?;
    }
    Ok(())
}

/// Removes and returns the first argument if `is_such` accepts it.
fn skip<'a>(args: &mut &'a [String], is_such: impl Fn(&str) -> bool) -> Option<&'a str> {
    let (first, rest) = args.split_first().filter(|(first, _)| is_such(first))?;
    *args = rest;
    Some(first)
}

/// Splits arguments into directives and options.
///
/// An argument with two dashes is a name, but right after a name it is a value, as a password may begin with
/// dashes. Only `--save` may lack its value, as in `--save --port 7000`. The first name may lack the dashes.
fn items(mut args: &[String]) -> Result<Vec<Item>, Error> {
    let mut all = Vec::new();
    while let Some((arg, rest)) = args.split_first() {
        let bare = Some(arg.as_str()).filter(|arg| all.is_empty() && file::is_directive(name_in(arg)));
        let name = arg.strip_prefix("--").filter(|name| !name.is_empty()).or(bare);
        match (name, all.last_mut()) {
            (_, Some(Item::Directive(last))) if last.len() == 1 && !last[0].eq_ignore_ascii_case("save") => {
                last.push(arg.clone())
            }
            (Some(line), _) if !memcached::is_long_option(name_in(line)) => {
                all.push(Item::Directive(words(line)?))
            }
            (None, Some(Item::Directive(last))) if continues(&last[0], arg) => last.push(arg.clone()),
            _ => {
                all.extend(
                    memcached::take(&mut args).map_err(Error::CommandLine)?.into_iter().map(Item::Option),
                );
                continue;
            }
        }
        args = rest;
    }
    Ok(all)
}

/// The words of an argument that begins with the name of a directive.
fn words(line: &str) -> Result<Vec<String>, Error> {
    match assigned(line) {
        Some((name, value)) => Ok(vec![name.into(), value.into()]),
        // A single argument such as `"--maxmemory 1gb"` is a complete line.
        None if line.trim_ascii().contains(' ') => file::words_of(&Place::CommandLine, &to_bytes(line)),
        None => Ok(vec![line.into()]),
    }
}

/// Whether `arg` is a further word of the directive `name`, and not an option. Optional addresses and ACL rules
/// begin with a dash.
fn continues(name: &str, arg: &str) -> bool {
    let Some(letters) =
        arg.strip_prefix('-').filter(|rest| rest.starts_with(|char: char| char.is_ascii_alphabetic()))
    else {
        return true;
    };
    let has_dashed_words = match Id::find(name) {
        // The rest of a password with a space must not pass for an option.
        Some(id) => id.row().sensitive || id == id::BIND && !file::is_directive(name_in(letters)),
        None => true,
    };
    has_dashed_words && !memcached::is_plain_option(arg)
}

/// Splits `name=value` if there is such a directive.
fn assigned(line: &str) -> Option<(&str, &str)> {
    line.split_once('=').filter(|(name, _)| file::is_directive(name))
}

fn version() -> String {
    crate::process::version::line() + "\n"
}
