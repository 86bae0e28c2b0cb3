using System.Collections.Concurrent;
using System.Diagnostics;
using System.Text.Json;

namespace Shoal.Cache;

/// <summary>A Shoal server that runs as a child, until it is disposed or this process ends.</summary>
public sealed class ShoalLocal : IDisposable
{
    private static readonly TimeSpan Patience = TimeSpan.FromMinutes(2);

    // A caller may keep only the URL. The garbage collector would then close the pipe, which ends the server.
    private static readonly ConcurrentDictionary<ShoalLocal, bool> Running = new();

    private readonly Lock _gate = new();
    private readonly Process _child;

    private ShoalLocal(string[] arguments)
    {
        _child = Binary.Start(["local", .. arguments]);
        Running[this] = true;
        try
        {
            ReadAnswer();
        }
        catch
        {
            Dispose();
            throw;
        }
    }

    /// <summary>The server's address with its password, as in <c>redis://:password@127.0.0.1:41237</c>.</summary>
    public string Url { get; private set; } = "";

    /// <summary>The server, or the members of the cluster.</summary>
    public IReadOnlyList<ShoalLocalNode> Nodes { get; private set; } = [];

    /// <summary>The URLs of all nodes, as <c>AddShoalCache</c> and <c>ShoalCacheOptions.Nodes</c> take them.</summary>
    public static implicit operator string(ShoalLocal server)
    {
        ArgumentNullException.ThrowIfNull(server);
        return string.Join(',', server.Nodes.Select(node => node.Url));
    }

    /// <summary>Starts a private server, with directives such as <c>"--maxmemory", "64mb"</c>.</summary>
    public static ShoalLocal Start(params string[] directives) => new(directives);

    /// <summary>Starts a private cluster, whose members a test can kill.</summary>
    public static ShoalLocal Cluster(int nodes, params string[] directives) => new(["--nodes", $"{nodes}", .. directives]);

    /// <summary>Starts or joins the one server of all processes that name this directory. It ends ten seconds after the last.</summary>
    public static ShoalLocal Shared(string directory, params string[] directives)
    {
        ArgumentException.ThrowIfNullOrEmpty(directory);
        return new(["--shared", directory, .. directives]);
    }

    /// <summary>Moves the clock of a private, lone server forward, and empties its near caches in this process.</summary>
    public void Advance(TimeSpan time)
    {
        ArgumentOutOfRangeException.ThrowIfLessThan(time, TimeSpan.Zero);
        Ask($"advance {(long)time.TotalMilliseconds}");
        LocalClock.Announce(new Uri(Url).Port);
    }

    /// <summary>Kills a member of the cluster, counting from 0.</summary>
    public void KillNode(int index) => Ask($"kill {index}");

    /// <summary>Stops a member gracefully.</summary>
    public void StopNode(int index) => Ask($"stop {index}");

    /// <summary>Starts a member again at its URL, and waits until the cluster is whole.</summary>
    public void StartNode(int index) => Ask($"start {index}");

    /// <summary>Ends a private server and waits for it, or lets go of a shared one.</summary>
    public void Dispose()
    {
        lock (_gate)
        {
            if (!Running.TryRemove(this, out _))
                return;
            try
            {
                _child.StandardInput.Dispose();
            }
            catch (IOException)
            {
                // The pipe is broken, so the child has ended already.
            }
            if (!_child.WaitForExit(Patience))
                _child.Kill();
            _child.StandardOutput.Dispose();
            _child.Dispose();
        }
    }

    private void Ask(string request)
    {
        lock (_gate)
        {
            ObjectDisposedException.ThrowIf(!Running.ContainsKey(this), this);
            try
            {
                _child.StandardInput.Write($"{request}\n");
            }
            catch (IOException error)
            {
                throw new ShoalLocalException("shoal local has ended.", error);
            }
            ReadAnswer();
        }
    }

    private void ReadAnswer()
    {
        var line = ReadLine();
        try
        {
            using var answer = JsonDocument.Parse(line);
            if (answer.RootElement.TryGetProperty("error", out var error))
                throw new ShoalLocalException($"shoal local: {error}");
            Url = answer.RootElement.GetProperty("url").ToString();
            Nodes = [.. answer.RootElement.GetProperty("nodes").EnumerateArray().Select(ParseNode)];
        }
        catch (Exception error) when (error is JsonException or KeyNotFoundException or InvalidOperationException)
        {
            throw new ShoalLocalException("The binary does not answer as shoal local does.", error);
        }
    }

    private string ReadLine()
    {
        // It gets a thread of its own, as parallel tests may block all threads of the pool here.
        var reading = Task.Factory.StartNew(_child.StandardOutput.ReadLine, default, TaskCreationOptions.LongRunning, TaskScheduler.Default);
        if (!reading.Wait(Patience))
        {
            _child.Kill();
            throw new ShoalLocalException($"shoal local did not answer within {Patience.TotalSeconds} s, and was killed.");
        }
        return reading.Result ?? throw new ShoalLocalException("shoal local has ended without an answer. See its standard error.");
    }

    private static ShoalLocalNode ParseNode(JsonElement node)
    {
        var pid = node.GetProperty("pid");
        return new(node.GetProperty("url").ToString(), pid.ValueKind == JsonValueKind.Null ? null : pid.GetInt32());
    }
}

/// <summary>A node that <see cref="ShoalLocal"/> runs.</summary>
/// <param name="Url">Its address, with the password.</param>
/// <param name="ProcessId">Its process, or null while it is down.</param>
public sealed record ShoalLocalNode(string Url, int? ProcessId);

/// <summary>The local server could not start, or refused a request.</summary>
public sealed class ShoalLocalException(string message, Exception? cause = null) : Exception(message, cause);
