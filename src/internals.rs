//! What the `shoal` binary, the tests, the simulation and the fuzzers use of the private modules. It is no API, and changes freely.
//!
//! An item is `pub` only if one of them needs it, as the compiler reports no public item as dead.

macro_rules! export {
    ($($name:ident),*) => {
        $(pub mod $name {
            pub use crate::$name::*;
        })*
    };
}

export!(
    cluster,
    command,
    engine,
    import,
    local,
    memory,
    node,
    ordered,
    persistence,
    process,
    replication,
    routing,
    state,
    store,
    tools,
    transaction,
    worker
);
