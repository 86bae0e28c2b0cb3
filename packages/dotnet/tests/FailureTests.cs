namespace Shoal.Cache.Tests;

/// <summary>Nodes that die, stop, go silent or are full.</summary>
internal static class FailureTests
{
    public static Task SurvivesAKill() => SurvivesTheLossOfItsNode(f => f.Server.KillNode(0));

    public static Task SurvivesAStop() => SurvivesTheLossOfItsNode(f => f.Server.StopNode(0));

    public static Task SurvivesASilentNode() => SurvivesTheLossOfItsNode(f => f.Own(f.Silence(0)));

    private static async Task SurvivesTheLossOfItsNode(Action<Fixture> fail)
    {
        using var f = new Fixture(3);
        var moved = f.Hybrid(0, options => options.LockTimeout = Seconds(30));
        var (stayed, writer) = (f.Hybrid(1), f.Hybrid(2));
        var sessions = f.Distributed(0);
        var keys = Enumerable.Range(0, 30).Select(i => $"k{i}").ToArray();
        async Task SetAndWarm(string value)
        {
            await Task.WhenAll(keys.Select(key => writer.SetAsync(key, value, tags: ["t"]).AsTask()));
            await Task.WhenAll(keys.SelectMany(key => new[] { moved.Warm(key, value), stayed.Warm(key, value) }));
        }
        await SetAndWarm("before");
        await sessions.SetStringAsync("session", "v");
        var loader = new SlowLoader();
        var load = loader.Load(moved, "slow");
        await loader.Started;
        var waiter = loader.Load(stayed, "slow");

        var failing = Task.Run(() => fail(f));
        for (var i = 0; !failing.IsCompleted; i++)
        {
            await sessions.SetStringAsync($"s{i % 30}", $"{i}");
            Equal($"{i}", await sessions.GetStringAsync($"s{i % 30}"));
        }
        await failing;

        await SetAndWarm("after");
        Equal("v", await sessions.GetStringAsync("session"));
        loader.End.SetResult("once");
        That(await Task.WhenAll(load, waiter) is ["once", "once"]);
        Equal(1, loader.Runs);
        await writer.RemoveByTagAsync("t");
        foreach (var key in keys)
            await Eventually(async () => await moved.Peek(key) is null && await stayed.Peek(key) is null);
    }

    /// <summary>A silent node still has the first attempt of a write in its socket when it wakes up.</summary>
    public static async Task AResumedNodeDoesNotUndoLaterWrites()
    {
        using var f = new Fixture(3);
        var sessions = f.Distributed(0);
        var cache = f.Hybrid(0);
        await sessions.SetStringAsync("session", "first");
        await cache.SetAsync("page", "first");
        using (f.Silence(0))
        {
            await Task.WhenAll(sessions.SetStringAsync("session", "old"), cache.SetAsync("page", "old").AsTask());
            await sessions.RemoveAsync("session");
            await cache.SetAsync("page", "new");
        }
        await f.Hybrid(0).Warm("page", "new");
        // Once the node has closed the old connections, it has dealt with their requests.
        await Eventually(() => f.Ask("CLIENT LIST").Split("lib-name=Shoal.Cache").Length - 1 == 3);
        Equal(null, await sessions.GetStringAsync("session"));
        Equal("new", await f.Hybrid(1).Peek("page"));
    }

    public static async Task RunsTheLoaderWhileTheOnlyNodeIsSilent()
    {
        using var f = new Fixture(1);
        var cache = f.Hybrid(0, options => (options.NodeTimeout, options.OutageExpiration) = (Seconds(1), TimeSpan.Zero));
        var sessions = f.Distributed(0, options => options.RequestTimeout = Seconds(0.2));
        await cache.SetAsync("k", "stored");
        await cache.Warm("k", "stored");
        using (f.Silence(0))
        {
            await Throws<ShoalException>("No node answered", () => sessions.Get("s"));
            await Eventually(() => cache.NearCacheBytes == 0);
            Equal("one", await cache.Load("k", "one"));
            var loader = new SlowLoader();
            var calls = Task.WhenAll(loader.Load(cache, "k"), loader.Load(cache, "k"));
            loader.End.SetResult("two");
            That(await calls is ["two", "two"]);
            Equal(1, loader.Runs);
            var error = await Fails<ShoalException>("silent", () => cache.RemoveAsync("k").AsTask());
            That(error is { Code: "UNAVAILABLE", IsTransient: true });
        }
        await cache.Warm("k", "stored");
    }

