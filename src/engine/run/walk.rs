//! Requests that work through the partitions of a database in small steps, such as TAG.DEL and FT.SEARCH.
//!
//! A command describes that work once, as a [`Walk`]. Its requests run in slices (`sliced.rs`), except in a transaction or
//! script, where nothing may come in between ([`at_once`]).

use crate::engine::admit::permission::KeyFilter;
use crate::engine::client::Client;
use crate::engine::error::CmdError;
use crate::engine::keys::Keys;
use crate::engine::place::rounds::{Round, Site, change_here};
use crate::engine::table::command::{Command, Cx, flag};
use crate::state::State;
use crate::state::acl::selector::Access;
use crate::store::budget::Budget;
use shoal_protocol::resp::{Args, Output, OwnedArgs, Proto};
use std::ops::ControlFlow::{self, Break, Continue};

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

    /// Writes the node's answer.
    fn answer(&mut self, out: &mut Output);

    /// Whether another walk would not give the same answer, so that this one's must count although it is unfinished.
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
    command: &'static Command,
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

    /// Writes the answer of a `walk` that is done. If that `is_part` of a larger request, the client's node concludes it.
    /// Otherwise another round may follow, with a later request or with the first.
    pub(super) fn end(
        &self,
        walk: &mut dyn Walk,
        is_part: bool,
        client: &mut Client,
        out: &mut Output,
    ) -> Result<ControlFlow<(), Option<OwnedArgs>>, CmdError> {
        let Some(conclude) = self.command.inspect.conclude.filter(|_| !is_part) else {
            walk.answer(out);
            return Ok(Break(()));
        };
        let mut answer = Output::new(Proto::Resp2);
        walk.answer(&mut answer);
        let (state, definitions) = (self.state, self.state.search.now());
        Ok(
            match conclude(
                &mut Site { state, definitions: &definitions, db: self.db, out },
                self.args,
                &answer.take_bytes(),
            )? {
                Round::Last => Break(()),
                Round::Change(changes) => {
                    change_here(state, client, changes);
                    out.ok();
                    Break(())
                }
                Round::Next(args) => Continue(Some(args)),
                Round::Again => Continue(None),
            },
        )
    }
}

/// The function of every command that has a walk.
pub(crate) fn at_once(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let mut later: Option<OwnedArgs> = None;
    loop {
        let request =
            Request::new(cx.state, cx.client, cx.command, later.as_ref().map_or(args, OwnedArgs::as_args))?;
        let mut walk = request.begin()?;
        for partition in cx.state.keyspace.sharding().partitions(request.db) {
            while !walk.step(cx.keys, &request, partition, &mut Budget::slice())? {}
        }
        let Continue(next) = request.end(&mut *walk, cx.keys.is_part(), cx.client, cx.out)? else {
            return Ok(());
        };
        later = next;
    }
}
