//! Lua: the virtual machines that run scripts and functions, and the libraries available there.
//!
//! A virtual machine is set up once, its globals are made read-only, and it runs one script at a time.
//! A run accesses the node through a [`Host`]. This module knows only text and the wire protocol, not keys or
//! connections.
//!
//! Invariant: a script leaves no state behind except what it requested from its host.

mod api;
mod bit;
mod builtins;
mod bytecode;
mod call;
mod cjson;
mod cmsgpack;
mod convert;
pub mod eval;
mod frame;
mod host;
mod intern;
pub mod library;
mod meter;
mod number;
mod pattern;
mod recycled;
mod run;
pub mod shebang;
mod shim;
mod stack;
pub mod stateful;
mod stateless;
mod strings;
mod structs;
mod version;

pub(crate) use host::Failure;
pub use host::Style;
pub use host::{Host, Verdict};
pub use version::{REDIS_VERSION, VALKEY_VERSION};

use meter::Stop;
use mlua::{Function, Lua, LuaOptions, MultiValue, RegistryKey, Result, StdLib, Table, Value};
use run::{Ended, Runner};
use shoal_protocol::resp::{Args, Output};
use std::ffi::CString;
use std::sync::Arc;

/// The name of the prelude in stack frames.
const PRELUDE: &str = "=prelude";

/// A compiled function that a machine keeps.
pub type Compiled = RegistryKey;

/// A virtual machine.
pub struct Vm {
    lua: Lua,
    runner: Runner,
    /// Restricts the visible functions to those that a library may use while it is loaded, or removes the
    /// restriction.
    load_only: Function,
    /// What a script can change in its libraries.
    json: Arc<cjson::Settings>,
    random: Arc<number::Rand48>,
    _meter: meter::Installed,
}

impl Vm {
    /// Creates a virtual machine with all libraries; `extend` may add functions to `redis.*`.
    pub(crate) fn new(extend: impl FnOnce(&Lua, &Table) -> Result<()>) -> Vm {
        Self::set_up(extend).expect("the prelude is part of the program, and memory for it is there")
    }

    fn for_scripts() -> Vm {
        Vm::new(|_, _| Ok(()))
    }

    fn set_up(extend: impl FnOnce(&Lua, &Table) -> Result<()>) -> Result<Vm> {
        let libs = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS;
        let lua = Lua::new_with(libs, LuaOptions::new().catch_rust_panics(false))?;
        let meter = meter::install(&lua)?;
        let globals = lua.globals();
        let api = api::table(&lua)?;
        extend(&lua, &api)?;
        globals.raw_set("redis", api)?;
        let (cjson, json) = cjson::table(&lua)?;
        globals.raw_set("cjson", cjson)?;
        globals.raw_set("cmsgpack", cmsgpack::table(&lua)?)?;
        globals.raw_set("bit", bit::table(&lua)?)?;
        globals.raw_set("struct", structs::table(&lua)?)?;
        let math: Table = globals.raw_get("math")?;
        let random = number::define_random(&lua, &math)?;
        builtins::define(&lua, &globals)?;
        strings::define(&lua, &globals.raw_get("string")?)?;
        let handler = shim::create(&lua, |lua, args| Ok(handle_error(lua, args)?))?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name(PRELUDE);
        let (front, globals, load_only, array_mark): (Table, Table, Function, Table) = prelude.call(())?;
        lua.set_named_registry_value(cjson::ARRAY_MARK, array_mark)?;
        lua.set_globals(front)?;
        let runner = Runner::new(&lua, &handler, &globals)?;
        Ok(Vm { lua, runner, load_only, json, random, _meter: meter })
    }

    /// Compiles `source`; an error is the compiler's message.
    pub(crate) fn compile(&self, source: &[u8], name: &str) -> std::result::Result<Function, String> {
        if source.first() == Some(&0x1b) {
            return Err(format!("{}:1: unexpected symbol near 'char(27)'", name.trim_start_matches('@')));
        }
        let name = CString::new(name).map_err(|error| error.to_string())?;
        run::compile(&self.lua, source, &name).map_err(|error| error.to_string())?
    }

