using System.Globalization;
using System.Net.Sockets;
using System.Text;

namespace Shoal.Cache.Tests;

/// <summary>A server, and clients with a key prefix of their own. Each client is told of one node only.</summary>
internal sealed class Fixture(ShoalLocal server) : IDisposable
{
    private readonly Stack<IDisposable> _owned = new();

    public Fixture(int nodes, params string[] directives) : this(StartServer(nodes, directives)) => _owned.Push(Server);

    public TimeSpan NodeTimeout { get; init; } = new ShoalCacheOptions().NodeTimeout;

    public ShoalLocal Server => server;

    public string Prefix { get; } = $"app{Stopwatch.GetTimestamp()}:";

    // The long lease keeps a loaded machine from causing failovers.
    public static ShoalLocal StartServer(int nodes, params string[] directives) =>
        nodes == 1 ? ShoalLocal.Start(directives) : ShoalLocal.Cluster(nodes, ["--cluster-lease-time", "2000", .. directives]);

    public string Url(int node) => server.Nodes[node % server.Nodes.Count].Url;

    public ShoalHybridCache Hybrid(int node = 0, Action<ShoalCacheOptions>? configure = null) => Own(new ShoalHybridCache(Options(node, configure)));

    public ShoalDistributedCache Distributed(int node = 0, Action<ShoalCacheOptions>? configure = null) =>
        Own(new ShoalDistributedCache(Options(node, configure)));

    public T Own<T>(T resource) where T : IDisposable
    {
        _owned.Push(resource);
        return resource;
    }

    /// <summary>Silences a node until the result is disposed.</summary>
    public Pause Silence(int node) => new(server.Nodes[node].ProcessId!.Value);

    /// <summary>Sends an inline command without the library, and returns its scalar reply.</summary>
    public string Ask(string command, int node = 0)
    {
        var url = new Uri(Url(node));
        using var client = new TcpClient(url.Host, url.Port) { ReceiveTimeout = 30_000 };
        client.GetStream().Write(Encoding.UTF8.GetBytes($"AUTH {url.UserInfo.Split(':')[1]}\r\n{command}\r\n"));
        using var reader = new StreamReader(client.GetStream(), Encoding.Latin1);
        Equal("+OK", reader.ReadLine());
        var line = reader.ReadLine()!;
        That(line[0] != '-', line);
        if (line[0] != '$')
            return line[1..];
        var text = new char[int.Parse(line[1..], CultureInfo.InvariantCulture)];
        reader.ReadBlock(text);
        return new(text);
    }

    public long Ttl(string key) => long.Parse(Ask($"TTL {Prefix}{key}"), CultureInfo.InvariantCulture);

    public void Dispose()
    {
        while (_owned.TryPop(out var resource))
            resource.Dispose();
    }

    private ShoalCacheOptions Options(int node, Action<ShoalCacheOptions>? configure)
    {
        var options = new ShoalCacheOptions { Nodes = Url(node), KeyPrefix = Prefix, NodeTimeout = NodeTimeout, RequestTimeout = Seconds(60) };
        configure?.Invoke(options);
        return options;
    }
}

/// <summary>Keeps a process stopped.</summary>
internal sealed class Pause : IDisposable
{
    private readonly int _pid;

    public Pause(int pid)
    {
        _pid = pid;
        Signal("STOP");
        // On a busy machine, some threads go on answering for a while.
        That(SpinWait.SpinUntil(HasStopped, Seconds(20)));
    }

    public void Dispose() => Signal("CONT");

    private bool HasStopped()
    {
        try
        {
            return Directory.GetDirectories($"/proc/{_pid}/task").All(thread => File.ReadAllText($"{thread}/stat").Contains(") T "));
        }
        catch (IOException)
        {
            // A thread has just ended.
            return false;
        }
    }

    private void Signal(string name)
    {
        using var kill = Process.Start("sh", ["-c", $"kill -{name} {_pid}"]);
        kill.WaitForExit();
        Equal(0, kill.ExitCode);
    }
}

internal sealed class TempFolder : IDisposable
{
    public string Path { get; } = Directory.CreateTempSubdirectory().FullName;

    public void Dispose() => Directory.Delete(Path, recursive: true);
}
