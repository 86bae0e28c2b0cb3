//! All error lines of the memcached protocol, in memcached's words.
//!
//! Clients and test suites compare them byte for byte, so they are all in this file. Some errors are detected
//! by the parser, others when the request is executed.

/// The reason why a request was not executed. Each has a fixed error line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Fault {
    /// The command does not exist.
    Unknown,
    /// An empty command, a wrong number of arguments, an invalid number or length, or a key that is too long.
    BadFormat,
    /// The data block does not end at the announced length.
    BadDataChunk,
    /// The expiration time is not a number.
    InvalidExptime,
    /// The amount of `incr` or `decr` is not a number.
    InvalidDelta,
    /// `delete` with an argument other than `0` and `noreply`.
    DeleteUsage,
    /// The value to increment or decrement is not a number.
    NonNumeric,
    /// The item exceeds the size limit.
    TooLarge,
    /// There is not enough memory for the item, and nothing may be evicted.
    OutOfMemory,
    /// There is not enough memory for a counter that `ma` should create.
    OutOfMemoryForNumber,
    /// The key holds a value of another protocol that is not a string.
    WrongType,
    /// `flush_all` is disabled.
    FlushRefused,
    /// `shutdown` is disabled.
    ShutdownRefused,
    /// `shutdown` with an argument other than `graceful`.
    ShutdownMode,
    /// `refresh_certs` found invalid files.
    BadCertificates,
    /// Dumping keys is disabled.
    DumpRefused,
    /// The client has not authenticated yet.
    Unauthenticated,
    /// The client's user may not run this command, or not with this key.
    Forbidden,
    /// A script is running; commands are rejected until it ends.
    Busy,
    /// Too few replicas are in sync for a write.
    FewCopies,
    /// The server is loading its data.
    Loading,
    /// The server cannot store changes on its disk.
    Unsaved,
    /// Wrong user name or password.
    AuthenticationFailure,
    /// The credentials are not a user name and a password.
    BadCredentials,
    /// `stats detail` with an argument other than `on`, `off` and `dump`.
    DetailUsage,
    /// `stats cachedump` without its arguments.
    BadCommandLine,
    /// `stats cachedump` with an invalid slab class.
    IllegalSlabId,
    /// The token of a meta flag is not a number.
    BadToken,
    /// A meta flag is repeated.
    DuplicateFlag,
    /// A meta flag does not exist.
    InvalidFlag,
    /// An unknown or repeated flag, or an invalid token, in `ma`.
    InvalidOrDuplicateFlag,
    /// There are too many meta flags.
    FlagsTooLong,
    /// The key is not valid base64.
    BadKeyEncoding,
    /// The opaque token exceeds 32 bytes.
    OpaqueTooLong,
    /// The mode is not a single character.
    ModeLength,
    /// The mode of `ms` does not exist.
    InvalidSetMode,
    /// The mode of `ma` does not exist.
    InvalidArithMode,
    /// The initial value of `ma` is not a number.
    InvalidInitial,
    /// The amount of `ma` is not a number.
    InvalidMetaDelta,
    /// `cache_memlimit` below 8 MB.
    MemlimitTooSmall,
    /// `cache_memlimit` with a number that is probably in bytes.
    MemlimitNotMegabytes,
    /// `cache_memlimit` with a limit that cannot be applied.
    MemlimitRefused,
    /// `slabs reassign` with the same class as source and destination.
    SameSlabClass,
    /// `slabs reassign` with an invalid class.
    BadSlabClass,
    /// `slabs reassign`: the source class has no spare pages.
    NoSparePages,
    /// `lru tune`: the percentages leave nothing for cold items.
    LruShares,
    /// `lru tune`: an age factor is not positive.
    LruFactors,
    /// `lru_crawler` with an invalid slab class.
    BadCrawlerClass,
    /// `lru_crawler sleep` of more than a second.
    CrawlerSleep,
    /// `lru_crawler crawl` while the crawler is disabled.
    CrawlerDisabled,
    /// `watch` in a pipeline after other requests.
    PipelinedWatch,
    /// `lru_crawler metadump` in a pipeline after other requests.
    PipelinedMetadump,
    /// `lru_crawler mgdump` in a pipeline after other requests.
    PipelinedMgdump,
    /// `slabs automove window` with an invalid number.
    AutomoveWindow,
}

