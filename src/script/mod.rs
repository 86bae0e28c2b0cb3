//! Lua: the virtual machines that run scripts and functions, and the libraries available there.
//!
//! A virtual machine is set up once, its globals are made read-only, and it runs all scripts, one at a time.
//! A run accesses the node through a [`Host`]. This module knows only text and the wire protocol, not keys or
//! connections.
//!
//! Invariant: a script leaves no state behind except what it requested from its host.

mod api;
mod bit;
mod call;
mod cjson;
mod cmsgpack;
mod convert;
pub mod eval;
mod host;
mod intern;
pub mod library;
mod number;
pub mod shebang;
mod shim;
mod stack;
mod structs;

pub use api::{REDIS_VERSION, VALKEY_VERSION};
pub use call::Style;
pub use host::{Host, Verdict};

use call::{Ended, Frame};
use mlua::{Function, HookTriggers, Lua, LuaOptions, RegistryKey, Result, StdLib, Table, Value, VmState};
use shoal_protocol::resp::{Args, Output};

/// Number of instructions between two time checks.
const INTERVAL: u32 = 100_000;

/// The name of the prelude in stack frames.
const PRELUDE: &str = "=prelude";

/// An error that ended a run.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    /// The error message for the client.
    pub text: Vec<u8>,
    /// Whether the error has already been counted.
    pub counted: bool,
}

/// A virtual machine.
pub struct Vm {
    lua: Lua,
    /// The global table behind the read-only one that scripts see.
    globals: Table,
    /// Converts errors to tables.
    handler: Function,
    /// Runs a function and returns an error it raises as a table.
    run: Function,
    /// Restricts the visible functions to those that a library may use while it is loaded, or removes the
    /// restriction.
    load_only: Function,
}

impl Vm {
    /// Creates a virtual machine with all libraries; `extend` may add functions to `redis.*`.
    pub fn new(extend: impl FnOnce(&Lua, &Table) -> Result<()>) -> Vm {
        Self::set_up(extend).expect("the prelude is part of the program, and memory for it is there")
    }

    fn set_up(extend: impl FnOnce(&Lua, &Table) -> Result<()>) -> Result<Vm> {
        let libs = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS;
        let lua = Lua::new_with(libs, LuaOptions::new().catch_rust_panics(false))?;
        let globals = lua.globals();
        let api = api::table(&lua)?;
        extend(&lua, &api)?;
        globals.raw_set("redis", api)?;
        globals.raw_set("cjson", cjson::table(&lua)?)?;
        globals.raw_set("cmsgpack", cmsgpack::table(&lua)?)?;
        globals.raw_set("bit", bit::table(&lua)?)?;
        globals.raw_set("struct", structs::table(&lua)?)?;
        let math: Table = globals.raw_get("math")?;
        number::define_random(&lua, &math)?;
        call::define_unpack(&lua, &globals)?;
        let handler = lua.create_function(handle_error)?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name(PRELUDE);
        let (front, globals, run, load_only): (Table, Table, Function, Function) = prelude.call(&handler)?;
        lua.set_globals(front)?;
        watch(&lua, HookTriggers::new().every_nth_instruction(INTERVAL))?;
        Ok(Vm { lua, globals, handler, run, load_only })
    }

    /// Compiles `source`; an error is the compiler's message.
    pub fn compile(&self, source: &[u8], name: &str) -> std::result::Result<Function, String> {
        if source.first() == Some(&0x1b) {
            return Err(format!("{}:1: unexpected symbol near 'char(27)'", name.trim_start_matches('@')));
        }
        let chunk = self.lua.load(source).set_name(name).set_mode(mlua::chunk::ChunkMode::Text);
        chunk.into_function().map_err(|error| match error {
            mlua::Error::SyntaxError { message, .. } => message,
            other => other.to_string(),
        })
    }

    /// Stores a function in the virtual machine for later use. A [`Function`] would occupy one of only 8,000
    /// stack slots.
    pub fn keep(&self, function: Function) -> std::result::Result<RegistryKey, String> {
        keep(&self.lua, &function)
    }

    /// Runs a stored function, called `name` in error messages, and writes its result as a reply.
    ///
    /// A script finds its `keys` and `args` in global variables; a library function receives them as
    /// arguments.
    pub fn call(
        &self,
        host: &mut dyn Host,
        function: &RegistryKey,
        name: &str,
        style: Style,
        (keys, args): (Args<'_>, Args<'_>),
        out: &mut Output,
    ) -> std::result::Result<(), Failure> {
        host::enter(host, || {
            let frame = Frame { handler: &self.handler, globals: &self.globals, style };
            let function = self.lua.registry_value(function)?;
            match call::call(&self.lua, &frame, &function, keys, args, out)? {
                Ended::Written => Ok(Ok(())),
                Ended::Failed(value) => Ok(Err(returned_error(&value)?)),
                Ended::Raised(error) => Ok(Err(self.failure(name, error)?)),
            }
        })
        .unwrap_or_else(|error: mlua::Error| {
            Err(Failure { text: format!("ERR {}", message(&error)).into_bytes(), counted: false })
        })
    }

