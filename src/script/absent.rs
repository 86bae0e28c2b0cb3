//! Scripts without the feature `lua`: nothing compiles, so nothing runs. `engine/admit/lua.rs` refuses the requests.
//!
//! Libraries are kept as source text, so that this node's snapshots and logs have those of its cluster and its earlier files.

pub mod eval;
#[expect(dead_code, reason = "only Lua calls the host")]
pub mod host;
#[path = "absent/library.rs"]
pub mod library;
pub mod shebang;
#[path = "absent/stateful.rs"]
pub mod stateful;
mod version;

pub(crate) use host::Failure;
pub use host::Style;
pub use host::{Host, Verdict};
pub use version::{REDIS_VERSION, VALKEY_VERSION};

use shoal_base::config::optional::NO_LUA;
use shoal_protocol::resp::{Args, Output};
use std::convert::Infallible;

/// A compiled function, of which there is none.
pub struct Compiled(Infallible);

/// Stands in for a virtual machine.
#[derive(Default)]
pub struct Vm(());

impl Vm {
    fn for_scripts() -> Vm {
        Vm(())
    }

    fn compile(&self, _: &[u8], _: &str) -> Result<Compiled, String> {
        Err(NO_LUA.into())
    }

    fn keep(&self, function: Compiled) -> Result<Compiled, String> {
        match function.0 {}
    }

    pub fn call(
        &self,
        _: &mut dyn Host,
        function: &Compiled,
        _: &str,
        _: Style,
        _: (Args<'_>, Args<'_>),
        _: &mut Output,
    ) -> Result<(), Failure> {
        match function.0 {}
    }

    pub fn memory(&self) -> usize {
        0
    }
}
