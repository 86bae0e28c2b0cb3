//! `shoal status`: prints a node's CLUSTER STATUS, with the verdict first.

use crate::client::{Address, Client, ClientError, Endpoint};
use crate::command::cluster::verdict::{self, HEALTHY, STEP, VERDICT};
use crate::import::tool::{self, Connecting};
use shoal_protocol::resp::Reply;
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

const NOT_HEALTHY: u8 = 1;

/// Asks a node or a gateway how its cluster is. The first line is the verdict, and the next ones say what to do, if anything.
#[derive(clap::Parser)]
#[command(name = "shoal status", verbatim_doc_comment, disable_help_flag = true)]
#[command(mut_arg("timeout", |arg| arg.default_value("5")))]
#[command(after_help = "Exit code: 0 if the verdict begins with `healthy`, otherwise 1.")]
struct Options {
    #[arg(help = "host[:port], redis://[[user]:password@]host[:port], rediss:// for TLS, or the path of\n\
                  a Unix socket [default: 127.0.0.1:6379]")]
    address: Vec<String>,
    /// The address, as for redis-cli. -s SOCKET and -u URL work too
    #[arg(short = 'h', short_aliases = ['s', 'u'], value_name = "HOST")]
    hosts: Vec<String>,
    /// The port, in place of that of the address
    // clap's own parser quotes a number that is too large, and other programs take a password with -p.
    #[arg(short, value_parser = |word: &str| word.parse::<u16>().or(Err("it takes a port, at most 65535")))]
    port: Option<u16>,
    /// Log in with this password. REDISCLI_AUTH keeps it out of the command line
    #[arg(short = 'a', long = "pass", allow_hyphen_values = true)]
    password: Option<OsString>,
    /// Log in as this user, who needs the right +cluster|status
    #[arg(long, value_name = "NAME")]
    user: Option<OsString>,
    /// Connect with TLS
    #[arg(long = "tls")]
    is_tls: bool,
    /// Scripts pass it to redis-cli. There is no such warning here.
    #[arg(long, hide = true)]
    no_auth_warning: bool,
    #[command(flatten)]
    connecting: Connecting,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: (),
}

/// Runs the command with the arguments after `status`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    tool::run("status", NOT_HEALTHY, parse(args), async |endpoint| {
        let text = match ask(&endpoint).await {
            Ok(status) => with_verdict_first(&status),
            Err(error) => explain(&endpoint, &error),
        };
        match std::io::stdout().write_all(text.as_bytes()) {
            // `head -1` has what it wants.
            Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.to_string()),
            _ => Ok(if text.starts_with(HEALTHY) { 0 } else { NOT_HEALTHY }),
        }
    })
}

/// The node that the arguments name; `None` if they ask for help.
fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Option<Endpoint>, String> {
    let args = Vec::from_iter(args);
    // Without a host, -h means what it does elsewhere.
    let args = if args == ["-h"] { vec!["--help".into()] } else { args };
    let Some(Options { address, mut hosts, port, password, user, is_tls, connecting, .. }) =
        tool::parse(args)?
    else {
        return Ok(None);
    };
    let [password, user] = [password, user].map(|word| word.map(OsString::into_encoded_bytes));
    hosts.extend(address);
    let place = match &hosts[..] {
        [] => "127.0.0.1",
        [place] => place,
        _ => return Err("give one address: any node tells of its whole cluster".into()),
    };
    let mut endpoint = locate(&connecting, place, is_tls)?;
    endpoint.address.port = port.filter(|_| !endpoint.address.is_socket()).unwrap_or(endpoint.address.port);
    let of_url = endpoint.login.pop();
    let of_environment = || std::env::var_os("REDISCLI_AUTH").map(OsString::into_encoded_bytes);
    let password = password.or(of_url).or_else(of_environment).filter(|password| !password.is_empty());
    endpoint.login = match (user.or(endpoint.login.pop()), password) {
        (Some(user), password) => vec![user, password.unwrap_or_default()],
        (None, password) => Vec::from_iter(password),
    };
    Ok(Some(endpoint))
}

