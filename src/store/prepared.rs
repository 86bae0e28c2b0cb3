//! Long strings that the command which stores them need not copy.
//!
//! Fresh memory for 100 MB takes a tenth of a second or more, for which a worker would do nothing else. So whoever can wait
//! copies such an argument in steps and *offers* it here; the command then only compares it. And a connection *lends* huge
//! input while its requests run, so that a string that fills nearly all of it stays where it has arrived.

use super::long::Long;
use bytes::Bytes;
use std::cell::RefCell;
use std::sync::{Arc, Weak};

/// Shorter input is never lent.
pub const MIN_LENT_BYTES: usize = 8 << 20;

/// Shorter strings are never prepared.
pub const MIN_BYTES: usize = 1 << 20;

thread_local! {
    static OFFERED: RefCell<Vec<Weak<Long>>> = const { RefCell::new(Vec::new()) };
    /// The thread's loans, each with the size of its memory. It has several while a script is paused.
    static LENT: RefCell<Vec<(Bytes, usize)>> = const { RefCell::new(Vec::new()) };
}

/// Input that commands of this thread may keep.
pub struct Loan(Bytes);

impl Loan {
    /// Lends `bytes`, or returns them if no string in them can be kept.
    #[inline]
    pub fn new(bytes: Vec<u8>) -> Result<Loan, Vec<u8>> {
        if bytes.len() < MIN_LENT_BYTES {
            return Err(bytes);
        }
        let (size, input) = (bytes.capacity(), Bytes::from(bytes));
        LENT.with_borrow_mut(|lent| lent.push((input.clone(), size)));
        Ok(Loan(input))
    }

    /// The input.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Ends the loan, and returns the input that follows the `consumed` bytes: in the same memory, unless that was kept.
    pub fn into_rest(self, consumed: usize) -> Vec<u8> {
        let rest = self.0.slice(consumed..);
        drop(self);
        rest.into()
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        // An ending thread may have dropped its list.
        let _ =
            LENT.try_with(|lent| lent.borrow_mut().retain(|(input, _)| input.as_ptr() != self.0.as_ptr()));
    }
}

/// Lets commands of this thread share `text` instead of copying equal bytes.
pub fn offer(text: &Arc<Long>) {
    OFFERED.with_borrow_mut(|offered| offered.push(Arc::downgrade(text)));
}

/// Ends an [`offer`].
pub fn withdraw(text: &Arc<Long>) {
    let is_other = |other: &Weak<_>| other.strong_count() > 0 && other.as_ptr() != Arc::as_ptr(text);
    // An ending thread may have dropped its list.
    let _ = OFFERED.try_with(|offered| offered.borrow_mut().retain(is_other));
}

/// A string of these `bytes`: an offered one, the input that they have arrived in, or else a copy.
#[inline]
pub fn shared(bytes: &[u8]) -> Arc<Long> {
    let found = if bytes.len() >= MIN_BYTES { offered(bytes).or_else(|| lent(bytes)) } else { None };
    found.unwrap_or_else(|| Arc::new(bytes.to_vec().into()))
}

fn offered(bytes: &[u8]) -> Option<Arc<Long>> {
    OFFERED.with_borrow(|offered| offered.iter().filter_map(Weak::upgrade).find(|text| ***text == *bytes))
}

/// `text` where it lies, if it is nearly all of some lent input.
fn lent(text: &[u8]) -> Option<Arc<Long>> {
    LENT.with_borrow(|lent| {
        let (input, size) = lent.iter().find(|(input, _)| input.as_ptr_range().contains(&text.as_ptr()))?;
        (size - text.len() <= text.len() / 16).then(|| Arc::new(Long::lent(input.slice_ref(text))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_bytes_are_shared_and_only_while_they_are_offered() {
        let (text, mut bytes) = (Arc::new(Long::from(vec![1; MIN_BYTES])), vec![1; MIN_BYTES]);
        offer(&text);
        assert!(Arc::ptr_eq(&shared(&bytes), &text));
        bytes[MIN_BYTES - 1] = 2;
        assert!(**shared(&bytes) == *bytes);
        withdraw(&text);
        assert!(!Arc::ptr_eq(&shared(&text), &text));
    }

    #[test]
    fn a_string_that_fills_its_input_stays_there_and_changes_there() {
        let input = [&b"head"[..], &vec![1; MIN_LENT_BYTES], b"rest"].concat();
        let (start, loan) = (input.as_ptr(), Loan::new(input).expect("it is large"));
        let (text, half) = (&loan.bytes()[4..][..MIN_LENT_BYTES], &loan.bytes()[..MIN_LENT_BYTES / 2]);
        let kept = shared(text);
        assert!(kept.as_ptr() == text.as_ptr() && shared(half).as_ptr() != half.as_ptr());
        assert_eq!(loan.into_rest(4 + MIN_LENT_BYTES), b"rest");
        let mut kept = Arc::into_inner(kept).expect("nobody else has it");
        assert!(kept.to_mut().as_ptr() == start && *kept == *vec![1; MIN_LENT_BYTES]);
    }
}