impl Fault {
    /// The error line to send, including its line end.
    pub fn line(self) -> &'static [u8] {
        match self {
            Fault::Unknown => b"ERROR\r\n",
            Fault::BadFormat => b"CLIENT_ERROR bad command line format\r\n",
            Fault::BadDataChunk => b"CLIENT_ERROR bad data chunk\r\n",
            Fault::InvalidExptime => b"CLIENT_ERROR invalid exptime argument\r\n",
            Fault::InvalidDelta => b"CLIENT_ERROR invalid numeric delta argument\r\n",
            Fault::DeleteUsage => b"CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]\r\n",
            Fault::NonNumeric => b"CLIENT_ERROR cannot increment or decrement non-numeric value\r\n",
            Fault::TooLarge => b"SERVER_ERROR object too large for cache\r\n",
            Fault::OutOfMemory => b"SERVER_ERROR out of memory storing object\r\n",
            Fault::OutOfMemoryForNumber => b"SERVER_ERROR Out of memory allocating new item\r\n",
            Fault::WrongType => b"SERVER_ERROR the key holds a value that is not a string\r\n",
            Fault::FlushRefused => b"CLIENT_ERROR flush_all not allowed\r\n",
            Fault::ShutdownRefused => b"SERVER_ERROR: shutdown not enabled\r\n",
            Fault::ShutdownMode => b"CLIENT_ERROR invalid shutdown mode\r\n",
            Fault::BadCertificates => b"SERVER_ERROR cannot use the TLS files, see the log\r\n",
            Fault::DumpRefused => b"ERROR metadump not allowed\r\n",
            Fault::Forbidden => b"CLIENT_ERROR permission denied\r\n",
            Fault::Busy => b"SERVER_ERROR busy running a script\r\n",
            Fault::FewCopies => b"SERVER_ERROR not enough good replicas to write\r\n",
            Fault::Loading => b"SERVER_ERROR loading the dataset in memory\r\n",
            Fault::Unsaved => b"SERVER_ERROR unable to persist to disk\r\n",
            Fault::Unauthenticated => b"CLIENT_ERROR unauthenticated\r\n",
            Fault::AuthenticationFailure => b"CLIENT_ERROR authentication failure\r\n",
            Fault::BadCredentials => b"CLIENT_ERROR bad authentication token format\r\n",
            Fault::DetailUsage => b"CLIENT_ERROR usage: stats detail on|off|dump\r\n",
            Fault::BadCommandLine => b"CLIENT_ERROR bad command line\r\n",
            Fault::IllegalSlabId => b"CLIENT_ERROR Illegal slab id\r\n",
            Fault::BadToken => b"CLIENT_ERROR bad token in command line format\r\n",
            Fault::DuplicateFlag => b"CLIENT_ERROR duplicate flag\r\n",
            Fault::InvalidFlag => b"CLIENT_ERROR invalid flag\r\n",
            Fault::InvalidOrDuplicateFlag => b"CLIENT_ERROR invalid or duplicate flag\r\n",
            Fault::FlagsTooLong => b"CLIENT_ERROR options flags are too long\r\n",
            Fault::BadKeyEncoding => b"CLIENT_ERROR error decoding key\r\n",
            Fault::OpaqueTooLong => b"CLIENT_ERROR opaque token too long\r\n",
            Fault::ModeLength => b"CLIENT_ERROR incorrect length for M token\r\n",
            Fault::InvalidSetMode => b"CLIENT_ERROR invalid mode for ms M token\r\n",
            Fault::InvalidArithMode => b"CLIENT_ERROR invalid mode for ma M token\r\n",
            Fault::InvalidInitial => b"CLIENT_ERROR invalid numeric initial value\r\n",
            Fault::InvalidMetaDelta => b"CLIENT_ERROR invalid numeric delta value\r\n",
            Fault::MemlimitTooSmall => b"MEMLIMIT_TOO_SMALL cannot set maxbytes to less than 8m\r\n",
            Fault::MemlimitNotMegabytes => b"MEMLIMIT_ADJUST_FAILED input value is megabytes not bytes\r\n",
            Fault::MemlimitRefused => b"MEMLIMIT_ADJUST_FAILED out of bounds or unable to adjust\r\n",
            Fault::SameSlabClass => b"SAME src and dst class are identical\r\n",
            Fault::BadSlabClass => b"BADCLASS invalid src or dst class id\r\n",
            Fault::NoSparePages => b"NOSPARE source class has no spare pages\r\n",
            Fault::LruShares => b"ERROR hot and warm pcts must not exceed 80\r\n",
            Fault::LruFactors => b"ERROR hot/warm age factors must be greater than 0\r\n",
            Fault::BadCrawlerClass => b"BADCLASS invalid class id\r\n",
            Fault::CrawlerSleep => b"CLIENT_ERROR sleep must be one second or less\r\n",
            Fault::CrawlerDisabled => b"CLIENT_ERROR lru crawler disabled\r\n",
            Fault::PipelinedWatch => b"ERROR cannot pipeline other commands before watch\r\n",
            Fault::PipelinedMetadump => b"ERROR cannot pipeline other commands before metadump\r\n",
            Fault::PipelinedMgdump => b"ERROR cannot pipeline other commands before mgdump\r\n",
            Fault::AutomoveWindow => b"CLIENT_ERROR automove window too low or too high\r\n",
        }
    }
}
