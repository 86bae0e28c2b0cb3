//! Without Lua no library has state, so a request borrows none.

use super::library::Libraries;
use parking_lot::MutexGuard;
use std::convert::Infallible;
use std::sync::Arc;

pub struct Stateful(Infallible);

impl Stateful {
    pub fn machine(&self) -> MutexGuard<'_, Option<Libraries>> {
        match self.0 {}
    }
}

#[derive(Default)]
pub struct Loans(());

impl Loans {
    pub fn is_empty(&self) -> bool {
        true
    }

    pub fn contains(&self, library: &Arc<Stateful>) -> bool {
        match library.0 {}
    }

    pub fn borrow(&mut self, library: &Arc<Stateful>) -> bool {
        match library.0 {}
    }

    pub fn save_last(&mut self) -> bool {
        true
    }

    pub fn keep(&mut self) {}
}
