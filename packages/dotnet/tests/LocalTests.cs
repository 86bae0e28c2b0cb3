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
            using var cache = new ShoalDistributedCache(new() { Nodes = second.Url });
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