    public static async Task KeepsResultsBrieflyInAnOutage()
    {
        using var f = new Fixture(1);
        var cache = f.Hybrid(0, options => (options.NodeTimeout, options.OutageExpiration) = (Seconds(1), Seconds(900)));
        var brief = f.Hybrid(0, options => (options.NodeTimeout, options.OutageExpiration) = (Seconds(1), Seconds(0.1)));
        await cache.SetAsync("k", "stored");
        await cache.Warm("k", "stored");
        using (f.Silence(0))
        {
            await Eventually(() => cache.NearCacheBytes == 0);
            foreach (var key in new[] { "k", "removed", "tagged" })
                Equal("one", await cache.Load(key, "one", tags: [key]));
            await Fails<ShoalException>("silent", () => cache.RemoveAsync("removed").AsTask());
            await Fails<ShoalException>("silent", () => cache.RemoveByTagAsync("tagged").AsTask());
            That(await Task.WhenAll(cache.Load("k", "two"), cache.Load("removed", "two"), cache.Load("tagged", "two")) is ["one", "two", "two"]);
            Equal("one", await cache.Load("far", "one", With(DisableLocalCacheWrite)));
            Equal("two", await cache.Load("far", "two"));
            Equal("one", await brief.Load("k", "one"));
            await Eventually(async () => await brief.Load("k", "two") == "two");
        }
        await cache.Warm("k", "stored");
    }

    public static async Task RunsTheLoaderWithoutAMajority()
    {
        using var f = new Fixture(3);
        var cache = f.Hybrid(0, options => options.OutageExpiration = Seconds(900));
        await cache.SetAsync("k", "stored");
        var loader = new SlowLoader();
        var load = loader.Load(cache, "slow");
        await loader.Started;
        f.Server.KillNode(1);
        f.Server.KillNode(2);
        await Eventually(() => cache.NearCacheBytes == 0);
        loader.End.SetResult("v");
        Equal("v", await load);
        Equal("loaded", await cache.Load("k", "loaded"));
        Equal("loaded", await cache.Load("k", "again"));
    }

    public static async Task SurvivesARollingRestart()
    {
        using var f = new Fixture(3);
        var cache = f.Hybrid();
        await cache.SetAsync("k", "v");
        for (var node = 0; node < 3; node++)
        {
            f.Server.StopNode(node);
            Equal(null, f.Server.Nodes[node].ProcessId);
            Equal("v", await cache.Load("k", "lost", With(DisableLocalCache)));
            f.Server.StartNode(node);
        }
    }

    public static Task AFullNodeStillServes() => FillUp(1);

    public static Task AFullClusterStillServes() => FillUp(3);

    private static async Task FillUp(int nodes)
    {
        using var f = new Fixture(nodes, "--maxmemory", "24mb", "--maxmemory-policy", "noeviction");
        var (cache, sessions) = (f.Hybrid(), f.Distributed());
        var page = new string('x', 100_000);
        await sessions.SetStringAsync("session", "v", options: new() { SlidingExpiration = Seconds(1000) });
        f.Ask($"EXPIRE {f.Prefix}session 500");
        var loader = new SlowLoader();
        var load = loader.Load(cache, "slow");
        await loader.Started;
        for (var i = 0; i < 450; i++)
            That(await cache.Load($"k{i}", page) == page);
        await Fails<ShoalException>("OOM", () => Task.WhenAll(Enumerable.Range(0, 100).Select(i => cache.SetAsync($"more{i}", page).AsTask())));
        loader.End.SetResult("v");
        Equal("v", await load);
        That(await f.Hybrid(1).Peek("k0") == page);
        Equal("v", await sessions.GetStringAsync("session"));
        That(f.Ttl("session") > 500);
        await cache.RemoveByTagAsync("*");
        await Eventually(async () => await cache.Load("k", "v") == await cache.Peek("k"));
    }

    public static async Task EvictionReachesTheNearCacheAndSparesALoad()
    {
        using var f = new Fixture(1, "--maxmemory", "12mb", "--maxmemory-policy", "allkeys-lru");
        var cache = f.Hybrid();
        var loader = new SlowLoader();
        var load = loader.Load(cache, "slow");
        await loader.Started;
        for (var i = 0; i < 400; i++)
            await cache.SetAsync($"k{i}", new byte[100_000]);
        await Eventually(() => cache.NearCacheBytes is > 0 and < 12 << 20);
        loader.End.SetResult("v");
        Equal(await load, await f.Hybrid().Peek("slow"));
    }
}
