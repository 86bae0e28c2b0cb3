//! The calls of the zstd library.

use shoal_base::memory::aside;
use std::cell::RefCell;
use std::sync::Arc;
use zstd_safe::{CCtx, CDict, CParameter, DCtx, DDict, DParameter, FrameFormat, zstd_sys};

/// With a dictionary, higher levels make sessions 2 % smaller, and take four times its memory.
const LEVEL: i32 = 1;

thread_local! {
    static COMPRESSING: RefCell<CCtx<'static>> = RefCell::new({
        let mut context = CCtx::create();
        for parameter in [
            CParameter::CompressionLevel(LEVEL),
            CParameter::Format(FrameFormat::Magicless),
            CParameter::DictIdFlag(false),
            CParameter::ContentSizeFlag(false),
        ] {
            context.set_parameter(parameter).expect("the linked version has it");
        }
        context
    });
    static DECOMPRESSING: RefCell<DCtx<'static>> = RefCell::new({
        let mut context = aside(DCtx::create);
        context.set_parameter(DParameter::Format(FrameFormat::Magicless)).expect("the linked version has it");
        context
    });
}

/// What it takes to read compressed strings, each of which owns a share of it. The default one is empty.
#[derive(Default)]
pub struct Dictionary(Option<DDict<'static>>);

impl Dictionary {
    /// The `len` bytes of a `frame` that an [`Encoder`] has made with this dictionary.
    pub(super) fn decompress(&self, frame: &[u8], len: usize) -> Vec<u8> {
        let mut plain = Vec::with_capacity(len);
        let written = DECOMPRESSING.with_borrow_mut(|context| match &self.0 {
            Some(dictionary) => context.decompress_using_ddict(&mut plain, frame, dictionary),
            None => context.decompress(&mut plain, frame),
        });
        assert_eq!(written, Ok(len), "a frame never leaves the memory of the process that has made it");
        plain
    }
}

/// What it takes to compress strings with a dictionary.
#[derive(Default)]
pub struct Encoder {
    tables: Option<CDict<'static>>,
    dictionary: Arc<Dictionary>,
    /// A Bloom filter of the dictionary's grams, with a byte for each.
    known: Box<[u8]>,
}

impl Encoder {
    /// Learns a dictionary of at most `size` bytes from `samples` that lie one after another and have these `lens`; `None` if they are
    /// too few. It takes about 0.1 s per MB.
    pub fn train(samples: &[u8], lens: &[usize], size: usize) -> Option<Encoder> {
        assert_eq!(lens.iter().sum::<usize>(), samples.len());
        let mut content = vec![0u8; size];
        let mut parameters = zstd_sys::ZDICT_fastCover_params_t {
            k: 0,
            d: 8,
            // The safe wrapper has 20 bits. Its tables would leave 7 MB in the C library's heap for good.
            f: 16,
            steps: 4,
            nbThreads: 1,
            splitPoint: 0.0,
            accel: 1,
            shrinkDict: 0,
            shrinkDictMaxRegression: 0,
            zParams: zstd_sys::ZDICT_params_t { compressionLevel: LEVEL, notificationLevel: 0, dictID: 0 },
        };
        // SAFETY: each pointer comes with the length of its slice, and `lens` add up to that of `samples`.
        let len = unsafe {
            zstd_sys::ZDICT_optimizeTrainFromBuffer_fastCover(
                content.as_mut_ptr().cast(),
                content.len(),
                samples.as_ptr().cast(),
                lens.as_ptr(),
                u32::try_from(lens.len()).ok()?,
                &mut parameters,
            )
        };
        // The codes of errors are beyond any length.
        let content = content.get(..len).filter(|content| !content.is_empty())?;
        let dictionary = Arc::new(Dictionary(Some(DDict::try_create(content)?)));
        let mut known = vec![0; content.len()].into_boxed_slice();
        for (byte, bit) in super::grams(content, 1).map(|gram| place(gram, content.len())) {
            known[byte] |= bit;
        }
        Some(Encoder { tables: Some(CDict::try_create(content, LEVEL)?), dictionary, known })
    }

    /// Whether its dictionary has this [`gram`](super::grams). For one in eight that it lacks, this is true too.
    pub fn knows(&self, gram: u32) -> bool {
        let (byte, bit) = place(gram, self.known.len());
        self.known.get(byte).is_some_and(|byte| byte & bit != 0)
    }

    pub fn dictionary(&self) -> &Arc<Dictionary> {
        &self.dictionary
    }

    /// Writes a frame to `out`, and returns its length; `None` if it does not fit.
    pub(super) fn compress(&self, plain: &[u8], out: &mut [u8]) -> Option<usize> {
        // The context grows with its input.
        aside(|| {
            COMPRESSING.with_borrow_mut(|context| match &self.tables {
                Some(tables) => context.compress_with_cdict(out, plain, tables).ok(),
                None => context.compress2(out, plain).ok(),
            })
        })
    }
}

/// The byte and the bit for a `gram` in a filter of `len` bytes.
fn place(gram: u32, len: usize) -> (usize, u8) {
    let bit = (u64::from(gram) * 8 * len as u64) >> 32;
    ((bit / 8) as usize, 1 << (bit % 8))
}
