//! Has the linker replace Lua's function that interns strings: see `src/script/intern.rs`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if cfg!(feature = "lua") {
        println!("cargo::rustc-link-arg=-Wl,--wrap=luaS_newlstr");
    }
}
