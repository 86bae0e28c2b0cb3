//! Requests that work through the partitions of a database in small steps, such as TAG.DEL and FT.SEARCH.
//!
//! A command describes that work once, as a [`Walk`]. Its requests run in slices (`sliced.rs`), except in a transaction or
//! script, where nothing may come in between ([`at_once`]).

use crate::engine::admit::permission::KeyFilter;
use crate::engine::client::Client;
use crate::engine::error::CmdError;
use crate::engine::keys::Keys;
use crate::engine::place::rounds::{Rest, Round, Site, change_here};
use crate::engine::table::command::{Command, Cx, flag};
use crate::state::State;
use crate::state::acl::selector::Access;
use crate::state::clients::{ClientShared, client_flag};
use crate::store::budget::Budget;
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::time::Duration;

/// How long a read goes on although its client seems gone. Over TCP, a client that has only closed its sending
/// direction looks the same, and still wants its reply.
pub(crate) const GRACE: Duration = Duration::from_millis(500);
/// The work, by its [`Budget`]s, that such a read may always do. A short read must not fail because the machine is
/// busy.
pub(super) const GRACE_WORK_NS: usize = 10_000_000;

/// The reply to a read that is given up. The requests behind it still run, as they would have.
pub(super) const ABANDONED: CmdError =
    CmdError::new("ERR the search was given up, as its client has hung up or closed its sending direction");

/// Whether `client` has hung up or was killed.
pub(crate) fn is_gone(client: &ClientShared) -> bool {
    client.is_closed() || crate::process::has_hung_up(client.fd(), client.has_flag(client_flag::UNIX))
}

/// Begins the walk of a request.
pub(crate) type Begin = fn(&Request) -> Result<Box<dyn Walk>, CmdError>;

/// The work of one node for a request, and how far it has come.
pub(crate) trait Walk: Send {
    /// Goes on in `partition` for as long as the `budget` lasts; returns whether it is done there.
    fn step(
        &mut self,
        keys: &mut Keys,
        request: &Request,
        partition: u8,
        budget: &mut Budget,
    ) -> Result<bool, CmdError>;

    /// Gets ready to visit all partitions again, as keys have moved between them.
    fn restart(&mut self);

    /// Goes on making a large answer, after the last partition; returns whether that is ready.
    fn finish(&mut self, _: &mut Budget) -> bool {
        true
    }

    /// Writes the node's answer.
    fn answer(&mut self, out: &mut Output);

    /// Whether the answer of an unfinished walk must be sent too, as a retry would not give it again. For example, a
    /// retry cannot count the keys that this walk has removed.
    fn has_counted(&self) -> bool {
        false
    }
}

/// What a walk is told about its request.
pub(crate) struct Request<'a> {
    pub(crate) state: &'a State,
    pub(crate) db: usize,
    pub(crate) args: Args<'a>,
    /// The keys that the user has a right to.
    pub(crate) filter: KeyFilter<'a>,
    pub(super) command: &'static Command,
}

impl<'a> Request<'a> {
    pub(super) fn new(
        state: &'a State,
        client: &Client,
        command: &'static Command,
        args: Args<'a>,
    ) -> Result<Self, CmdError> {
        let access = if command.flags.has(flag::WRITE) { Access::WRITE } else { Access::READ };
        Ok(Request {
            state,
            db: client.db,
            args,
            filter: KeyFilter::new(state, client, command, args, access)?,
            command,
        })
    }

    pub(super) fn begin(&self) -> Result<Box<dyn Walk>, CmdError> {
        self.command.inspect.walk.expect("the row of a sliced command has a walk")(self)
    }

    /// Takes the next step after the last partition of a `walk`. If that `is_part` of a larger request, its answer is written, and
    /// the client's node concludes it.
    pub(super) fn end(
        &self,
        (walk, ending): (&mut dyn Walk, &mut Ending),
        is_part: bool,
        client: &mut Client,
        out: &mut Output,
    ) -> Result<After, CmdError> {
        let (conclude, answer) = match (ending.0.take(), self.command.inspect.conclude) {
            (Some(paused), _) => paused,
            _ if !walk.finish(&mut Budget::slice()) => return Ok(After::Pause),
            (None, Some(conclude)) if !is_part => {
                let mut answer = Output::new(Proto::Resp2);
                walk.answer(&mut answer);
                (Box::new(conclude) as Rest, answer.take_bytes())
            }
            _ => {
                walk.answer(out);
                return Ok(After::Nothing);
            }
        };
        let (state, definitions) = (self.state, self.state.search.now());
        let round =
            conclude(&mut Site { state, definitions: &definitions, db: self.db, out }, self.args, &answer)?;
        Ok(match round {
            Round::Paused(rest) => {
                ending.0 = Some((rest, answer));
                After::Pause
            }
            Round::Last => After::Nothing,
            Round::Change(changes) => {
                change_here(state, client, changes);
                out.ok();
                After::Nothing
            }
            Round::Next(args) => After::Round(Some(args)),
            Round::Again => After::Round(None),
        })
    }
}

/// A conclusion that has paused, if any, and the answer that it works on.
#[derive(Default)]
pub(super) struct Ending(Option<(Rest, Vec<u8>)>);

/// What follows a step of [`Request::end`].
pub(super) enum After {
    Nothing,
    /// Another step.
    Pause,
    /// Another walk, with these arguments. `None` stands for those that the client has sent.
    Round(Option<OwnedArgs>),
}

/// The function of every command that has a walk.
pub(crate) fn at_once(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let mut later: Option<OwnedArgs> = None;
    // The error would end a script, whose writes must not stay half done.
    let may_end = !cx.command.may_change() && (!cx.client.request.in_script || cx.keys.dirty == 0);
    let until_ms = cx.clock.unix_ms + GRACE.as_millis() as i64;
    let mut work_ns = 0;
    loop {
        let request =
            Request::new(cx.state, cx.client, cx.command, later.as_ref().map_or(args, OwnedArgs::as_args))?;
        let (mut walk, mut ending) = (request.begin()?, Ending::default());
        for partition in cx.state.keyspace.sharding().partitions(request.db) {
            loop {
                let budget = &mut Budget::slice();
                let is_done = walk.step(cx.keys, &request, partition, budget)?;
                work_ns += budget.spent_ns();
                if may_end && work_ns > GRACE_WORK_NS {
                    cx.clock.look();
                    if cx.clock.unix_ms > until_ms && is_gone(&cx.client.shared) {
                        return Err(ABANDONED);
                    }
                }
                if is_done {
                    break;
                }
            }
        }
        later = loop {
            match request.end((&mut *walk, &mut ending), cx.keys.is_part(), cx.client, cx.out)? {
                After::Nothing => return Ok(()),
                After::Pause => {}
                After::Round(next) => break next,
            }
        };
    }
}
