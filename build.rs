//! Has the linker replace Lua's function that interns strings: see `src/script/intern.rs`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // The linkers of Apple and Microsoft have no such option.
    let target = std::env::var("TARGET").expect("cargo sets it");
    if cfg!(feature = "lua") && !target.contains("-apple-") && !target.ends_with("-msvc") {
        // Zig, which links for other systems, knows only this spelling.
        println!("cargo::rustc-link-arg=-Wl,-wrap,luaS_newlstr");
    }
}
