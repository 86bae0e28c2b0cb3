//! Without Lua no library has state, so a request borrows none.

use super::library::Libraries;
use parking_lot::MutexGuard;
use std::convert::Infallible;
use std::sync::Arc;

pub(crate) struct Stateful(Infallible);

impl Stateful {
    pub(crate) fn machine(&self) -> MutexGuard<'_, Option<Libraries>> {
        match self.0 {}
    }
}

#[derive(Default)]
pub(crate) struct Loans(());

impl Loans {
    pub(crate) fn is_empty(&self) -> bool {
        true
    }

    pub(crate) fn contains(&self, library: &Arc<Stateful>) -> bool {
        match library.0 {}
    }

    pub(crate) fn borrow(&mut self, library: &Arc<Stateful>) -> bool {
        match library.0 {}
    }

    pub(crate) fn save_last(&mut self) -> bool {
        true
    }

    pub(crate) fn keep(&mut self) {}
}
