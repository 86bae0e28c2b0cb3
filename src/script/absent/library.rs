//! Function libraries without Lua: their names and source text. Only running a library would tell its functions.

use super::shebang::{ScriptFlags, library_name};
use super::stateful::Stateful;
use super::{Compiled, Host, Vm};
use std::collections::BTreeMap;
use std::sync::Arc;

pub struct Function {
    pub name: String,
    pub description: Option<Vec<u8>>,
    pub flags: ScriptFlags,
    function: Compiled,
}

impl Function {
    pub fn function(&self) -> &Compiled {
        &self.function
    }
}

#[derive(Default)]
pub struct Library {
    pub code: Box<[u8]>,
    pub functions: BTreeMap<String, Function>,
    pub stateful: Option<Arc<Stateful>>,
}

/// All libraries.
#[derive(Default)]
pub struct Libraries {
    vm: Vm,
    all: BTreeMap<String, Library>,
}

impl Libraries {
    /// Keeps a library that a server with Lua has accepted, and returns its name.
    pub fn load(&mut self, _: &mut dyn Host, source: &[u8], replace: bool) -> Result<String, String> {
        let (name, _) = library_name(source)?;
        if !replace && self.all.contains_key(&name) {
            return Err(format!("ERR Library '{name}' already exists"));
        }
        self.all.insert(name.clone(), Library { code: source.into(), ..Library::default() });
        Ok(name)
    }

    pub fn remove(&mut self, name: &str) -> bool {
        self.all.remove(name).is_some()
    }

    pub fn all(&self) -> &BTreeMap<String, Library> {
        &self.all
    }

    pub fn find(&self, _: &str) -> Option<&Function> {
        None
    }

    pub fn library_of(&self, _: &str) -> Option<&Library> {
        None
    }

    pub fn inherit(&mut self, _: &Libraries) {}

    pub fn vm(&self) -> &Vm {
        &self.vm
    }

    pub fn functions(&self) -> usize {
        0
    }

    pub fn memory(&self) -> usize {
        self.all.values().map(|library| library.code.len() + size_of::<Library>()).sum()
    }
}
