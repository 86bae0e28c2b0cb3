//! What FT.SEARCH and FT.AGGREGATE have in common: a query, the options that it depends on, and the memory that the request claims.

use crate::config::id;
use crate::engine::error::CmdError;
use crate::memory::Permit;
use crate::state::State;
use crate::store::index::language::Language;
use crate::store::index::query::{self, Context, Query};
use crate::store::index::schema::Schema;
use crate::store::index::terms::is_letter;
use crate::store::index::words::{Words, keyword, number, shown, unsupported};
use crate::store::types::json::Path;
use shoal_protocol::resp::Args;

const CROWDED: CmdError =
    CmdError::new("OOM this search and those that are under way need more memory than searches may take");

/// Shoal's only scorer. Those that Redis has besides are accepted where no score is needed.
pub(super) const SCORER: &str = "BM25STD";
const OTHER_SCORERS: [&str; 8] =
    ["BM25", "BM25STD.NORM", "BM25STD.TANH", "DISMAX", "DOCSCORE", "HAMMING", "TFIDF", "TFIDF.DOCNORM"];

/// A request as it is parsed. The outer error is a lack of memory; the inner one is a fault of the request.
pub(super) type Parsed<T> = Result<Result<T, String>, CmdError>;

pub(super) struct Selection {
    pub(super) query: Query,
    /// Whether a JSON path gives an array of all its values, and not the first.
    pub(super) gives_arrays: bool,
    /// For how long each node may search; 0 for no limit.
    pub(super) timeout_ms: Option<u64>,
    /// About the memory of the request itself.
    bytes: usize,
    /// Covers these bytes and those of the results.
    permit: Permit,
}

impl Selection {
    /// Checks that its results may take so many `bytes`.
    pub(super) fn claim(&mut self, bytes: usize) -> Result<(), CmdError> {
        self.permit.raise_to(self.bytes + bytes).then_some(()).ok_or(CROWDED)
    }

    /// Checks that the request itself may take so many more `bytes`.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), CmdError> {
        self.bytes += bytes;
        self.claim(0)
    }
}

/// What holds unless a request says otherwise.
#[derive(Default)]
pub(super) struct Defaults {
    dialect: u8,
    timeout_ms: Option<u64>,
}

impl Defaults {
    pub(super) fn of(state: &State) -> Defaults {
        Defaults {
            dialect: state.config.int(id::SEARCH_DEFAULT_DIALECT) as u8,
            timeout_ms: u64::try_from(state.config.int(id::SEARCH_TIMEOUT)).ok(),
        }
    }
}

/// The options that both commands take.
pub(super) struct Common<'a> {
    /// Its dialect is 0 unless the request names one.
    pub(super) context: Context<'a>,
    pub(super) scorer: &'static str,
    args: Args<'a>,
    default_dialect: u8,
    timeout_ms: Option<u64>,
    bytes: usize,
    permit: Permit,
}

