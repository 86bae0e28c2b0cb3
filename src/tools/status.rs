//! `shoal status`: prints a node's CLUSTER STATUS, with the verdict first.

use crate::client::{Address, Client, ClientError, Endpoint};
use crate::command::cluster::verdict::{self, HEALTHY, STEP, VERDICT};
use crate::import::tool::{self, Connecting, name_and_value};
use shoal_protocol::resp::Reply;
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

const NOT_HEALTHY: u8 = 1;
const DEFAULT_TIMEOUT_S: &str = "5";

const USAGE: &str = "\
Usage: shoal status [OPTION]... [ADDRESS]

Asks a node or a gateway how its cluster is. The first line is the verdict, and the next ones say what to do, if anything.

  ADDRESS                 host[:port], redis://[[user]:password@]host[:port], rediss:// for TLS, or the path of
                          a Unix socket (127.0.0.1:6379). -h HOST, -p PORT, -s SOCKET and -u URL work too
  -a, --pass PASSWORD     log in with this password. REDISCLI_AUTH keeps it out of the command line
  --user NAME             log in as this user, who needs the right +cluster|status
  --tls                   connect with TLS
  --cacert FILE           trust these authorities, whatever the server's name, and not those of the system
  --cert FILE --key FILE  present this certificate
  --timeout SECONDS       how long to wait for the node (5)
  --help                  print this and exit

Exit code: 0 if the verdict begins with `healthy`, otherwise 1.
";

/// Runs the command with the arguments after `status`.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    tool::run("status", USAGE, NOT_HEALTHY, parse(args), async |endpoint| {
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
    let (mut args, mut connecting) = (args.into_iter().peekable(), Connecting::default());
    connecting.set("status", "--timeout", DEFAULT_TIMEOUT_S)?;
    let (mut places, mut port, mut user, mut password, mut is_tls) = (Vec::new(), None, None, None, false);
    while let Some(arg) = args.next() {
        let (arg, is_last) = (arg.to_string_lossy(), args.peek().is_none());
        let mut next = || args.next().ok_or_else(|| format!("{arg} needs a value"));
        match &*arg {
            "--help" => return Ok(None),
            "-h" if is_last => return Ok(None),
            "-h" | "-s" | "-u" => places.push(next()?.to_string_lossy().into_owned()),
            "-p" => port = Some(next()?.to_string_lossy().parse().map_err(|_| "-p takes a port")?),
            "-a" | "--pass" => password = Some(next()?.into_encoded_bytes()),
            "--user" => user = Some(next()?.into_encoded_bytes()),
            "--tls" => is_tls = true,
            "--no-auth-warning" => {}
            option if option.starts_with("--") => {
                match name_and_value(option, || Some(next().ok()?.to_string_lossy().into())) {
                    ("--pass", value) => password = Some(value.into()),
                    ("--user", value) => user = Some(value.into()),
                    (name, value) => connecting.set("status", name, &value)?,
                }
            }
            // The rest of it may be a password.
            option if option.starts_with('-') => {
                return Err("unknown option: see 'shoal status --help'".into());
            }
            place => places.push(place.into()),
        }
    }
    let place = match &places[..] {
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
            ("::1 -a -dash", "[::1]:6379 -dash"),
            ("redis://me:old@db:1 -a new", "db:1 me:new"),
            ("-s /run/shoal.sock -a pw", "/run/shoal.sock pw"),
        ] {
            assert_eq!(parsed(line).as_deref(), Ok(expected), "{line}");
        }
        for (line, error) in
            [("-h", "help"), ("-a", "needs a value"), ("a b", "one address"), ("-asecret", "unknown")]
        {
            assert!(parsed(line).is_err_and(|why| why.contains(error) && !why.contains("secret")), "{line}");
        }
    }
}
