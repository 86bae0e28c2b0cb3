//! Has the linker replace Lua's function that interns strings in this crate's tests: see `intern.rs`.
//! The option reaches no other package, so `shoal` has the same script.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // The linkers of Apple and Microsoft have no such option.
    let target = std::env::var("TARGET").expect("cargo sets it");
    if cfg!(feature = "lua") && !target.contains("-apple-") && !target.ends_with("-msvc") {
        // Zig, which links for other systems, knows only this spelling.
        println!("cargo::rustc-link-arg=-Wl,-wrap,luaS_newlstr");
    }
}
