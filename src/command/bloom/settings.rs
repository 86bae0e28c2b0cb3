//! What a request asks of a new filter. The two commands that say so read their options in different, lenient ways, as in Redis.

use crate::config::{Config, id};
use crate::engine::error::{self, CmdError};
use crate::engine::parse::is;
use crate::store::types::bloom::Header;
use crate::text::number::{parse_f64, parse_i64};
use shoal_protocol::resp::Args;

const MAX_CAPACITY: u64 = 1 << 30;
const MAX_EXPANSION: u32 = 32768;

/// `None` stands for the value of a directive.
#[derive(Default)]
pub(super) struct Settings {
    capacity: Option<u64>,
    error_rate: Option<f64>,
    expansion: Option<u32>,
    is_fixed: bool,
    pub(super) must_exist: bool,
}

impl Settings {
    /// Those of BF.RESERVE, which ignores unknown words.
    pub(super) fn of_reserve(args: Args) -> Result<Settings, CmdError> {
        if args.len() > 7 {
            return Err(error::wrong_arity("bf.reserve"));
        }
        let rate = error_rate(parse_f64(&args[2]).ok_or(CmdError::new("ERR bad error rate"))?)
            .ok_or(CmdError::new("ERR error rate must be in the range (0.000000, 1.000000)"))?;
        let size = capacity(parse_i64(&args[3]).ok_or(CmdError::new("ERR bad capacity"))?)
            .ok_or(CmdError::new("ERR capacity must be in the range [1, 1073741824]"))?;
        let find = |word| (4..args.len()).find(|at| is(&args[*at], word));
        let is_fixed = find("nonscaling").is_some();
        let expansion = find("expansion").map(|at| {
            let given = args.get(at + 1).ok_or(CmdError::new("ERR no expansion"))?;
            let factor = parse_i64(given).ok_or(CmdError::new("ERR bad expansion"))?;
            if is_fixed && factor != 0 {
                return Err(CmdError::new("Nonscaling filters cannot expand"));
            }
            expansion(factor).ok_or(CmdError::new("ERR expansion must be in the range [0, 32768]"))
        });
        let expansion = expansion.transpose()?;
        Ok(Settings { capacity: Some(size), error_rate: Some(rate), expansion, is_fixed, must_exist: false })
    }

    /// Those of BF.INSERT, and its items. It knows an option by its first letters.
    pub(super) fn of_insert(args: Args<'_>) -> Result<(Settings, Args<'_>), CmdError> {
        let (mut settings, mut words) = (Settings::default(), args.from(2).iter());
        loop {
            let mut next = || words.next().ok_or_else(|| error::wrong_arity("bf.insert"));
            let word = next()?;
            match [0, 1, 2].map(|at| word.get(at).map_or(0, u8::to_ascii_lowercase)) {
                [b'i', ..] => return next().map(|_| (settings, args.from(args.len() - words.len() - 1))),
                [b'c', ..] => {
                    let given = parse_i64(next()?).and_then(capacity);
                    settings.capacity = Some(given.ok_or(CmdError::new("Bad capacity"))?);
                }
                [b'e', b'r', _] => {
                    let given = parse_f64(next()?).and_then(error_rate);
                    settings.error_rate = Some(given.ok_or(CmdError::new("Bad error rate"))?);
                }
                [b'e', ..] => {
                    let given = parse_i64(next()?).and_then(expansion);
                    settings.expansion = Some(given.ok_or(CmdError::new("Bad expansion"))?);
                }
                [b'n', _, b'c'] => settings.must_exist = true,
                [b'n', ..] => settings.is_fixed = true,
                _ => return Err(CmdError::new("Unknown argument received")),
            }
        }
    }

    /// The header of such a filter.
    pub(super) fn header(&self, config: &Config) -> Header {
        let usual_rate = || parse_f64(config.text(id::BF_ERROR_RATE).as_bytes()).expect("its row checks it");
        Header::new(
            self.capacity.unwrap_or(config.size(id::BF_INITIAL_SIZE) as u64),
            self.error_rate.unwrap_or_else(usual_rate),
            self.expansion.unwrap_or(config.size(id::BF_EXPANSION_FACTOR) as u32),
            self.is_fixed,
        )
    }
}

fn error_rate(rate: f64) -> Option<f64> {
    (rate > 0.0 && rate < 1.0).then_some(rate)
}

fn capacity(number: i64) -> Option<u64> {
    number.try_into().ok().filter(|number| (1..=MAX_CAPACITY).contains(number))
}

fn expansion(number: i64) -> Option<u32> {
    number.try_into().ok().filter(|number| *number <= MAX_EXPANSION)
}
