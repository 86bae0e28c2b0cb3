//! Stores a huge string where it has arrived, in the input of its connection, instead of copying it.
//!
//! The connection lends its input while the requests in it run. A string that fills nearly all of it becomes a *view*: a
//! vector whose memory is that part of the input. To [`Counting`](super::Counting) a view is an allocation like any
//! other, but freeing it lets go of the input instead.
//!
//! Invariant: a loan shares its view as long as the input is read, so nobody changes the view meanwhile.

use super::mimalloc;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Shorter strings are copied.
pub(super) const MIN_BYTES: usize = 8 << 20;

/// The input of each view, by the view's address. Its nodes are too small for the allocator to look here when it
/// frees them.
static VIEWS: Mutex<BTreeMap<usize, Arc<Input>>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// The thread's loans. It has several while a script is paused.
    static LENT: RefCell<Vec<Lent>> = const { RefCell::new(Vec::new()) };
}

struct Input {
    bytes: Vec<u8>,
    /// The start of `bytes`, through which a view may write.
    start: *mut u8,
}

// SAFETY: the pointer belongs to the vector, and is used only as the invariant says.
unsafe impl Send for Input {}
// SAFETY: as above.
unsafe impl Sync for Input {}

struct Lent {
    input: Arc<Input>,
    view: Option<Arc<Vec<u8>>>,
}

/// Input that commands of this thread may keep.
pub(crate) struct Loan(Arc<Input>);

impl Loan {
    /// Lends `bytes`, or returns them if no string in them can be kept.
    #[inline]
    pub(crate) fn new(mut bytes: Vec<u8>) -> Result<Loan, Vec<u8>> {
        if !is_worth_lending(bytes.len()) || !mimalloc::is_installed() {
            return Err(bytes);
        }
        let input = Arc::new(Input { start: bytes.as_mut_ptr(), bytes });
        LENT.with_borrow_mut(|lent| lent.push(Lent { input: Arc::clone(&input), view: None }));
        Ok(Loan(input))
    }

    /// The input.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Ends the loan, and returns the input that follows the `consumed` bytes.
    pub(crate) fn into_rest(self, consumed: usize) -> Vec<u8> {
        let (input, mut lent) = (Arc::clone(&self.0), self.end());
        drop(self);
        // A view that nobody has kept lets go of the input here.
        lent.take_if(|lent| lent.view.as_mut().is_none_or(|view| Arc::get_mut(view).is_some()));
        match Arc::try_unwrap(input) {
            Ok(Input { mut bytes, .. }) if consumed < bytes.len() => {
                bytes.drain(..consumed);
                bytes
            }
            Ok(_) => Vec::new(),
            Err(input) => input.bytes[consumed..].to_vec(),
        }
    }

    fn end(&self) -> Option<Lent> {
        let take = |lent: &RefCell<Vec<Lent>>| {
            lent.borrow_mut().extract_if(.., |lent| Arc::ptr_eq(&lent.input, &self.0)).next()
        };
        // An ending thread may have dropped its list.
        LENT.try_with(take).ok().flatten()
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.end();
    }
}

/// Whether input of `len` bytes may contain a string that is not copied.
#[inline]
pub(crate) fn is_worth_lending(len: usize) -> bool {
    len >= MIN_BYTES
}

/// `text` as a string of its own, if it is nearly all of some input that this thread has lent.
pub(crate) fn keep_lent(text: &[u8]) -> Option<Arc<Vec<u8>>> {
    if text.len() < MIN_BYTES {
        return None;
    }
    LENT.with_borrow_mut(|lent| {
        let lent = lent.iter_mut().find(|lent| lent.input.bytes.as_ptr_range().contains(&text.as_ptr()))?;
        let Input { bytes, start } = &*lent.input;
        if bytes.capacity() - text.len() > text.len() / 16 {
            return None;
        }
        let view = lent.view.get_or_insert_with(|| {
            let at = start.with_addr(text.as_ptr().addr());
            views().insert(at.addr(), Arc::clone(&lent.input));
            // SAFETY: the bytes are initialised, and live until the global allocator, which is `Counting`, is asked to
            // free or move them. A loan has one view, and nothing else changes the input.
            Arc::new(unsafe { Vec::from_raw_parts(at, text.len(), text.len()) })
        });
        std::ptr::eq(&view[..], text).then(|| Arc::clone(view))
    })
}

fn views() -> MutexGuard<'static, BTreeMap<usize, Arc<Input>>> {
    VIEWS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether the block at `at` is a view.
#[cold]
pub(super) fn is_view(at: *mut u8) -> bool {
    views().contains_key(&at.addr())
}

/// Frees the block at `at` if it is a view; returns whether it was.
#[cold]
pub(super) fn free_view(at: *mut u8) -> bool {
    // The input is freed after the lock is released.
    let input = views().remove(&at.addr());
    input.is_some()
}
