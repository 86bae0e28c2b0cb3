//! Gives new Bloom filters the dimensions that they have at the source.
//!
//! The stream has commands as clients have sent them, and what they leave open follows from the source's `bf-*` directives. So
//! these are asked for, and written into the commands. If the source does not tell, `doubts.rs` has each new filter copied.

use super::session::{Break, End, Session};
use super::shard::Shard;
use crate::config::id;
use crate::engine::parse::is;
use shoal_protocol::resp::{Args, OwnedArgs, parse_u64};
use std::time::{Duration, Instant};

/// The least pause between two questions.
const INTERVAL: Duration = Duration::from_secs(1);
/// A pause is also so many times as long as the question before it, for which the stream has waited.
const PAUSE_FACTOR: u32 = 20;
/// A filter for more items is not copied just to learn its expansion: DUMP would hold up the source, and may exceed what RESTORE takes.
const MAX_COPIED_CAPACITY: u64 = 10_000_000;

/// The directives of one shard.
#[derive(Default)]
pub(super) struct FilterDefaults {
    /// The capacity, the error rate and the expansion.
    values: Option<[Vec<u8>; 3]>,
    is_refused: bool,
    not_before: Option<Instant>,
}

impl FilterDefaults {
    /// A command that does here what `args` has done at `shard`, if that may depend on its directives and they are known.
    pub(super) async fn spell_out(
        &mut self,
        session: &Session,
        shard: &Shard,
        args: Args<'_>,
    ) -> Result<Option<OwnedArgs>, End> {
        let is_named = |name| is(&args[0], name);
        // Shoal sends the header of each new filter.
        if !["bf.add", "bf.madd", "bf.insert", "bf.reserve"].into_iter().any(is_named)
            || shard.feed().is_shoal
        {
            return Ok(None);
        }
        self.ask_if_due(session, shard).await?;
        let Some([capacity, error_rate, expansion]) = &self.values else { return Ok(None) };
        if is_named("bf.reserve") {
            let is_open = !args.iter().skip(4).any(|word| is(word, "expansion") || is(word, "nonscaling"));
            return Ok(is_open.then(|| args.iter().take(4).chain([&b"EXPANSION"[..], expansion]).collect()));
        }
        // The command's own options follow these, and so override them.
        let mut words: Vec<&[u8]> = vec![
            b"BF.INSERT",
            &args[1],
            b"CAPACITY",
            capacity,
            b"ERROR",
            error_rate,
            b"EXPANSION",
            expansion,
        ];
        if expansion == b"0" {
            words.push(b"NONSCALING");
        }
        if !is_named("bf.insert") {
            words.push(b"ITEMS");
        }
        Ok(Some(words.into_iter().chain(args.from(2)).collect()))
    }

    async fn ask_if_due(&mut self, session: &Session, shard: &Shard) -> Result<(), End> {
        let began = Instant::now();
        if self.is_refused || self.not_before > Some(began) {
            return Ok(());
        }
        match ask(session, shard).await {
            Ok(values) => (self.is_refused, self.values) = (values.is_none(), values),
            // The last answer stays, and the link shows what is wrong with the source.
            Err(Break::Link(_)) => {}
            Err(Break::End(end)) => return Err(end),
        }
        self.not_before = Some(Instant::now() + INTERVAL.max(began.elapsed() * PAUSE_FACTOR));
        Ok(())
    }
}

async fn ask(session: &Session, shard: &Shard) -> Result<Option<[Vec<u8>; 3]>, Break> {
    let address = shard.feed().address.clone();
    let (mut client, mut values) = (session.connect(address).await?, Vec::new());
    for id in [id::BF_INITIAL_SIZE, id::BF_ERROR_RATE, id::BF_EXPANSION_FACTOR] {
        values.extend(client.directive(id.name()).await?);
    }
    Ok(values.try_into().ok())
}

/// Whether a filter has to be copied if a command with this `name` makes it, as the command leaves its size or growth open.
pub(super) fn leaves_size_open(name: &str, args: Args) -> bool {
    let options = || args.iter().skip(2).take_while(|word| !is(word, "items"));
    let has = |option| options().any(|word| is(word, option));
    let capacity = match name {
        "bf.reserve" => args.get(3),
        "bf.insert" if has("error") => options().skip_while(|word| !is(word, "capacity")).nth(1),
        "bf.add" | "bf.madd" | "bf.insert" => None,
        _ => return false,
    };
    capacity
        .and_then(parse_u64)
        .is_none_or(|capacity| capacity <= MAX_COPIED_CAPACITY && !has("expansion") && !has("nonscaling"))
}
