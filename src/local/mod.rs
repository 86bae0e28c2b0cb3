//! `shoal local`: a server that a program starts as its child, and that ends with it.
//!
//! The parent holds a pipe to the standard input. The system closes that however the parent ends, and forked workers inherit it, so no
//! exit hook is needed. The same conversation ([`protocol`]) controls a [`Lone`] node in this process, a [`Cluster`] of child processes,
//! or the [`Holder`] of a server that several programs share. Those further processes are `shoal local` again, with a [`Role`].

mod child;
mod cluster;
mod holder;
mod lone;
mod options;
mod protocol;
mod shared;

use crate::config::{Startup, id};
use crate::error::{Error, chain};
use crate::node::service::{self, PidFile};
use crate::node::{Signals, log};
use crate::{os, process};
use child::Role;
use cluster::Cluster;
use holder::Holder;
use lone::Lone;
use options::Options;
use protocol::{Answer, Instruction, Lines, Status};
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;

/// What a `shoal local` runs for its parent.
trait Server {
    fn status(&self) -> Status;

    /// Carries out an `order` of the parent. The server goes on after an error.
    async fn obey(&mut self, order: Instruction) -> Result<(), Error>;

    /// Ready if it ends by itself, as by SHUTDOWN. This may be cancelled.
    async fn ended(&mut self) -> Result<(), Error>;

    /// Stops it, and saves its data if it keeps any.
    async fn stop(self) -> Result<(), Error>;
}

/// Runs `shoal local` with the arguments after these words. Call this before starting threads.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    let role = Role::of_this_process();
    // The parent of a member reports its errors.
    let is_member = matches!(role, Some(Role::Member(_)));
    let Err(error) = start(args, role) else { return ExitCode::SUCCESS };
    let error = chain(&error);
    if !is_member {
        let _ = writeln!(io::stderr(), "shoal: {error}");
    }
    Answer::Failed { error }.print();
    ExitCode::FAILURE
}

fn start(args: impl Iterator<Item = OsString>, role: Option<Role>) -> Result<(), Error> {
    let Some(options) = Options::parse(args)? else { return Ok(()) };
    let config = match options.startup()? {
        Startup::Serve(config) => *config,
        Startup::Print(text) => {
            print!("{text}");
            return Ok(());
        }
    };
    // Ctrl-C is meant for the application, which may need its cache while it finishes.
    if !io::stdin().is_terminal() {
        os::leave_terminal();
    }
    let is_holder = options.shared.is_some() && role.is_none();
    let is_member = matches!(role, Some(Role::Member(_)));
    log::start_on_stderr(&config)?;
    if config.flag(id::DISABLE_THP) {
        process::avoid_huge_pages();
    }
    service::switch_user(&config)?;
    let _pid_file = if is_holder || is_member { None } else { PidFile::write_if_free(&config) };
    let mut session = Session { signals: Signals::catch()?, input: Lines::of(io::stdin())? };
    match (role, &options.shared) {
        (Some(Role::Member(seat)), _) => {
            let served = session.serve_parent(Lone::start_member(config, &seat));
            if session.input.is_broken() {
                seat.clean_up();
            }
            served
        }
        (Some(Role::Shared(access)), Some(dir)) if options.nodes > 1 => {
            session.serve_holders(dir, Cluster::start(&options, &config, access))
        }
        (Some(Role::Shared(access)), Some(dir)) => session.serve_holders(dir, Lone::start(config, access)),
        (None, Some(dir)) => session.serve_parent(Holder::start(&options, dir)),
        (_, None) if options.nodes > 1 => session.serve_parent(Cluster::start(&options, &config, None)),
        (_, None) => session.serve_parent(Lone::start(config, None)),
    }
}

/// The two ways in which this process is told to end.
struct Session {
    signals: Signals,
    input: Lines,
}

impl Session {
    /// Runs a server until the parent has gone.
    fn serve_parent(&mut self, start: impl Future<Output = Result<impl Server, Error>>) -> Result<(), Error> {
        let Some(mut server) = self.await_start(start)? else { return Ok(()) };
        Answer::Serving(server.status()).print();
        let served = self.signals.unless_signalled(converse(&mut server, &mut self.input));
        self.stop(server, served)
    }

    /// Runs the shared server of `dir` until its holders have gone.
    fn serve_holders(
        &mut self,
        dir: &Path,
        start: impl Future<Output = Result<impl Server, Error>>,
    ) -> Result<(), Error> {
        let listing = shared::Listing::claim(dir)?;
        let Some(mut server) = self.await_start(start)? else { return Ok(()) };
        listing.publish(&server.status())?;
        Answer::Serving(server.status()).print();
        let served = self.signals.unless_signalled(async {
            tokio::select! {
                ended = server.ended() => ended,
                abandoned = listing.abandoned() => abandoned,
            }
        });
        let hidden = listing.hide();
        self.stop(server, served).and(hidden).and(listing.withdraw())
    }

    /// `None` if nobody waits for the server any more.
    fn await_start<S>(&mut self, start: impl Future<Output = Result<S, Error>>) -> Result<Option<S>, Error> {
        self.signals.unless_signalled(self.input.unless_abandoned(start)).flatten().transpose()
    }

    /// `served` is `None` after a signal.
    fn stop(&mut self, server: impl Server, served: Option<Result<(), Error>>) -> Result<(), Error> {
        let interrupted = || Err(Error::Failed("a signal came before the server had stopped".into()));
        let stopped = self.signals.unless_signalled(server.stop()).unwrap_or_else(interrupted);
        served.unwrap_or(Ok(())).and(stopped)
    }
}

/// Answers the parent's orders until either side ends.
async fn converse(server: &mut impl Server, input: &mut Lines) -> Result<(), Error> {
    loop {
        let line = tokio::select! {
            line = input.next() => line,
            ended = server.ended() => return ended,
        };
        let Some(line) = line else { return Ok(()) };
        match input.unless_abandoned(async { server.obey(line.parse()?).await }).await {
            Some(Ok(())) => Answer::Serving(server.status()).print(),
            Some(Err(error)) => Answer::Failed { error: chain(&error) }.print(),
            None => return Ok(()),
        }
    }
}