fn locate(connecting: &Connecting, place: &str, is_tls: bool) -> Result<Endpoint, String> {
    let endpoint = |url: &str| connecting.endpoint("ADDRESS", url).map(|(endpoint, _)| endpoint);
    let path = place.strip_prefix("unix://").unwrap_or(place);
    if path.starts_with(['/', '.']) || path.ends_with(".sock") {
        let host = std::path::absolute(path).map_err(|error| error.to_string())?.to_string_lossy().into();
        return Ok(Endpoint { address: Address { host, port: 0 }, ..endpoint("localhost")? });
    }
    let place = if place.parse::<std::net::Ipv6Addr>().is_ok() { &format!("[{place}]") } else { place };
    if is_tls {
        endpoint(&format!("rediss://{}", place.rsplit("://").next().unwrap_or(place)))
    } else {
        endpoint(place)
    }
}

async fn ask(endpoint: &Endpoint) -> Result<String, ClientError> {
    let mut client = match Client::connect(endpoint).await {
        // It does not know its users yet, and may say why without a login.
        Err(ClientError::Refused(text)) if text.starts_with(b"LOADING") => {
            let mut client = Client::connect(&Endpoint { login: Vec::new(), ..endpoint.clone() }).await?;
            if matches!(client.call(["CLUSTER", "MYID"]).await?, Reply::Error(why) if why.starts_with(b"NOAUTH"))
            {
                return Err(ClientError::Refused(text));
            }
            client
        }
        connected => connected?,
    };
    match client.call(["CLUSTER", "STATUS"]).await? {
        Reply::Bulk(text) => Ok(String::from_utf8_lossy(&text).replace(is_unprintable, "?")),
        other => Err(ClientError::unexpected("CLUSTER STATUS", other)),
    }
}

/// Names in a status come from clients, and must not control the terminal.
fn is_unprintable(char: char) -> bool {
    char.is_control() && char != '\n'
}

fn with_verdict_first(status: &str) -> String {
    match status.rsplit_once(VERDICT) {
        Some((details, verdict)) => format!("{verdict}\n{details}"),
        None => format!("unknown: the status has no verdict\n\n{status}"),
    }
}

/// The verdict if no status has come.
fn explain(endpoint: &Endpoint, error: &ClientError) -> String {
    let is = |code: &str| matches!(error, ClientError::Refused(text) if text.starts_with(code.as_bytes()));
    let (grade, step) = match error {
        _ if is("NOAUTH") => ("unknown", "give the password with -a, or in REDISCLI_AUTH"),
        _ if is("WRONGPASS") => ("unknown", "check the user and the password"),
        _ if is("NOPERM") => ("unknown", "log in as a user with the right +cluster|status"),
        _ if is("LOADING") => (verdict::UNAVAILABLE, "ask again soon, or ask another node"),
        ClientError::Refused(_) | ClientError::Garbled(_) => {
            ("unknown", "check that this is the port of a Shoal node for Redis clients")
        }
        ClientError::Connect(why)
            if endpoint.tls.is_some() && why.kind() != std::io::ErrorKind::ConnectionRefused =>
        {
            ("unreachable", "check that this port has TLS, and give its authority with --cacert")
        }
        ClientError::Connect(_) => ("unreachable", "start the node, or name another: shoal status HOST:PORT"),
        ClientError::Read(_) | ClientError::Write(_) => {
            ("unreachable", "ask another node, or add --tls if this port needs it")
        }
    };
    format!("{grade}: {}: {error}\n{STEP}{step}\n", endpoint.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<String, String> {
        let endpoint = parse(line.split(' ').map(OsString::from))?.ok_or("help")?;
        Ok(format!("{} {}", endpoint.address, endpoint.login.join(&b':').escape_ascii()))
    }

    #[test]
    fn a_node_is_named_as_for_redis_cli() {
        for (line, expected) in [
            ("-a pw", "127.0.0.1:6379 pw"),
            ("-h db -p 7000 --user me --pass=pw --no-auth-warning", "db:7000 me:pw"),
            ("-apw -p1", "127.0.0.1:1 pw"),
            ("::1 -a -dash", "[::1]:6379 -dash"),
            ("redis://me:old@db:1 -a new", "db:1 me:new"),
            ("-s /run/shoal.sock -a pw", "/run/shoal.sock pw"),
        ] {
            assert_eq!(parsed(line).as_deref(), Ok(expected), "{line}");
        }
        for (line, error) in [
            ("-h", "help"),
            ("-a", "value is required"),
            ("a -h b", "one address"),
            ("a secret", "one address"),
            ("-p secret", "invalid value"),
        ] {
            assert!(parsed(line).is_err_and(|why| why.contains(error) && !why.contains("secret")), "{line}");
        }
    }
}
