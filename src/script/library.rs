//! Function libraries: loaded once, their functions called by name.

use super::host::Host;
use super::shebang::{ScriptFlags, is_name, library_name};
use super::shim::{Raise, define};
use super::stateful::{self, Stateful};
use super::{Vm, api, convert, keep, stateless};
use hashbrown::HashMap;
use mlua::{Lua, MultiValue, RegistryKey, Table, Value};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The error for an invalid name of a function.
const BAD_NAME: &str = "Function names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// A function of a library.
pub struct Function {
    /// Its name.
    pub name: String,
    /// The description given by the library.
    pub description: Option<Vec<u8>>,
    /// The flags declared by the function.
    pub flags: ScriptFlags,
    function: RegistryKey,
}

impl Function {
    /// The compiled function.
    pub fn function(&self) -> &RegistryKey {
        &self.function
    }
}

/// A library.
pub struct Library {
    /// The source code.
    pub code: Box<[u8]>,
    /// The functions by name in lower case, because calls ignore case.
    pub functions: BTreeMap<String, Function>,
    /// The copy that runs, if a call of its functions may leave something for later ones.
    pub stateful: Option<Arc<Stateful>>,
}

/// The functions registered by a library that is being loaded, by name in lower case.
#[derive(Default)]
struct Loading(BTreeMap<String, Function>);

/// All libraries and the virtual machine that runs them.
pub struct Libraries {
    vm: Vm,
    /// The libraries by name.
    all: BTreeMap<String, Library>,
    /// For each function, by name in lower case, the library that contains it.
    owners: HashMap<String, String>,
}

impl Default for Libraries {
    fn default() -> Self {
        let vm = Vm::new(|lua, api| {
            stateful::prepare(lua)?;
            define(lua, api, "register_function", register)
        });
        Libraries { vm, all: BTreeMap::new(), owners: HashMap::new() }
    }
}

impl Libraries {
    /// Loads a library and returns its name. An existing library with that name is replaced or causes an
    /// error. Error messages are those for the client.
    pub fn load(&mut self, host: &mut dyn Host, source: &[u8], replace: bool) -> Result<String, String> {
        let (name, start) = library_name(source)?;
        if !replace && self.all.contains_key(&name) {
            return Err(format!("ERR Library '{name}' already exists"));
        }
        let function = self
            .vm
            .compile(&source[start..], "@user_function")
            .map_err(|error| format!("ERR Error compiling function: {error}"))?;
        self.vm.lua.set_app_data(Loading::default());
        let ended = self.vm.load(host, &function);
        let Loading(functions) = self.vm.lua.remove_app_data::<Loading>().unwrap_or_default();
        if let Err(problem) = ended {
            return Err(format!("ERR Error registering functions: {problem}"));
        }
        if functions.is_empty() {
            return Err("ERR No functions registered".to_string());
        }
        let is_taken = |function: &str| self.owners.get(function).is_some_and(|owner| *owner != name);
        if let Some((_, taken)) = functions.iter().find(|(function, _)| is_taken(function)) {
            return Err(format!("ERR Function {} already exists", taken.name));
        }
        self.remove(&name);
        self.owners.extend(functions.keys().map(|function| (function.clone(), name.clone())));
        let has_state =
            !stateless::holds(&self.vm.lua, &function, functions.values().map(Function::function));
        self.all.insert(
            name.clone(),
            Library { code: source.into(), functions, stateful: has_state.then(Arc::default) },
        );
        Ok(name)
    }

    /// Removes a library; returns whether it existed.
    pub fn remove(&mut self, name: &str) -> bool {
        let Some(library) = self.all.remove(name) else { return false };
        library.functions.keys().for_each(|function| _ = self.owners.remove(function));
        true
    }

    /// All libraries by name.
    pub fn all(&self) -> &BTreeMap<String, Library> {
        &self.all
    }

    /// Finds a function by name in all libraries, ignoring case.
    pub fn find(&self, name: &str) -> Option<&Function> {
        let name = lower_case(name);
        self.all.get(self.owners.get(&*name)?)?.functions.get(&*name)
    }

    /// The library with the function `name`.
    pub fn library_of(&self, name: &str) -> Option<&Library> {
        self.all.get(self.owners.get(&*lower_case(name))?)
    }

    /// Lets the libraries that were among the `earlier` ones, with the same code, keep their state.
    pub fn inherit(&mut self, earlier: &Libraries) {
        for (name, library) in &mut self.all {
            if let Some(same) = earlier.all.get(name).filter(|earlier| earlier.code == library.code) {
                library.stateful.clone_from(&same.stateful);
            }
        }
    }

