namespace Shoal.Cache.Tests;

/// <summary>The package Shoal.Cache.Local.</summary>
internal static class LocalTests
{
    public static void PackagedServerRunsLua()
    {
        using var f = new Fixture(1);
        Equal("[42]", f.Ask("""EVAL "return cjson.encode({redis.call('INCRBY', KEYS[1], 42)})" 1 n"""));
        That(BinaryOf($"{f.Server.Nodes[0].ProcessId}").StartsWith(AppContext.BaseDirectory, StringComparison.Ordinal));
    }

    public static async Task AServerSurvivesGarbageCollection()
    {
        var services = new ServiceCollection();
        // Nothing on this thread's stack may refer to the server.
        var weak = await Task.Run(() =>
        {
            var server = ShoalLocal.Start();
            services.AddShoalCache(server);
            return new WeakReference(server);
        });
        GC.Collect();
        GC.WaitForPendingFinalizers();
        using var survivor = weak.Target as ShoalLocal;
        That(survivor is not null);
        using var provider = services.BuildServiceProvider();
        var cache = provider.GetRequiredService<IDistributedCache>();
        cache.SetString("k", "v");
        Equal("v", cache.GetString("k"));
    }

    public static void ConvertsToTheAddressesOfAllNodes(Fixture f)
    {
        string nodes = f.Server;
        Equal(f.Server.Nodes.Count, nodes.Split(',').Distinct().Count());
        f.Distributed(0, options => options.Nodes = nodes).SetString("k", "v");
        Equal("v", f.Distributed(1).GetString("k"));
    }

    public static async Task AdvanceReachesOnlyItsOwnNearCachesAtOnce()
    {
        using Fixture f = new(1), other = new(1);
        var (cache, bystander) = (f.Hybrid(), other.Hybrid());
        await bystander.SetAsync("k", "v", With(DisableDistributedCache));
        for (var i = 0; i < 20; i++)
        {
            Equal(i, await cache.Load("k", i));
            f.Server.Advance(Seconds(301));
        }
        Equal("v", await bystander.PeekNear("k"));
    }

    public static async Task TwentyServersStartAtOnce()
    {
        var servers = await Task.WhenAll(Enumerable.Range(0, 20).Select(_ => Task.Factory.StartNew(() => new Fixture(1), TaskCreationOptions.LongRunning)));
        foreach (var f in servers)
        {
            Equal("1", f.Ask("INCR n"));
            f.Dispose();
            That(!IsAlive($"{f.Server.Nodes[0].ProcessId}"));
        }
    }

    public static async Task NoServerOrFileSurvivesAKilledParent()
    {
        using var folder = new TempFolder();
        foreach (var role in new[] { "server", "cluster" })
        {
            using var parent = new Child([role], ("TMPDIR", folder.Path), ("XDG_DATA_HOME", folder.Path));
            var pids = parent.Line.Split(' ');
            That(pids.All(IsAlive));
            parent.Kill();
            await Eventually(() => !pids.Any(IsAlive) && Directory.GetFileSystemEntries(folder.Path).Length == 0);
        }
    }

    public static async Task ASharedServerEndsWithItsLastUser()
    {
        using var folder = new TempFolder();
        using var first = new Child(["shared", folder.Path]);
        using (var second = ShoalLocal.Shared(folder.Path))
        {
            Equal(first.Line, $"{second.Nodes[0].ProcessId}");
            using var cache = new ShoalDistributedCache(new() { Nodes = second });
            cache.SetString("k", "v");
            first.Kill();
            Equal("v", cache.GetString("k"));
        }
        await Eventually(() => !IsAlive(first.Line));
    }

    public static void ABinaryThatIsNotExecutableRunsFromOneCopy()
    {
        using var folder = new TempFolder();
        var binary = $"{folder.Path}/unzipped";
        File.WriteAllBytes(binary, File.ReadAllBytes(Directory.GetFiles(AppContext.BaseDirectory, "shoal", SearchOption.AllDirectories).Single()));
        for (var i = 0; i < 2; i++)
        {
            using var parent = new Child(["server"], ("SHOAL_BINARY", binary), ("XDG_DATA_HOME", $"{folder.Path}/data"));
            Equal(Directory.GetFiles($"{folder.Path}/data", "*", SearchOption.AllDirectories).Single(), BinaryOf(parent.Line));
        }
        using var homeless = new Child(["server"], ("SHOAL_BINARY", binary), ("XDG_DATA_HOME", $"{binary}/data"));
        That(homeless.Line.Contains("chmod"), homeless.Line);
    }

    public static async Task ErrorsNameTheirCause()
    {
        await Throws<ShoalLocalException>("no-such-directive", () => ShoalLocal.Start("--no-such-directive", "1"));
        using var f = new Fixture(1);
        await Throws<ShoalLocalException>("shoal local: ", () => f.Server.KillNode(7));
        Equal("PONG", f.Ask("PING"));
        foreach (var (binary, cause) in new[] { ("/no/shoal", "No such file"), ("/bin/false", "without an answer"), ("/bin/echo", "does not answer as") })
            That(f.Own(new Child(["server"], ("SHOAL_BINARY", binary))).Line.Contains(cause), cause);
        f.Server.Dispose();
        await Throws<ObjectDisposedException>("", () => f.Server.Advance(Seconds(1)));
    }

    /// <summary>The name and state of a process or thread; empty once it is gone.</summary>
    internal static string Status(string folder)
    {
        try
        {
            return File.ReadAllText($"{folder}/stat");
        }
        catch (IOException)
        {
            return "";
        }
    }

    // In a container, nobody may collect an orphan that has ended.
    private static bool IsAlive(string pid) => Status($"/proc/{pid}") is { Length: > 0 } status && !status.Contains(") Z ");

    private static string BinaryOf(string pid) => new FileInfo($"/proc/{pid}/exe").LinkTarget!;
}
