//! Memory that counts as used before it is allocated.

/// Counts a number of bytes as used until it is dropped. A value that allocates its parts on first use holds one for the
/// rest, so that `maxmemory` keeps room for them.
#[derive(Default)]
pub(crate) struct Pledge(usize);

impl Pledge {
    pub(crate) fn new(bytes: usize) -> Pledge {
        // Other processes count the weights of their values.
        let bytes = if super::is_dedicated() { bytes } else { 0 };
        super::count(bytes as i64);
        Pledge(bytes)
    }

    /// Stops counting `bytes`, which are about to be allocated.
    pub(crate) fn redeem(&mut self, bytes: usize) {
        let bytes = bytes.min(self.0);
        self.0 -= bytes;
        super::count(-(bytes as i64));
    }
}

impl Drop for Pledge {
    fn drop(&mut self) {
        self.redeem(self.0);
    }
}
