//! A program that embeds Shoal without its default features, beside mimalloc 3, Lua 5.4 and rustls with ring.

#[cfg(test)]
mod tests;

use mimalloc::MiMalloc;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use shoal::Node;
use shoal::config::Config;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = Config::default();
    config.set("port", "0")?.set("memcached-port", "0")?.set("cache", "notes db=1")?;
    let node = Node::start(config)?;
    let notes = node.cache("notes");

    notes.set("mimalloc", &(MiMalloc.version() / 10_000)).await?;
    let lua: String = mlua::Lua::new().load("local version <const> = _VERSION return version").eval()?;
    notes.set("lua", &lua).await?;

    #[expect(deprecated, reason = "only this builder panics if rustls was built with a second provider")]
    let tls = ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let mut hello = Vec::new();
    ClientConnection::new(tls.into(), "localhost".try_into()?)?.write_tls(&mut hello)?;
    assert_eq!(hello[0], 0x16, "the first byte of a handshake");
    notes.set("hello", &hello).await?;

    assert_eq!(notes.get("mimalloc").await?, Some(3));
    assert_eq!(notes.get("lua").await?, Some("Lua 5.4".to_string()));
    assert_eq!(notes.get("hello").await?, Some(hello));
    node.leave();
    println!("Shoal runs beside mimalloc 3, {lua} and ring");
    Ok(())
}