    /// Converts an error of the script `name` to an error for the client.
    fn failure(&self, name: &str, error: Value) -> Result<Failure> {
        self.reset_watch();
        let Some(error) = error.as_table() else {
            return Ok(Failure { text: b"ERR unknown error".into(), counted: false });
        };
        let field = |name: &str| -> Result<Option<Vec<u8>>> { Ok(convert::text(&error.raw_get(name)?)) };
        let mut text = field("err")?.unwrap_or_else(|| b"ERR unknown error".into());
        text.extend_from_slice(format!(" script: {name}").as_bytes());
        if let (Some(source), Some(line)) = (field("source")?, field("line")?) {
            text.extend_from_slice(&[b", on ", &*source, b":", &*line, b"."].concat());
        }
        let counted = !error.raw_get::<Value>("ignore_error_stats_update")?.is_nil();
        Ok(Failure { text, counted })
    }

    /// Restores the normal interval of time checks after a script was killed.
    fn reset_watch(&self) {
        let _ = watch(&self.lua, HookTriggers::new().every_nth_instruction(INTERVAL));
    }

    /// Memory used by the virtual machine in bytes.
    pub fn memory(&self) -> usize {
        self.lua.used_memory()
    }
}

/// Stores a function for later use. First removes stored functions that are no longer referenced, which would
/// otherwise stay until their slots are needed.
fn keep(lua: &Lua, function: &Function) -> std::result::Result<RegistryKey, String> {
    lua.expire_registry_values();
    lua.create_registry_value(function).map_err(|error| error.to_string())
}

/// The failure that a returned table represents.
fn returned_error(value: &Value) -> Result<Failure> {
    let field = |name| value.as_table().map_or(Ok(Value::Nil), |table| table.raw_get::<Value>(name));
    let text = convert::text(&field("err")?).unwrap_or_default();
    Ok(Failure { text, counted: !field("ignore_error_stats_update")?.is_nil() })
}

/// Converts an error to a table that includes the line of the script that raised it.
fn handle_error(lua: &Lua, error: Value) -> Result<Table> {
    let table = match error {
        Value::Table(table) => table,
        Value::Error(error) => convert::error_table(lua, format!("ERR {}", message(&error)).as_bytes())?,
        other => convert::error_table(lua, format!("ERR {}", shown(&other)).as_bytes())?,
    };
    for level in 1.. {
        let place = lua.inspect_stack(level, |debug| {
            let line = debug.current_line()?;
            let source = debug.source().source?.into_owned();
            (!source.starts_with('=')).then_some((source, line))
        });
        match place {
            None => break,
            Some(None) => {}
            Some(Some((source, line))) => {
                table.raw_set("source", source)?;
                table.raw_set("line", line)?;
                break;
            }
        }
    }
    Ok(table)
}

fn message(error: &mlua::Error) -> String {
    match error {
        mlua::Error::RuntimeError(text) | mlua::Error::MemoryError(text) => text.clone(),
        mlua::Error::CallbackError { cause, .. } => message(cause),
        other => other.to_string(),
    }
}

/// Formats a value like `tostring`.
fn shown(value: &Value) -> String {
    match convert::text(value) {
        Some(text) => String::from_utf8_lossy(&text).into_owned(),
        None => value.to_string().unwrap_or_else(|_| value.type_name().to_string()),
    }
}

/// Checks the time periodically, at the latest after `triggers`; a slow command triggers a check immediately.
/// A script that must be killed is interrupted at every line, so that it cannot catch the error.
fn watch(lua: &Lua, triggers: HookTriggers) -> Result<()> {
    lua.set_global_hook(triggers, |lua, debug| match host::with(|host| host.interrupt()) {
        None => Ok(VmState::Continue),
        Some(Verdict::Continue) => {
            watch(lua, HookTriggers::new().every_nth_instruction(INTERVAL))?;
            Ok(VmState::Continue)
        }
        // The prelude must be able to catch the error.
        Some(Verdict::Kill(_)) if debug.source().source.as_deref() == Some(PRELUDE) => Ok(VmState::Continue),
        Some(Verdict::Kill(text)) => {
            watch(lua, HookTriggers::new().every_nth_instruction(1).every_line())?;
            Err(mlua::Error::RuntimeError(text.to_string()))
        }
    })
}
