//! Long strings that were copied ahead of the command that stores them.
//!
//! Fresh memory for 100 MB takes a tenth of a second or more, for which a worker would do nothing else. So whoever can wait
//! copies such an argument in steps and offers it here; the command then only compares it.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

/// Shorter strings are never prepared.
pub(crate) const MIN_BYTES: usize = 1 << 20;

thread_local! {
    static OFFERED: RefCell<Vec<Weak<Vec<u8>>>> = const { RefCell::new(Vec::new()) };
}

/// Lets commands of this thread share `text` instead of copying equal bytes.
pub(crate) fn offer(text: &Arc<Vec<u8>>) {
    OFFERED.with_borrow_mut(|offered| offered.push(Arc::downgrade(text)));
}

/// Ends an [`offer`].
pub(crate) fn withdraw(text: &Arc<Vec<u8>>) {
    let is_other = |other: &Weak<_>| other.strong_count() > 0 && other.as_ptr() != Arc::as_ptr(text);
    // An ending thread may have dropped its list.
    let _ = OFFERED.try_with(|offered| offered.borrow_mut().retain(is_other));
}

/// A string of these `bytes`: an offered one, the input that they have arrived in, or else a copy.
#[inline]
pub(crate) fn shared(bytes: &[u8]) -> Arc<Vec<u8>> {
    let find =
        |offered: &Vec<Weak<Vec<u8>>>| offered.iter().filter_map(Weak::upgrade).find(|text| **text == bytes);
    let found = if bytes.len() >= MIN_BYTES {
        OFFERED.with_borrow(find).or_else(|| crate::memory::keep_lent(bytes))
    } else {
        None
    };
    found.unwrap_or_else(|| Arc::new(bytes.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_bytes_are_shared_and_only_while_they_are_offered() {
        let (text, mut bytes) = (Arc::new(vec![1; MIN_BYTES]), vec![1; MIN_BYTES]);
        offer(&text);
        assert!(Arc::ptr_eq(&shared(&bytes), &text));
        bytes[MIN_BYTES - 1] = 2;
        assert!(*shared(&bytes) == bytes);
        withdraw(&text);
        assert!(!Arc::ptr_eq(&shared(&text), &text));
    }
}
