using System.Net;
using System.Net.Security;
using System.Net.Sockets;
using System.Security.Authentication;
using Microsoft.Extensions.Logging;

namespace Shoal.Cache.Resp;

/// <summary>Knows the cluster's nodes, and logs in to one that works. Only the client's own thread calls it.</summary>
internal sealed class Dialer(ShoalCacheOptions options, ITracker? tracker, ILogger logger)
{
    public static readonly Argument[] ListNodes = ["CLUSTER", "SLOTS"];

    private readonly ConnectionString _given = new(options.Nodes);
    private Node[] _discovered = [];
    private HashSet<string> _memberIds = [];
    private IPEndPoint? _lastUsed;

    private bool UsesTls => _given.UsesTls || options.Tls is not null;

    /// <summary>Tries each address once.</summary>
    public Connection Connect(Func<bool> isWanted)
    {
        var failures = new List<ShoalException>();
        foreach (var (node, address) in Candidates(failures).TakeWhile(_ => isWanted()))
        {
            try
            {
                var connection = Open(node, address);
                _lastUsed = address;
                return connection;
            }
            catch (Exception error)
            {
                failures.Add(Describe(node, error));
            }
        }
        var cause = failures.Find(failure => !failure.IsTransient);
        var reasons = string.Join("; ", failures.Select(failure => failure.Message));
        throw new ShoalException(cause?.Code ?? ShoalException.Unavailable, $"Cannot connect to {reasons}", cause);
    }

    /// <summary>Takes the nodes from the reply to <see cref="ListNodes"/>.</summary>
    public void Learn(Node asked, Reply slots)
    {
        var holders = Holders(slots);
        if (holders.Length == 0)
            return;
        var nodes = new HashSet<Node>();
        foreach (var holder in holders)
        {
            var host = holder.Host is "" or "?" ? asked.Host : holder.Host;
            nodes.Add(new(host, holder.Port, host));
            // Nodes often announce IP addresses, and share a certificate for the name that clients are given.
            if (UsesTls)
                nodes.Add(new(host, holder.Port, _given.Seeds[0].TlsName));
        }
        _memberIds = [.. holders.Select(holder => holder.Id)];
        _discovered = holders.Length > 1 ? [.. nodes] : [];
    }

    private static (string Host, int Port, string Id)[] Holders(Reply slots)
    {
        if (slots.ErrorCode is not null)
            return [];
        var holders = slots.Items.SelectMany(range => range.Items.Skip(2)).Select(holder => holder.Items);
        return [.. holders.Select(fields => (fields[0].Text, (int)fields[1].Number, fields[2].Text)).Distinct()];
    }

    /// <summary>The order is random, to spread clients. Seeds come first, as announced addresses may be unreachable from here.</summary>
    private IEnumerable<(Node, IPEndPoint)> Candidates(List<ShoalException> failures)
    {
        // The node that has just failed may be silent, and cost another timeout.
        var last = new List<(Node, IPEndPoint)>();
        foreach (var node in _given.Seeds.Shuffle().Union(_discovered.Shuffle()))
        {
            foreach (var address in Resolve(node, failures).Shuffle())
            {
                if (address.Equals(_lastUsed))
                    last.Add((node, address));
                else
                    yield return (node, address);
            }
        }
        foreach (var candidate in last)
            yield return candidate;
    }

    private IPEndPoint[] Resolve(Node node, List<ShoalException> failures)
    {
        try
        {
            return [.. Dns.GetHostAddresses(node.Host).Select(address => new IPEndPoint(address, node.Port))];
        }
        catch (Exception error) when (error is SocketException or ArgumentException)
        {
            failures.Add(Describe(node, error));
            return [];
        }
    }

    private Connection Open(Node node, IPEndPoint address)
    {
        var socket = new Socket(address.AddressFamily, SocketType.Stream, ProtocolType.Tcp) { NoDelay = true };
        try
        {
            ConnectSocket(socket, address);
            Stream stream = new NetworkStream(socket);
            var connection = new Connection(node, socket, UsesTls ? StartTls(stream, node) : stream, tracker, options.NodeTimeout);
            LogIn(connection);
            return connection;
        }
        catch
        {
            // This also ends the connection's threads.
            socket.Dispose();
            throw;
        }
    }

    /// <summary>
    /// A blocking connect has no timeout, so it gets a thread. Any other kind would leave the socket non-blocking on Unix, where its
    /// reads then depend on the thread pool.
    /// </summary>
    private void ConnectSocket(Socket socket, IPEndPoint address)
    {
        Exception? failure = null;
        void Run()
        {
            try
            {
                socket.Connect(address);
            }
            catch (Exception error)
            {
                failure = error;
            }
        }
        var thread = new Thread(Run) { Name = "Shoal dialer", IsBackground = true };
        thread.UnsafeStart();
        if (!thread.Join(options.NodeTimeout))
            throw new SocketException((int)SocketError.TimedOut);
        if (failure is not null)
            throw failure;
    }

    private SslStream StartTls(Stream plain, Node node)
    {
        var settings = new SslClientAuthenticationOptions { TargetHost = node.TlsName };
        options.Tls?.Invoke(settings);
        var stream = new SslStream(plain) { ReadTimeout = (int)options.NodeTimeout.TotalMilliseconds };
        try
        {
            stream.AuthenticateAsClient(settings);
            stream.ReadTimeout = Timeout.Infinite;
            return stream;
        }
        catch
        {
            stream.Dispose();
            throw;
        }
    }

    private void LogIn(Connection connection)
    {
        var user = options.User ?? _given.User;
        var password = options.Password ?? _given.Password;
        Argument[] login = (user ?? password) is null ? [] : ["AUTH", user ?? "default", password ?? ""];
        // A node that is cut off from its cluster refuses the PING.
        List<Argument[]> required = [["HELLO", 3, .. login], ["PING"]];
        if (_given.Database is { } database)
            required.Add(["SELECT", database]);
        if (tracker is not null)
            required.Add(["CLIENT", "TRACKING", "ON"]);
        // One that cannot save refuses it too, but still serves reads.
        foreach (var reply in connection.Ask([.. required]).Where(reply => reply.ErrorCode != "MISCONF"))
            reply.ThrowIfError();

        // Without this name, the node would list the ports for cluster-aware clients, which answer MOVED.
        var slots = connection.Ask(["CLIENT", "SETINFO", "LIB-NAME", "Shoal.Cache"], ListNodes)[1];
        if (slots.ErrorCode == "NOPERM")
            logger.NoDiscovery(slots.ErrorMessage!);
        // An announced address may have been reused, or lead elsewhere from behind a tunnel.
        if (!_given.Seeds.Contains(connection.Node) && !_memberIds.Overlaps(Holders(slots).Select(holder => holder.Id)))
            throw new IOException("The node belongs to another cluster.");
        Learn(connection.Node, slots);
    }

    private ShoalException Describe(Node node, Exception error)
    {
        var code = error switch
        {
            // The name of a discovered node is a guess, so its mismatch must not turn an outage into a fault of the settings.
            _ when !_given.Seeds.Contains(node) => ShoalException.Unavailable,
            ShoalException refusal => refusal.Code,
            AuthenticationException => "TLS",
            _ => ShoalException.Unavailable,
        };
        var reason = code switch
        {
            "NOAUTH" => "NOAUTH The node needs a password. Put it into the URL, or set the option Password.",
            "TLS" => $"The TLS handshake failed: {error.GetBaseException().Message}",
            _ => error.GetBaseException().Message,
        };
        return new(code, $"{node}: {reason}", error);
    }
}
