//! Stands in for `zstd.rs` in a build without the feature `compression`, which refuses to turn that on.

use std::sync::Arc;

#[derive(Default)]
pub struct Dictionary;

impl Dictionary {
    pub(super) fn decompress(&self, _: &[u8], _: usize) -> Vec<u8> {
        unreachable!("nothing is compressed")
    }
}

#[derive(Default)]
pub struct Encoder(Arc<Dictionary>);

impl Encoder {
    pub fn train(_: &[u8], _: &[usize], _: usize) -> Option<Encoder> {
        None
    }

    pub fn knows(&self, _: u32) -> bool {
        false
    }

    pub fn dictionary(&self) -> &Arc<Dictionary> {
        &self.0
    }

    pub(super) fn compress(&self, _: &[u8], _: &mut [u8]) -> Option<usize> {
        None
    }
}
