//! An axum application whose copies form a cluster and share their sessions. No other server is needed.
//!
//! The first argument is the address for HTTP, and the others are directives of the embedded node:
//!
//! ```text
//! cargo build --example sessions --features tower-sessions
//! mkdir a b c
//! target/debug/examples/sessions 127.0.0.1:8001 --dir a --port 7001 &
//! target/debug/examples/sessions 127.0.0.1:8002 --dir b --port 7002 --join 127.0.0.1:7001 &
//! target/debug/examples/sessions 127.0.0.1:8003 --dir c --port 7003 --join 127.0.0.1:7001 &
//! redis-cli -p 7001 cluster status       # until it says "left to do: nothing"
//!
//! curl -c cookies -X POST 127.0.0.1:8001/login/ada
//! kill -9 %1
//! curl -b cookies 127.0.0.1:8002/        # Hello, ada
//! ```

use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::{get, post};
use shoal::Node;
use shoal::cache::SessionStore;
use shoal::config::Config;
use std::error::Error;
use tokio::signal::unix::{SignalKind, signal};
use tower_sessions::{Session, SessionManagerLayer, session};

const USAGE: &str = "usage: sessions HTTP-ADDRESS [--DIRECTIVE VALUE]...";

fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().skip(1).collect::<Vec<_>>())
}

#[tokio::main]
async fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let (address, directives) = args.split_first().ok_or(USAGE)?;
    let mut config = Config::default();
    config.set("memcached-port", "0")?;
    config.set("cache", "sessions db=1 maxmemory=256mb policy=noeviction tombstone=10s")?;
    for directive in directives.chunks(2) {
        let [name, value] = directive else { return Err(USAGE.into()) };
        config.set(name.trim_start_matches("--"), value)?;
    }
    let node = Node::start(config)?;

    // Without TLS, as here, browsers would not send a secure cookie.
    let sessions = SessionManagerLayer::new(SessionStore::new(node.cache("sessions"))).with_secure(false);
    let app = Router::new()
        .route("/", get(greet))
        .route("/login/{name}", post(log_in))
        .route("/logout", post(log_out))
        .layer(sessions);

    let mut terminate = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(address).await?;
    axum::serve(listener, app).with_graceful_shutdown(async move { _ = terminate.recv().await }).await?;
    // This hands the node's keys to the others.
    node.shutdown().await?;
    Ok(())
}

type Failure = (StatusCode, String);

async fn greet(session: Session) -> Result<String, Failure> {
    let name: Option<String> = session.get("user").await.map_err(unavailable)?;
    name.map(|name| format!("Hello, {name}\n")).ok_or((StatusCode::UNAUTHORIZED, "Please log in\n".into()))
}

async fn log_in(session: Session, Path(name): Path<String>) -> Result<(), Failure> {
    session.cycle_id().await.map_err(unavailable)?;
    session.insert("user", name).await.map_err(unavailable)
}

async fn log_out(session: Session) -> Result<(), Failure> {
    session.flush().await.map_err(unavailable)
}

fn unavailable(error: session::Error) -> Failure {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"))
}

#[cfg(test)]
mod tests {
    use shoal_testkit::TempDir;
    use shoal_testkit::resp::Client;
    use shoal_testkit::server::free_port;
    use std::io::{Read, Write};
    use std::net::{SocketAddr, TcpStream};
    use std::process::{Child, Command, Stdio};
    use std::time::{Duration, Instant};

    /// Makes the test's own program a copy of the application, with these arguments, one on each line.
    const ARGS: &str = "SESSIONS_ARGS";

    /// A process of the application, killed when this is dropped.
    struct Copy {
        process: Child,
        http: SocketAddr,
        resp: SocketAddr,
        _dir: TempDir,
    }

    impl Copy {
        fn start(seed: Option<&Copy>) -> Copy {
            let [http, resp, link] =
                [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port().unwrap())));
            let (dir, port, link) = (TempDir::new().unwrap(), resp.port(), link.port());
            let mut args = format!(
                "{http}\nworkers\n1\nport\n{port}\ncluster-port\n{link}\ndir\n{}",
                dir.join("").display()
            );
            // `make test-sessions` builds without optimisation, and such nodes miss short leases on a busy machine.
            args.push_str("\ncluster-lease-time\n2000");
            args.extend(seed.map(|seed| format!("\njoin\n{}", seed.resp)));
            let mut command = Command::new(std::env::current_exe().unwrap());
            let process = command.env(ARGS, args).stdout(Stdio::null()).spawn().unwrap();
            let copy = Copy { process, http, resp, _dir: dir };
            eventually("the copy listens", || TcpStream::connect(http).is_ok());
            copy
        }

        fn ask(&self, request: &str, cookie: &str) -> String {
            let (mut stream, mut response) = (TcpStream::connect(self.http).unwrap(), String::new());
            stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
            write!(stream, "{request} HTTP/1.0\r\nCookie: {cookie}\r\n\r\n").unwrap();
            stream.read_to_string(&mut response).unwrap();
            response
        }

        fn is_settled(&self) -> bool {
            let mut client = Client::connect(self.resp).unwrap();
            let mut has = |command, text| client.line(command).unwrap().to_string().contains(text);
            has("CLUSTER INFO", "cluster_size:3") && has("CLUSTER STATUS", "left to do: nothing")
        }
    }

    impl Drop for Copy {
        fn drop(&mut self) {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }

    fn eventually(what: &str, holds: impl Fn() -> bool) {
        let start = Instant::now();
        while !holds() {
            assert!(start.elapsed() < Duration::from_secs(180), "{what}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    #[test]
    fn users_stay_logged_in_when_a_copy_is_killed() {
        if let Ok(args) = std::env::var(ARGS) {
            return super::run(&args.lines().map(String::from).collect::<Vec<_>>()).unwrap();
        }
        let first = Copy::start(None);
        let others = [Copy::start(Some(&first)), Copy::start(Some(&first))];
        eventually("the cluster settles", || first.is_settled() && others.iter().all(Copy::is_settled));
        let log_in = |user| {
            let response = first.ask(&format!("POST /login/user{user}"), "");
            let cookie =
                response.lines().find_map(|line| line.strip_prefix("set-cookie: ")).expect(&response);
            cookie.split(';').next().unwrap().to_string()
        };
        let cookies: Vec<String> = (0..40).map(log_in).collect();
        drop(first);
        for (user, cookie) in cookies.iter().enumerate() {
            let response = others[user % 2].ask("GET /", cookie);
            assert!(response.ends_with(&format!("Hello, user{user}\n")), "{response}");
        }
        assert!(others[0].ask("POST /logout", &cookies[0]).contains("200 OK"));
        assert!(others[1].ask("GET /", &cookies[0]).ends_with("Please log in\n"));
    }
}
