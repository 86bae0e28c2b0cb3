//! Function libraries without Lua: their names and source text. Only running a library would tell its functions.

use super::shebang::{ScriptFlags, library_name};
use super::stateful::Stateful;
use super::{Compiled, Host, Vm};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) struct Function {
    pub(crate) name: String,
    pub(crate) description: Option<Vec<u8>>,
    pub(crate) flags: ScriptFlags,
    function: Compiled,
}

impl Function {
    pub(crate) fn function(&self) -> &Compiled {
        &self.function
    }
}

#[derive(Default)]
pub(crate) struct Library {
    pub(crate) code: Box<[u8]>,
    pub(crate) functions: BTreeMap<String, Function>,
    pub(crate) stateful: Option<Arc<Stateful>>,
}

/// All libraries.
#[derive(Default)]
pub(crate) struct Libraries {
    vm: Vm,
    all: BTreeMap<String, Library>,
}

impl Libraries {
    /// Keeps a library that a server with Lua has accepted, and returns its name.
    pub(crate) fn load(&mut self, _: &mut dyn Host, source: &[u8], replace: bool) -> Result<String, String> {
        let (name, _) = library_name(source)?;
        if !replace && self.all.contains_key(&name) {
            return Err(format!("ERR Library '{name}' already exists"));
        }
        self.all.insert(name.clone(), Library { code: source.into(), ..Library::default() });
        Ok(name)
    }

    pub(crate) fn remove(&mut self, name: &str) -> bool {
        self.all.remove(name).is_some()
    }

    pub(crate) fn all(&self) -> &BTreeMap<String, Library> {
        &self.all
    }

    pub(crate) fn find(&self, _: &str) -> Option<&Function> {
        None
    }

    pub(crate) fn library_of(&self, _: &str) -> Option<&Library> {
        None
    }

    pub(crate) fn inherit(&mut self, _: &Libraries) {}

    pub(crate) fn vm(&self) -> &Vm {
        &self.vm
    }

    pub(crate) fn functions(&self) -> usize {
        0
    }

    pub(crate) fn memory(&self) -> usize {
        self.all.values().map(|library| library.code.len() + size_of::<Library>()).sum()
    }
}