impl<'a> Common<'a> {
    /// Claims the memory for parsing a request.
    pub(super) fn begin(defaults: Defaults, args: Args<'a>) -> Result<Common<'a>, CmdError> {
        let bytes = parsed_bytes(args);
        let mut permit = Permit::default();
        permit.raise_to(bytes).then_some(()).ok_or(CROWDED)?;
        Ok(Common {
            context: Context::default(),
            scorer: SCORER,
            args,
            default_dialect: defaults.dialect,
            timeout_ms: defaults.timeout_ms,
            bytes,
            permit,
        })
    }

    /// Reads all that follows the query. `read_other` reads the operands of the command's own options, or returns false.
    pub(super) fn read_all(
        &mut self,
        mut read_other: impl FnMut(&str, &mut Words<'_, 'a>) -> Result<bool, String>,
    ) -> Result<(), String> {
        let all = Vec::from_iter(self.args.from(3));
        let mut words = Words(&all);
        while let Some(word) = words.next() {
            let option = keyword(word);
            if !self.read(&option, &mut words)? && !read_other(&option, &mut words)? {
                let position = all.len() - words.0.len();
                return Err(format!(
                    "SEARCH_ARG_UNRECOGNIZED Unknown argument `{}` at position {position} for <main>",
                    shown(word)
                ));
            }
        }
        Ok(())
    }

    /// Parses the query.
    pub(super) fn select(mut self, schema: &Schema) -> Result<Selection, String> {
        let text = &self.args[2];
        if self.context.dialect == 0 {
            // Clients for Valkey name none. Dialect 1 would refuse their vectors, so no valid query changes its meaning.
            let least = if query::uses_parameters(text, &self.context) { 2 } else { 1 };
            self.context.dialect = self.default_dialect.max(least);
        }
        Ok(Selection {
            query: Query::parse(schema, text, &self.context)?,
            gives_arrays: self.context.dialect >= 3,
            timeout_ms: self.timeout_ms,
            bytes: self.bytes,
            permit: self.permit,
        })
    }

    fn read(&mut self, option: &str, words: &mut Words<'_, 'a>) -> Result<bool, String> {
        let lacks = |feature| Err(unsupported(option, feature));
        match option {
            "PARAMS" => self.read_parameters(words.counted(option)?)?,
            "DIALECT" => match words.next().and_then(number) {
                Some(dialect @ 1..=4) => self.context.dialect = dialect,
                _ => {
                    return Err(
                        "SEARCH_PARSE_ARGS DIALECT requires a non negative integer >=1 and <= 4".into()
                    );
                }
            },
            "VERBATIM" => self.context.is_verbatim = true,
            "LANGUAGE" => {
                self.context.language =
                    Some(Language::parse(words.operand(option)?, "SEARCH_QUERY_BAD No such language")?)
            }
            "SCORER" => {
                let name = words.operand(option)?;
                let known = OTHER_SCORERS.into_iter().chain([SCORER]).find(|known| known.as_bytes() == name);
                self.scorer =
                    known.ok_or_else(|| format!("SEARCH_QUERY_BAD No such scorer {}", shown(name)))?;
            }
            // Every search is complete and counted.
            "WITHCOUNT" | "WITHOUTCOUNT" => {}
            "TIMEOUT" => {
                self.timeout_ms = words
                    .number(option)
                    .map(Some)
                    .map_err(|_| "SEARCH_PARSE_ARGS TIMEOUT requires a non negative integer")?
            }
            "FORMAT" if words.take("STRING") => {}
            "FORMAT" => return lacks("other format than STRING"),
            "EXPLAINSCORE" => return lacks("explanations of scores"),
            "EXPANDER" => return lacks("other expander than stemming"),
            "SLOP" | "INORDER" => return lacks("proximity of words"),
            "HIGHLIGHT" | "SUMMARIZE" => return lacks("highlighting"),
            "WITHPAYLOADS" | "PAYLOAD" => return lacks("payloads"),
            "NOSTOPWORDS" => return lacks("way to find stop words but STOPWORDS 0 in FT.CREATE"),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn read_parameters(&mut self, words: &[&'a [u8]]) -> Result<(), String> {
        let (pairs @ [_, ..], []) = words.as_chunks() else {
            return Err("SEARCH_ADD_ARGS Parameters must be specified in PARAM VALUE pairs".into());
        };
        match pairs.iter().find(|[name, value]| self.context.parameters.insert(name, value).is_some()) {
            Some([name, _]) => Err(format!("SEARCH_ADD_ARGS Duplicate parameter `{}`", shown(name))),
            None => Ok(()),
        }
    }
}

/// About the most memory that a request takes when it is parsed, without the regular expressions of paths.
fn parsed_bytes(args: Args) -> usize {
    const TOKEN_BYTES: usize = 256;
    let text = &args[2][..args[2].len().min(query::MAX_BYTES)];
    let signs = text.iter().filter(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric()).count();
    // A word stands for up to three terms. What lies in braces is a tag.
    let outside = text.split(|byte| *byte == b'}').filter_map(|part| part.split(|byte| *byte == b'{').next());
    let stemmed =
        outside.flat_map(|part| part.split(|byte| !is_letter(*byte))).filter(|word| !word.is_empty()).count();
    let of_option = |word: &[u8]| {
        let is_path = word.starts_with(b"$.") || word.starts_with(b"$[");
        TOKEN_BYTES + word.len() * if is_path { Path::BYTES_PER_BYTE } else { 2 }
    };
    // A parameter is copied for each use, and the bytes of a vector may become floats.
    let longest = args.from(3).iter().map(<[u8]>::len).max().unwrap_or(0);
    let used = query::MAX_BYTES.min(memchr::memchr_iter(b'$', text).count() * longest);
    TOKEN_BYTES * (signs + stemmed)
        + 2 * text.len()
        + 5 * used
        + args.from(3).iter().map(of_option).sum::<usize>()
}

/// offset count, each up to the `most`.
pub(super) fn read_limit(words: &mut Words, most: usize) -> Result<(usize, usize), String> {
    let (offset, count) =
        words.next().zip(words.next()).ok_or("SEARCH_PARSE_ARGS LIMIT requires two arguments")?;
    match number(offset).zip(number(count)).ok_or("SEARCH_PARSE_ARGS LIMIT needs two numeric arguments")? {
        (1.., 0) => Err("SEARCH_LIMIT_OVER The `offset` of the LIMIT must be 0 when `num` is 0".into()),
        (_, count) if count > most => Err(format!("SEARCH_LIMIT_OVER LIMIT exceeds maximum of {most}")),
        (offset, _) if offset > most => Err(format!("SEARCH_LIMIT_OVER OFFSET exceeds maximum of {most}")),
        limit => Ok(limit),
    }
}