    /// Stores a function in the virtual machine for later use. A [`Function`] would occupy one of only 8,000
    /// stack slots.
    pub(crate) fn keep(&self, function: Function) -> std::result::Result<RegistryKey, String> {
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
        self.json.reset();
        self.random.reset();
        let start = out.mark();
        host::enter(host, || match self.runner.call(&self.lua, function, style, (keys, args), out)? {
            Ended::Written => Ok(Ok(())),
            Ended::Failed(value) => Ok(Err(returned_error(&value)?)),
            Ended::Raised(error) => Ok(Err(raised_error(name, &error)?)),
            Ended::Stopped(Stop { text, place }) => {
                out.truncate(start);
                let place = place.map(|(source, line)| (source.into(), line.to_string().into()));
                Ok(Err(Failure { text: located(text.into(), name, place), counted: false }))
            }
        })
        .unwrap_or_else(|error: mlua::Error| {
            Err(Failure { text: format!("ERR {}", message(&error)).into_bytes(), counted: false })
        })
    }

    /// Runs the body of a library, which finds only what registers functions; an error is its message.
    fn load(&self, host: &mut dyn Host, body: &Function) -> std::result::Result<(), String> {
        let ended = self.load_only.call::<()>(true).and_then(|()| {
            let ended = host::enter(host, || self.runner.load(&self.lua, body));
            self.load_only.call::<()>(false)?;
            ended
        });
        match ended.map_err(|error| error.to_string())? {
            Ended::Written => Ok(()),
            Ended::Stopped(stop) => Err(stop.text),
            Ended::Failed(error) | Ended::Raised(error) => {
                let failure = returned_error(&error).map_err(|error| error.to_string())?;
                Err(String::from_utf8_lossy(&failure.text).into_owned())
            }
        }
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

/// Converts an error that the script `name` has raised to an error for the client.
fn raised_error(name: &str, error: &Value) -> Result<Failure> {
    let Some(error) = error.as_table() else {
        return Ok(Failure { text: b"ERR unknown error".into(), counted: false });
    };
    let field = |name: &str| -> Result<Option<Vec<u8>>> { Ok(convert::text(&error.raw_get(name)?)) };
    let text = field("err")?.unwrap_or_else(|| b"ERR unknown error".into());
    let counted = !error.raw_get::<Value>("ignore_error_stats_update")?.is_nil();
    Ok(Failure { text: located(text, name, field("source")?.zip(field("line")?)), counted })
}

/// Appends the `name` of a script to the `text` of its error, and the source and the line if they are known.
fn located(mut text: Vec<u8>, name: &str, place: Option<(Vec<u8>, Vec<u8>)>) -> Vec<u8> {
    text.extend_from_slice(format!(" script: {name}").as_bytes());
    if let Some((source, line)) = place {
        text.extend_from_slice(&[b", on ", &*source, b":", &*line, b"."].concat());
    }
    text
}

/// Converts an error to a table that includes the line of the script that raised it.
fn handle_error(lua: &Lua, mut args: MultiValue) -> Result<Table> {
    let table = match args.pop_front().unwrap_or(Value::Nil) {
        // What a script raises may be a read-only table.
        Value::Table(raised) => {
            let copy = lua.create_table_with_capacity(0, 4)?;
            for name in ["err", "ignore_error_stats_update", "source", "line"] {
                copy.raw_set(name, raised.raw_get::<Value>(name)?)?;
            }
            copy
        }
        Value::Error(error) => convert::error_table(lua, format!("ERR {}", message(&error)).as_bytes())?,
        other => convert::error_table(lua, format!("ERR {}", shown(&other)).as_bytes())?,
    };
    let mut place = None;
    // SAFETY: the closure only reads the call stack.
    unsafe { lua.exec_raw::<()>((), |state| place = meter::place(state))? };
    if let Some((source, line)) = place {
        table.raw_set("source", source)?;
        table.raw_set("line", line)?;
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