    /// Saves the state of all functions: see [`stateful::checkpoint`].
    pub(super) fn checkpoint(&self) -> mlua::Result<(mlua::Function, bool)> {
        let functions = self.all.values().flat_map(|library| library.functions.values());
        let table = self.vm.lua.create_table()?;
        for function in functions {
            table.raw_push(self.vm.lua.registry_value::<mlua::Function>(&function.function)?)?;
        }
        stateful::checkpoint(&self.vm, table)
    }

    /// The virtual machine.
    pub fn vm(&self) -> &Vm {
        &self.vm
    }

    /// Number of functions.
    pub fn functions(&self) -> usize {
        self.owners.len()
    }

    /// Total size of sources and descriptions in bytes.
    pub fn memory(&self) -> usize {
        self.all.values().map(|library| library.code.len() + size_of::<Library>()).sum()
    }
}

fn lower_case(name: &str) -> Cow<'_, str> {
    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        name.to_ascii_lowercase().into()
    } else {
        name.into()
    }
}

/// `redis.register_function(name, callback)` or
/// `redis.register_function{function_name=..., callback=..., ...}`
fn register(lua: &Lua, args: MultiValue) -> Result<(), Raise> {
    let refused = |text: &str| api::raise(lua, text);
    if lua.app_data_ref::<Loading>().is_none() {
        return Err(refused("server.register_function can only be called on FUNCTION LOAD command"));
    }
    let function = match (args.len(), args.front(), args.get(1)) {
        (1, Some(Value::Table(named)), _) => registered(lua, named).map_err(|text| refused(&text))?,
        (1, ..) => {
            return Err(refused(
                "calling server.register_function with a single argument is only applicable to Lua table (representing named arguments).",
            ));
        }
        (2, Some(name), Some(callback)) => {
            let Some(name) = convert::text(name) else {
                return Err(refused("first argument to server.register_function must be a string"));
            };
            let Value::Function(callback) = callback else {
                return Err(refused("second argument to server.register_function must be a function"));
            };
            let name = String::from_utf8_lossy(&name).into_owned();
            let function = keep(lua, callback).map_err(|text| refused(&text))?;
            Function { name, description: None, flags: ScriptFlags::default(), function }
        }
        _ => return Err(refused("wrong number of arguments to server.register_function")),
    };
    if !is_name(&function.name) {
        return Err(refused(BAD_NAME));
    }
    let Some(mut loading) = lua.app_data_mut::<Loading>() else { return Ok(()) };
    let key = function.name.to_ascii_lowercase();
    if loading.0.contains_key(&key) {
        return Err(refused("Function already exists in the library"));
    }
    loading.0.insert(key, function);
    Ok(())
}

/// Registers a function with named arguments.
fn registered(lua: &Lua, named: &Table) -> Result<Function, String> {
    let (mut name, mut description, mut callback) = (None, None, None);
    let mut flags = ScriptFlags::default();
    for pair in named.pairs::<Value, Value>() {
        let (key, value) = pair.map_err(|error| error.to_string())?;
        let Value::String(key) = key else {
            return Err("named argument key given to server.register_function is not a string".to_string());
        };
        match &*key.as_bytes() {
            b"function_name" => match convert::text(&value) {
                Some(text) => name = Some(String::from_utf8_lossy(&text).into_owned()),
                None => {
                    return Err("function_name argument given to server.register_function must be a string"
                        .to_string());
                }
            },
            b"description" => match convert::text(&value) {
                Some(text) => description = Some(text),
                None => {
                    return Err(
                        "description argument given to server.register_function must be a string".to_string()
                    );
                }
            },
            b"callback" => match value {
                Value::Function(function) => callback = Some(function),
                _ => {
                    return Err(
                        "callback argument given to server.register_function must be a function".to_string()
                    );
                }
            },
            b"flags" => match value {
                Value::Table(table) => read_flags(&table, &mut flags)?,
                _ => {
                    return Err(
                        "flags argument to server.register_function must be a table representing function flags".to_string()
                    );
                }
            },
            _ => return Err("unknown argument given to server.register_function".to_string()),
        }
    }
    let name = name.ok_or("server.register_function must get a function name argument")?;
    let callback = callback.ok_or("server.register_function must get a callback argument")?;
    let function = keep(lua, &callback)?;
    Ok(Function { name, description, flags, function })
}

fn read_flags(table: &Table, flags: &mut ScriptFlags) -> Result<(), String> {
    for index in 1.. {
        match table.raw_get(index) {
            Ok(Value::Nil) => break,
            Ok(Value::String(flag)) if flags.set(&flag.to_string_lossy()) => {}
            _ => return Err("unknown flag given".to_string()),
        }
    }
    Ok(())
}
